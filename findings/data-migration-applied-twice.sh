#!/usr/bin/env bash
# Django, TypeORM, Drizzle, MikroORM: two replicas start together, and a data migration is applied twice
#
# Seen with  Django 5.2.20, TypeORM 1.1.4, drizzle-orm 0.45.4, MikroORM 6.6.17, on PostgreSQL 15.18. Needs micromamba,
#            python3-venv and Node 20 with npm.
# Expected   Each replica of a service migrates when it starts. The tool has a table of what is applied and runs each
#            migration in a transaction, so one replica applies it, and the other waits, or fails and is started again.
# Seen       "balance = balance + 10" adds 20, and both replicas report success. Both read the table before either has
#            written to it. The second one's UPDATE waits for the first one's commit, and then does it all again.
#            Nothing in the table of migrations is unique, so it lists the migration twice. (CREATE TABLE would have
#            failed.)
# Matters    Wrong data, and no error anywhere. The longer the migration takes, the likelier it is.
# Do         Migrate from one process before the replicas start, or take a lock around it (pg_advisory_lock, on a
#            connection of its own). Kysely takes one itself, as the last line shows; Alembic's second process failed
#            and undid its work.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill -INT "${server:-}" 2> /dev/null; wait; rm -rf "$work"' EXIT
cd "$work"
micromamba create -y -q -r "$work/mamba" -p "$work/conda" --override-channels -c conda-forge postgresql=15.18
PATH=$work/conda/bin:$PATH

# PostgreSQL refuses to run as root. It listens in the temporary folder alone, so it needs no port.
as=()
if [ "$(id -u)" = 0 ]; then as=(setpriv --reuid nobody --regid nogroup --clear-groups); chown nobody "$work"; fi
"${as[@]}" initdb -D "$work/data" -U postgres -A trust > initdb.log
"${as[@]}" postgres -D "$work/data" -c listen_addresses= -c unix_socket_directories="$work" > server.log 2>&1 &
server=$!
export PGHOST=$work PGUSER=postgres
timeout 180 sh -c "until pg_isready -q; do sleep 0.1; done"
sql() { psql -X -q -A -t -v ON_ERROR_STOP=1 "$@"; }
sql -d postgres -c 'SELECT version()'

python3 -m venv python
python/bin/pip -q install Django==5.2.20 'psycopg[binary]==3.3.10'
npm install --silent --legacy-peer-deps pg@8.23.1 typeorm@1.1.4 reflect-metadata@0.2.2 drizzle-orm@0.45.4 \
    kysely@0.28.20 @mikro-orm/core@6.6.17 @mikro-orm/postgresql@6.6.17 @mikro-orm/migrations@6.6.17 > /dev/null

# Two migrations, in the words of each tool. The first does nothing, and is applied before the replicas start. The
# second changes the data; its pg_sleep stands for a table that takes a while.
mkdir -p shop/migrations drizzle/meta
touch shop/__init__.py shop/migrations/__init__.py
cat > settings.py << 'PYTHON'
import os
INSTALLED_APPS = ["shop"]
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "HOST": os.environ["PGHOST"],
    "USER": "postgres", "NAME": "django"}}
PYTHON
cat > shop/migrations/0001_nothing.py << 'PYTHON'
from django.db import migrations
class Migration(migrations.Migration):
    operations = []
PYTHON
cat > shop/migrations/0002_interest.py << 'PYTHON'
from django.db import migrations
class Migration(migrations.Migration):
    dependencies = [("shop", "0001_nothing")]
    operations = [migrations.RunSQL("SELECT pg_sleep(5); UPDATE account SET balance = balance + 10")]
PYTHON
echo 'SELECT 1' > drizzle/0_nothing.sql
echo 'SELECT pg_sleep(5); UPDATE account SET balance = balance + 10' > drizzle/1_interest.sql

cat > migrate.js << 'JAVASCRIPT'
const host = process.env.PGHOST, user = 'postgres', [,, database, count] = process.argv
const migrations = [
  { name: 'nothing', statements: ['SELECT 1'] },
  { name: 'interest', statements: ['SELECT pg_sleep(5)', 'UPDATE account SET balance = balance + 10'] },
].slice(0, count)
const tools = {
  async typeorm() {
    const { DataSource } = require('typeorm')
    const classes = migrations.map(({ name, statements }, n) => class {
      name = `${name}${1700000000000 + n}`
      async up(runner) { for (const statement of statements) await runner.query(statement) }
      async down() {}
    })
    const source = new DataSource({ type: 'postgres', host, username: user, database, migrations: classes })
    await source.initialize()
    await source.runMigrations()
  },
  async drizzle() {
    const { drizzle } = require('drizzle-orm/node-postgres')
    const { migrate } = require('drizzle-orm/node-postgres/migrator')
    const entries = migrations.map(({ name }, n) =>
      ({ idx: n, version: '7', when: n + 1, tag: `${n}_${name}`, breakpoints: true }))
    require('fs').writeFileSync('drizzle/meta/_journal.json',
      JSON.stringify({ version: '7', dialect: 'postgresql', entries }))
    await migrate(drizzle(new (require('pg').Pool)({ host, user, database })), { migrationsFolder: 'drizzle' })
  },
  async mikroorm() {
    const { MikroORM, EntitySchema } = require('@mikro-orm/postgresql')
    const { Migrator, Migration } = require('@mikro-orm/migrations')
    const migrationsList = migrations.map(({ name, statements }) => ({ name, class: class extends Migration {
      async up() { for (const statement of statements) this.addSql(statement) }
    } }))
    const account = new EntitySchema({ name: 'Account', tableName: 'account',
      properties: { balance: { type: 'int', primary: true } } })
    const orm = await MikroORM.init({ host, user, dbName: database, entities: [account], extensions: [Migrator],
      migrations: { snapshot: false, migrationsList } })
    await orm.getMigrator().up()
  },
  async kysely() {
    const { Kysely, Migrator, PostgresDialect, sql } = require('kysely')
    const db =
      new Kysely({ dialect: new PostgresDialect({ pool: new (require('pg').Pool)({ host, user, database }) }) })
    const known = migrations.map(({ name, statements }, n) => [`${n}_${name}`, {
      async up(db) { for (const statement of statements) await sql.raw(statement).execute(db) } }])
    const { error } = await new Migrator({ db, provider: { getMigrations: async () => Object.fromEntries(known) } })
      .migrateToLatest()
    if (error) throw error
  },
}
tools[database]().then(() => process.exit(0), error => { console.error(error); process.exit(1) })
JAVASCRIPT

# migrate TOOL COUNT LOG: applies the first COUNT migrations.
migrate() {
    if [ "$1" = django ]; then
        DJANGO_SETTINGS_MODULE=settings timeout 180 python/bin/python -m django migrate --verbosity 0 shop "000$2"
    else
        timeout 180 node migrate.js "$1" "$2"
    fi > "$1-$3.log" 2>&1 && echo success || echo failure
}
seen=
for tool in django typeorm drizzle mikroorm kysely; do
    sql -d postgres -c "CREATE DATABASE $tool"
    sql -d "$tool" -c 'CREATE TABLE account (balance int)' -c 'INSERT INTO account VALUES (100)'
    [ "$(migrate "$tool" 1 before)" = success ] || { cat "$tool-before.log"; exit 1; }
    migrate "$tool" 2 first > first & first=$!
    migrate "$tool" 2 second > second & second=$!
    wait "$first" "$second"
    balance=$(sql -d "$tool" -c 'SELECT balance FROM account')
    echo "$tool: 100 + 10 = $balance; the replicas report $(cat first) and $(cat second)"
    seen+="$balance $(cat first) $(cat second), "
done
twice='120 success success, '
[ "$seen" = "$twice$twice$twice${twice}110 success success, " ] ||
  { echo "This is not what the top of the script says."; exit 1; }
