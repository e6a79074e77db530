#!/usr/bin/env bash
# APScheduler: a job that begins more than a second late is never run
#
# Seen with  APScheduler 3.11.3. Needs python3-venv.
# Expected   Jobs that are to run once are kept in a database. If the program is restarted at that time, or if all threads are
#            busy, a job runs a little later.
# Seen       APScheduler removes it without running it. It only writes a warning into the log.
# Matters    A restart of two seconds is enough to lose the invoices that were planned for this moment. There are ten threads.
#            So an eleventh job at the same time is lost, too, if the others take longer than a second.
# Do         Set misfire_grace_time=None in job_defaults. This script does that the second time.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
python3 -m venv python
python/bin/pip -q install --disable-pip-version-check apscheduler==3.11.3 sqlalchemy==2.1.10

cat > shop.py << 'PYTHON'
import datetime, os, sys, time
from apscheduler.schedulers.background import BackgroundScheduler

def send(invoice):
    time.sleep(2)
    with open("sent", "a") as sent:
        print(invoice, file=sent)

if __name__ == "__main__":
    run, options = sys.argv[1], {"misfire_grace_time": None} if sys.argv[2] == "patient" else {}
    scheduler = BackgroundScheduler(job_defaults=options)
    scheduler.add_jobstore("sqlalchemy", url="sqlite:///jobs")
    scheduler.start()
    if run == "first":
        soon = datetime.datetime.now() + datetime.timedelta(seconds=3)
        scheduler.add_job("shop:send", "date", run_date=soon, args=["planned for the time of the restart"])
        os._exit(0)
    soon = datetime.datetime.now() + datetime.timedelta(seconds=5)
    for number in range(1, 12):
        scheduler.add_job("shop:send", "date", run_date=soon, args=[f"number {number}"])
    time.sleep(12)
    print("  Jobs that are left:", len(scheduler.get_jobs()))
PYTHON
for kind in usual patient; do
  rm -f jobs sent
  timeout 60 python/bin/python shop.py first "$kind" 2> log
  sleep 5
  echo "$kind:"
  timeout 60 python/bin/python shop.py second "$kind" 2>> log
  sort sent > "$kind"
  echo "  Sent: $(wc -l < "$kind") of 12"
  sed 's/^/  /' log
done
if [ "$(wc -l < usual)" != 10 ] || grep -q restart usual || [ "$(wc -l < patient)" != 12 ]; then
  echo "This is not what the top of the script says."; exit 1
fi
