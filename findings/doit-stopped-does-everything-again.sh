#!/usr/bin/env bash
# doit: if it is stopped, it forgets which tasks are done, and does them again
#
# Seen with  doit 0.37.0. Needs python3-venv.
# Expected   doit notes each task that is done. If it is stopped after three of four invoices, the next run sends the fourth.
# Seen       doit writes its notes only when it ends by itself or by Ctrl-C. If it is stopped by "kill", or the machine goes down,
#            the next run sends all four.
# Matters    "systemctl stop", "timeout" and a cancelled CI job all stop it in this way.
# Do         Let each task see for itself whether it is done, or stop doit with the signal INT (KillSignal=SIGINT in systemd,
#            "timeout --signal=INT"). This script does that at the end.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill $(jobs -p) 2> /dev/null; wait; rm -rf "$work"' EXIT
cd "$work"
python3 -m venv python
python/bin/pip -q install --disable-pip-version-check doit==0.37.0
cat > dodo.py << 'PYTHON'
import time

def send(customer):
    time.sleep(2)
    with open("sent", "a") as sent:
        print(customer, file=sent)

def task_invoice():
    for customer in ["anna", "bert", "carl", "dora"]:
        yield {"name": customer, "file_dep": ["prices"], "actions": [(send, [customer])]}
PYTHON
echo 100 > prices

# run_twice SIGNAL: stops the first run when three invoices have been sent.
run_twice() {
  rm -f sent .doit.db*
  env --default-signal=INT python/bin/doit > log 2>&1 & doit=$!
  timeout 60 sh -c 'until grep -qs carl sent; do sleep 0.1; done'
  kill "-$1" "$doit"
  wait "$doit" 2> /dev/null || true
  echo "Stopped by $1 after: $(paste -sd' ' sent)"
  : > sent
  timeout 60 python/bin/doit > log 2>&1 || { cat log; exit 1; }
  echo "The next run sends: $(paste -sd' ' sent)"
}
run_twice TERM | tee usual
run_twice INT
grep -q ': anna bert carl dora$' usual || { echo "This is not what the top of the script says."; exit 1; }
