#!/usr/bin/env bash
# PostgreSQL's libraries: a transaction ends with success, and nothing is written
#
# Seen with  psycopg 3.3.10, asyncpg 0.32.0, SQLAlchemy 2.1.10, pg 8.23.1 (node-postgres), knex 3.3.0, TypeORM 1.1.4,
#            Sequelize 6.37.8, PostgreSQL 15.18. Needs micromamba, Node with npm and python3-venv.
# Expected   A transaction stores an order, and then the customer. The customer is there already, so the program catches
#            this one error. The transaction is committed without an error, so the order is stored.
# Seen       PostgreSQL gives up the whole transaction at the first error. It answers COMMIT with "ROLLBACK", and not
#            with an error. These libraries do not look at that word. They report success, and the order is gone.
# Matters    The shop thanks for an order that it does not have. In MariaDB, the order is stored.
# Do         Avoid the error: INSERT ... ON CONFLICT DO NOTHING. Or put the statement that may fail into a savepoint,
#            which most libraries call a nested transaction. Kysely 0.28.21 reports an error, as the last line of this
#            script shows.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill -INT $(jobs -p) 2> /dev/null; wait; rm -rf "$work"' EXIT
cd "$work"
micromamba create -y -q -r "$work/mamba" -p "$work/conda" --override-channels -c conda-forge postgresql=15.18
PATH=$work/conda/bin:$PATH

python3 -m venv python
python/bin/pip -q install --disable-pip-version-check 'psycopg[binary]==3.3.10' asyncpg==0.32.0 sqlalchemy==2.1.10
npm install --silent pg@8.23.1 knex@3.3.0 typeorm@1.1.4 sequelize@6.37.8 kysely@0.28.21

# PostgreSQL refuses to run as root. It listens in the temporary folder alone, so it needs no port.
as=()
if [ "$(id -u)" = 0 ]; then as=(setpriv --reuid nobody --regid nogroup --clear-groups); chown nobody "$work"; fi
"${as[@]}" initdb -D data -U postgres -A trust > initdb.log
"${as[@]}" postgres -D data -c listen_addresses= -c unix_socket_directories="$work" > server.log 2>&1 &
timeout 180 sh -c "until pg_isready -q -h '$work'; do sleep 0.1; done"
sql() { psql -qAt -h "$work" -U postgres -c "$1"; }
sql "CREATE TABLE orders (library TEXT); CREATE TABLE customers (name TEXT PRIMARY KEY);
  INSERT INTO customers VALUES ('ann')"

cat > finding.py << 'PYTHON'
import asyncio, os
import asyncpg, psycopg, sqlalchemy

def with_psycopg(order, customer):
    with psycopg.connect(host=os.getcwd(), user="postgres") as connection:
        connection.execute(order)
        try:
            connection.execute(customer)
        except psycopg.errors.UniqueViolation:
            pass

def with_sqlalchemy(order, customer):
    with sqlalchemy.create_engine("postgresql+psycopg://postgres@/postgres?host=" + os.getcwd()).begin() as connection:
        connection.execute(sqlalchemy.text(order))
        try:
            connection.execute(sqlalchemy.text(customer))
        except sqlalchemy.exc.IntegrityError:
            pass

def with_asyncpg(order, customer):
    async def run():
        connection = await asyncpg.connect(host=os.getcwd(), user="postgres")
        async with connection.transaction():
            await connection.execute(order)
            try:
                await connection.execute(customer)
            except asyncpg.UniqueViolationError:
                pass
        await connection.close()
    asyncio.run(run())

for library, shop in {"psycopg": with_psycopg, "SQLAlchemy": with_sqlalchemy, "asyncpg": with_asyncpg}.items():
    try:
        shop(f"INSERT INTO orders VALUES ('{library}')", "INSERT INTO customers VALUES ('ann')")
        print(library, "success")
    except Exception as error:
        print(library, "error")
PYTHON
cat > finding.js << 'JAVASCRIPT'
const { Client, Pool } = require('pg')
const { Kysely, PostgresDialect, sql } = require('kysely')
const { DataSource } = require('typeorm')
const { Sequelize } = require('sequelize')
const place = { host: process.cwd(), user: 'postgres', database: 'postgres' }

// Each function is given a way to store the order and the customer, and runs it in a transaction.
const libraries = {
  async pg(store) {
    const client = new Client(place)
    await client.connect()
    await client.query('BEGIN')
    await store(statement => client.query(statement))
    await client.query('COMMIT')
  },
  knex: store => require('knex')({ client: 'pg', connection: place })
    .transaction(transaction => store(statement => transaction.raw(statement))),
  TypeORM: async store => (await new DataSource({ type: 'postgres', ...place, username: 'postgres' }).initialize())
    .transaction(manager => store(statement => manager.query(statement))),
  Sequelize(store) {
    const database = new Sequelize('postgres', 'postgres', '',
      { host: place.host, dialect: 'postgres', logging: false })
    return database.transaction(transaction => store(statement => database.query(statement, { transaction })))
  },
  Kysely: store => new Kysely({ dialect: new PostgresDialect({ pool: new Pool(place) }) })
    .transaction().execute(transaction => store(statement => sql.raw(statement).execute(transaction)))
}

async function main() {
  for (const [library, run] of Object.entries(libraries)) {
    try {
      await run(async query => {
        await query(`INSERT INTO orders VALUES ('${library}')`)
        try {
          await query("INSERT INTO customers VALUES ('ann')")
        } catch (error) {
          if (!/duplicate key|UniqueConstraint/.test(error)) throw error
        }
      })
      console.log(library, 'success')
    } catch (error) {
      console.log(library, 'error')
    }
  }
  process.exit()
}
main()
JAVASCRIPT
{ timeout 60 python/bin/python finding.py; timeout 60 node finding.js; } > said
while read -r library result; do
  echo "$library reports: $result. Orders in the table: $(sql "SELECT COUNT(*) FROM orders WHERE library = '$library'")"
done < said | tee seen
if [ "$(grep -c 'success. Orders in the table: 0' seen)" != 7 ] || ! grep -q 'Kysely reports: error' seen; then
  echo "This is not what the top of the script says."; exit 1
fi
