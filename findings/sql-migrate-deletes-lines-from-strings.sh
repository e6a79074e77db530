#!/usr/bin/env bash
# sql-migrate: lines that start with two dashes disappear from string literals
#
# Seen with  sql-migrate 1.8.1, PostgreSQL 15.18. Needs Go and micromamba.
# Expected   A statement between StatementBegin and StatementEnd reaches the database as it is written.
# Seen       Each line that starts with "-- " is removed, also inside a string. The migration succeeds. This prints
#            "psql: Thank you|-- The shop|example.org" and "sql-migrate: Thank you|example.org".
# Matters    Seed data such as mail templates, stored queries and Lua scripts loses lines. A database that another tool
#            builds from the same files has different rows.
# Do         Write the line break as an escape: E'Thank you\n-- The shop'.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; "${as_owner[@]}" pg_ctl -s -D data stop; rm -rf "$work"' EXIT
cd "$work"
micromamba create -y -q -r "$work/mamba" -p "$work/conda" --override-channels -c conda-forge postgresql=15.18
GOBIN=$work CGO_ENABLED=0 go install github.com/rubenv/sql-migrate/sql-migrate@v1.8.1
export PATH=$work/conda/bin:$PATH PGHOST=$work PGUSER=postgres

as_owner=()
if ((EUID == 0)); then chown nobody .; as_owner=(setpriv --reuid nobody); fi
"${as_owner[@]}" initdb --no-sync -A trust -U postgres data > /dev/null
"${as_owner[@]}" pg_ctl -s -D data -l log -o "-k $work -c listen_addresses=" start

mkdir migrations
echo 'development: {dialect: postgres, datasource: sslmode=disable}' > dbconfig.yml
cat > migrations/1_mail.sql << 'SQL'
-- +migrate Up
-- +migrate StatementBegin
CREATE TABLE mail AS SELECT 'Thank you
-- The shop
example.org' AS body;
-- +migrate StatementEnd
SQL
take_body() { psql -qAt -c 'SELECT body FROM mail' -c 'DROP TABLE mail' | paste -sd '|'; }

psql -qf migrations/1_mail.sql
direct=$(take_body)
./sql-migrate up
migrated=$(take_body)
printf 'psql: %s\nsql-migrate: %s\n' "$direct" "$migrated"
[[ $direct = 'Thank you|-- The shop|example.org' && $migrated = 'Thank you|example.org' ]]
