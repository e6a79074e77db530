#!/usr/bin/env bash
# celery beat: if Redis is away for some seconds at three o'clock, the nightly task waits until the next night
#
# Seen with  Celery 5.7.0, Redis 7.2.11. Needs micromamba.
# Expected   If Redis restarts at the time of a nightly task, beat sends the task when Redis is back.
# Seen       beat tries for less than a second, writes an error into its log, and counts the task as sent. It goes on
#            with its other tasks, and sends this one the next night.
# Matters    Servers are restarted and updated at night, when the nightly tasks are due. If Redis is already away when
#            beat wants to send its very first task, beat does wait, so a simple test does not show the problem.
# Do         Give the task a retry_policy with more attempts. A second beat does that here.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill $(jobs -p) 2> /dev/null; wait 2> /dev/null; rm -rf "$work"' EXIT
cd "$work"
micromamba create -y -q -r "$work/mamba" -p "$work/conda" --override-channels -c conda-forge redis-server=7.2.11
PATH=$work/conda/bin:$PATH
python3 -m venv venv
venv/bin/pip -q --disable-pip-version-check install 'celery[redis]==5.7.0'
redis-server --version | cut -d ' ' -f 1-3

PORT=$(python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
NIGHT=$((($(date +%s) + 90) / 60 * 60))  # the next full minute that is at least 30 seconds away
export PORT NIGHT
cat > tasks.py << 'PYTHON'
import os, time
import celery
from celery.schedules import crontab

app = celery.Celery(broker=f"redis://127.0.0.1:{os.environ['PORT']}")
night = time.gmtime(int(os.environ["NIGHT"]))
beat = os.environ.get("BEAT")
options = {"retry_policy": {"max_retries": 1000, "interval_max": 1}} if beat == "patient" else {}
app.conf.beat_schedule = {
    "nightly": {"task": "note", "args": [f"{beat} nightly"], "options": options,
                "schedule": crontab(hour=night.tm_hour, minute=night.tm_min)},
    "often": {"task": "note", "args": [f"{beat} often"], "schedule": 3},
}

@app.task(name="note")
def note(task):
    with open("done", "a") as done:
        print(task, file=done)
PYTHON
start_redis() {
  redis-server --port "$PORT" --bind 127.0.0.1 --save '' --appendonly yes > redis.log & redis=$!
  timeout 20 sh -c "until redis-cli -p $PORT ping > /dev/null 2>&1; do sleep 0.1; done"
}
# until_night SECONDS: waits until so many seconds after the time of the nightly task.
until_night() { while [ "$(date +%s)" -lt $((NIGHT + $1)) ]; do sleep 0.1; done; }
# await BEAT: waits until a task that this beat sends often is done.
await() { timeout 60 sh -c "until grep -q '$1 often' done; do sleep 0.1; done"; }

touch done
start_redis
venv/bin/celery -A tasks worker -c 1 > worker.log 2>&1 &
BEAT=usual venv/bin/celery -A tasks beat -s usual > usual.log 2>&1 &
BEAT=patient venv/bin/celery -A tasks beat -s patient > patient.log 2>&1 &
await usual
await patient
until_night -2
{ kill -KILL "$redis"; wait "$redis"; } 2> /dev/null || true
until_night 5
: > done
start_redis
await usual
await patient
timeout 20 sh -c 'until [ "$(grep -c nightly done)" = 2 ]; do sleep 0.1; done' || true
grep -om 1 "Couldn't apply scheduled task nightly" usual.log || true
echo "Nightly tasks: $(grep -c 'usual nightly' done || true) of 1"
echo "Nightly tasks with a retry_policy: $(grep -c 'patient nightly' done || true) of 1"
if grep -q 'usual nightly' done; then echo "This is not what the top of the script says."; exit 1; fi
