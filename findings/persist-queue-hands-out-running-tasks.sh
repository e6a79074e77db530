#!/usr/bin/env bash
# persist-queue: any process that opens the queue hands out all running tasks again
#
# Seen with  persist-queue 1.1.0 (Python). Needs python3-venv.
# Expected   A task of SQLiteAckQueue belongs to the worker that took it. It is handed out again if that worker has died.
# Seen       Whoever opens the queue puts all tasks back that are not yet done, also those on which other processes are working. It
#            is enough to add a task. The next worker takes the running one instead of the new one.
# Matters    The more tasks come in while a worker is busy, the more often its work is done. Both workers report success.
# Do         Open the queue with auto_resume=False, as this script does the second time. Call resume_unack_tasks() when no worker
#            is running.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill $(jobs -p) 2> /dev/null; wait; rm -rf "$work"' EXIT
cd "$work"
python3 -m venv python
python/bin/pip -q install --disable-pip-version-check persist-queue==1.1.0

# A process adds a task, or does one. The first worker is busy until the file "end" is there.
cat > process.py << 'PYTHON'
import os, sys, time
from persistqueue import SQLiteAckQueue

way, name, *new = sys.argv[1:]
queue = SQLiteAckQueue(way) if way == "usual" else SQLiteAckQueue(way, auto_resume=False)
if new:
    queue.put(new[0])
else:
    task = queue.get(timeout=30)
    print(f"{name} sends {task}", flush=True)
    while name == "worker-1" and not os.path.exists("end"):
        time.sleep(0.1)
    queue.ack(task)
PYTHON
process() { timeout 100 python/bin/python process.py "$@"; }
for way in usual careful; do
  rm -f end
  process "$way" shop invoice-1
  process "$way" worker-1 > "$way.log" & worker=$!
  timeout 60 sh -c "until grep -q sends $way.log; do sleep 0.1; done" 2> /dev/null
  process "$way" shop invoice-2
  process "$way" worker-2 >> "$way.log"
  touch end
  wait "$worker"
  echo "$way: $(paste -sd , "$way.log")"
done
if ! grep -q 'worker-2 sends invoice-1' usual.log || ! grep -q 'worker-2 sends invoice-2' careful.log; then
  echo "This is not what the top of the script says."; exit 1
fi
