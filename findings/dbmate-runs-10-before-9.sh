#!/usr/bin/env bash
# dbmate: migration 10 runs before migration 9
#
# Seen with  dbmate 2.36.0, with SQLite. Needs Node with npm, and Python.
# Expected   The digits at the start of a file name are its version, and versions run in numerical order, as in Flyway.
# Seen       File names are sorted as text. A database that got the migrations one by one has the price 220, and a new
#            database has 210. Both runs succeed.
# Matters    A directory with sequential numbers works until its tenth file. A tool that sorts by number builds a
#            different database from the same directory.
# Do         Keep the timestamps that `dbmate new` generates, or pad the numbers with zeros.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
npm install --silent --prefix . dbmate@2.36.0
mkdir -p db/migrations

add() { printf '%s\n' '-- migrate:up' "$2" '-- migrate:down' > "db/migrations/$1.sql"; }
deploy() { node_modules/.bin/dbmate --no-dump-schema --url "sqlite:$1" up; }
price() { python3 -c "import sqlite3; print(*sqlite3.connect('$1').execute('SELECT price FROM item').fetchone())"; }

add 0_item 'CREATE TABLE item AS SELECT 100 AS price;'
add 9_surcharge 'UPDATE item SET price = price + 10;'
deploy old.db
add 10_currency 'UPDATE item SET price = price * 2;'
deploy old.db
deploy new.db

seen="old: $(price old.db), new: $(price new.db)"
echo "$seen"
[ "$seen" = 'old: 220, new: 210' ]
