#!/usr/bin/env bash
# Drizzle: a migration that was written first and merged last is never applied
#
# Seen with  drizzle-orm 0.45.4, drizzle-kit 0.31.11, libSQL 0.18.0. Needs Node with npm.
# Expected   Two people write a migration each, on branches of their own. Whichever is merged first, migrate() applies both.
# Seen       It applies only what is newer than the newest migration in the database. If the older one is merged after a
#            deployment, migrate() skips it, now and later, and reports success.
# Matters    New databases, as tests have them, get both. Only the one in production lacks a column.
# Do         Before merging a branch, delete its migration and generate it again.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
npm install --silent drizzle-orm@0.45.4 drizzle-kit@0.31.11 @libsql/client@0.18.0

# generate NAME: writes a migration by hand, as each branch has one.
generate() { npx drizzle-kit generate --dialect sqlite --schema schema.js --custom --name "$1" > log || { cat log; exit 1; }; }
echo > schema.js
generate orders;   echo 'CREATE TABLE orders (id INTEGER);' > drizzle/0000_orders.sql
generate discount; echo 'ALTER TABLE orders ADD discount INTEGER;' > drizzle/0001_discount.sql
generate currency; echo 'ALTER TABLE orders ADD currency TEXT;' > drizzle/0002_currency.sql

cat > deploy.mjs << 'JAVASCRIPT'
import { readFileSync, writeFileSync } from 'node:fs'
import { drizzle } from 'drizzle-orm/libsql'
import { migrate } from 'drizzle-orm/libsql/migrator'

const journal = 'drizzle/meta/_journal.json', all = JSON.parse(readFileSync(journal, 'utf8'))
const merge = names => writeFileSync(journal,
  JSON.stringify({ ...all, entries: all.entries.filter(({ tag }) => names.some(name => tag.endsWith(name))) }))
async function deploy (file) {
  const database = drizzle(`file:${file}`)
  await migrate(database, { migrationsFolder: 'drizzle' })
  const { rows } = await database.$client.execute("SELECT name FROM pragma_table_info('orders')")
  console.log(`${file} has the columns ${rows.map(row => row.name).join(', ')}`)
  return rows.length
}
merge(['orders', 'currency'])
await deploy('production')
merge(['orders', 'discount', 'currency'])
const production = await deploy('production'), test = await deploy('test')
if (production !== 2 || test !== 3) { console.log('This is not what the top of the script says.'); process.exit(1) }
JAVASCRIPT
timeout 60 node deploy.mjs
