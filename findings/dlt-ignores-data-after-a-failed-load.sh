#!/usr/bin/env bash
# dlt: if a load has failed, the next run ignores the data that it is given, and reports success
#
# Seen with  dlt 1.31.0 (the Python library that loads data into databases), DuckDB 2.0.1. Needs python3-venv.
# Expected   pipeline.run(data) loads this data, or raises an error. If a run fails, dlt keeps its data. The next run loads
#            that, and its own.
# Seen       The next run loads only what the failed run has left. It does not look at its own data, writes a warning into the
#            log, and returns as after any good run.
# Matters    Monday's load fails, and is repaired by itself on Tuesday. But then Tuesday is missing, and nothing is left that
#            would load it.
# Do         Call pipeline.run() without data first, if pipeline.has_pending_data is true. This script does that the second
#            time.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
python3 -m venv python
python/bin/pip -q install --disable-pip-version-check 'dlt[duckdb]==1.31.0' duckdb==2.0.1
export RUNTIME__DLTHUB_TELEMETRY=false HOME=$work

# A process for each day. On Monday, somebody opens the database in another program just before the data is loaded.
cat > load.py << 'PYTHON'
import subprocess, sys
import dlt

name, day = sys.argv[1:]
analyst = None

def orders():
    global analyst
    yield [{"day": day, "number": number} for number in range(100)]
    if day == "Monday":
        program = f"import duckdb; database = duckdb.connect('{name}.duckdb'); print('open', flush=True); input()"
        analyst = subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        analyst.stdout.readline()

pipeline = dlt.pipeline(name, pipelines_dir="pipelines", dataset_name="sales",
                        destination=dlt.destinations.duckdb(f"{name}.duckdb"))
try:
    if name == "careful" and pipeline.has_pending_data:
        pipeline.run()
    pipeline.run(orders(), table_name="orders")
    print(f"{day}: success")
except Exception as error:
    print(f"{day}: {type(error).__name__}")
if analyst:
    analyst.communicate()
PYTHON
cat > count.py << 'PYTHON'
import sys
import duckdb
days = duckdb.connect(sys.argv[1] + ".duckdb").execute(
    "SELECT day, COUNT(*) FROM sales.orders GROUP BY day ORDER BY MIN(_dlt_load_id)")
print("In the database:", ", ".join(f"{day} {count}" for day, count in days.fetchall()))
PYTHON
for name in usual careful; do
  echo "$name:"
  for day in Sunday Monday Tuesday Wednesday; do
    timeout 60 python/bin/python load.py "$name" "$day" 2> "$name-$day.log" | sed 's/^/  /'
  done
  python/bin/python count.py "$name" | tee "$name"
done
if [ "$(cat usual)" != 'In the database: Sunday 100, Monday 100, Wednesday 100' ] || ! grep -q Tuesday careful; then
  echo "This is not what the top of the script says."; exit 1
fi
