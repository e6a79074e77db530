#!/usr/bin/env bash
# sqlite3: if another program reads the database, ".import" stores nothing and reports success
#
# Seen with  SQLite 3.40.1, 3.53.4. Needs micromamba and Python 3.
# Expected   "sqlite3 shop.db '.import --csv orders.csv orders'" stores the orders, or says that the database is locked.
# Seen       .import writes all rows in one transaction, and does not look whether its COMMIT succeeds. SQLite refuses
#            it while somebody reads. The shell prints nothing, ends with code 0, and none of the rows is in the table.
# Matters    A report that runs during the nightly import is enough. The night's orders are missing, without an error.
# Do         Let the shell wait for the others with -cmd '.timeout 60000'. Or set journal_mode to WAL once, so that
#            programs can write while others read. This script does both at the end.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill $(jobs -p) 2> /dev/null; wait; rm -rf "$work"' EXIT
cd "$work"
micromamba create -y -q -r "$work/mamba" -p "$work/conda" --override-channels -c conda-forge sqlite=3.53.4
PATH=$work/conda/bin:$PATH
sqlite3 --version | cut -d' ' -f 1,2
seq --format='%.0f,a parcel' 1000 > orders.csv

# The report reads the customers one by one, and needs three seconds for it.
cat > report.py << 'PYTHON'
import sqlite3, time

customers = sqlite3.connect("shop.db").execute("SELECT name FROM customers")
customers.fetchone()
print("reading", flush=True)
time.sleep(3)
customers.fetchall()
PYTHON

# import JOURNAL READER [OPTION...]: imports the orders, while a report runs if READER is "report".
import() {
  local journal=$1 reader=$2 code=0
  shift 2
  rm -f shop.db* reading
  sqlite3 shop.db "PRAGMA journal_mode = $journal" 'CREATE TABLE orders (id INTEGER, goods TEXT)' \
    'CREATE TABLE customers AS SELECT value AS name FROM generate_series(1, 10000)' > /dev/null
  if [ "$reader" = report ]; then
    python3 report.py > reading &
    timeout 20 sh -c 'until [ -s reading ]; do sleep 0.1; done'
  fi
  timeout 60 sqlite3 "$@" shop.db '.import --csv orders.csv orders' > log 2>&1 || code=$?
  wait
  echo "code $code, $(wc -l < log) errors, stored: $(sqlite3 shop.db 'SELECT count(*) FROM orders') of 1000 orders"
}
echo "Nobody reads: $(import delete nobody)"
echo "A report reads: $(import delete report)" | tee result
echo "A report reads, with .timeout: $(import delete report -cmd '.timeout 60000')"
echo "A report reads, with WAL: $(import wal report)"
if ! grep -q 'code 0, 0 errors, stored: 0 of' result; then
  echo "This is not what the top of the script says."; exit 1
fi
