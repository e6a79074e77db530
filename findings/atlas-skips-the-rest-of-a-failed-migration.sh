#!/usr/bin/env bash
# Atlas: a migration that was corrected and has failed again counts as applied
#
# Seen with  Atlas 1.1.0, on SQLite. Needs micromamba and Python.
# Expected   A migration without a transaction resumes at the failed statement, until all its statements have run.
# Seen       The history keeps the number of statements of the first attempt. If a correction adds one statement, and
#            the last statement then fails, that number is reached. The next run does nothing, and the status is OK.
# Matters    A retried deployment succeeds, but production lacks a unique index that every new database has.
# Do         Keep the number of statements of a failed file. Check the column `error` of atlas_schema_revisions.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
micromamba create --quiet --yes --prefix "$work/env" -c conda-forge atlasgo=1.1.0
export PATH=$work/env/bin:$PATH ATLAS_NO_UPDATE_NOTIFIER=1

apply() { atlas migrate hash && atlas migrate apply --tx-mode none --url "sqlite://$1"; }
sql() {
    python3 -c 'import sqlite3, sys
for row in sqlite3.connect(sys.argv[1], isolation_level=None).execute(sys.argv[2]): print(*row)' "$@"
}
changed() { echo "This is not what the top of the script says."; exit 1; }

mkdir migrations
echo 'CREATE TABLE users (email text);' > migrations/1_users.sql
apply production
sql production "INSERT INTO users VALUES (''), (''), ('ann@example.com'), ('ann@example.com')"

column='ALTER TABLE users ADD verified integer;'
index='CREATE UNIQUE INDEX unique_email ON users (email);'
printf '%s\n' "$column" "$index" > migrations/2_unique.sql
if apply production; then changed; fi

# The correction removes only some of the duplicates.
printf '%s\n' "$column" "UPDATE users SET email = NULL WHERE email = '';" "$index" > migrations/2_unique.sql
if apply production; then changed; fi

apply production
atlas migrate status --url sqlite://production | grep 'Migration Status: OK' || changed
apply new
query="SELECT count(*) FROM sqlite_master WHERE name = 'unique_email'"
counts="production $(sql production "$query"), new $(sql new "$query")"
echo "unique indexes: $counts"
[ "$counts" = "production 0, new 1" ] || changed
