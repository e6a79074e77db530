#!/usr/bin/env bash
# Absurd, DBOS: a workflow that was killed takes the result of one order's step for that of another order
#
# Seen with  absurd-sdk 0.5.1, DBOS 3.4.0 (Python), PostgreSQL 15.18. Needs micromamba and python3-venv.
# Expected   A workflow handles two orders side by side. Each order is charged, and then shipped. These libraries
#            remember which steps are done. So after a crash, the workflow does only what is left.
# Seen       They do not remember whose step it was, but only that it was the second one of its name (Absurd), or the
#            fourth in all (DBOS). After a crash, the steps that are done take no time, so all steps come in another
#            order. The first parcel for Ann is now where one for Bob was. So it counts as sent.
# Matters    Ann gets nothing, and Bob gets a parcel twice. The workflow ends with success.
# Do         Absurd: give each step a name of its own, such as "ship ann". DBOS: start a workflow for each order. Its
#            manual forbids steps one after another in things that run side by side, but nothing checks that.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill -INT $(jobs -p) 2> /dev/null; wait; rm -rf "$work"' EXIT
cd "$work"
micromamba create -y -q -r "$work/mamba" -p "$work/conda" --override-channels -c conda-forge postgresql=15.18
PATH=$work/conda/bin:$PATH

python3 -m venv python
python/bin/pip -q install --disable-pip-version-check absurd-sdk==0.5.1 absurdctl==0.5.1 dbos==3.4.0

# PostgreSQL refuses to run as root. It listens in the temporary folder alone, so it needs no port.
as=()
if [ "$(id -u)" = 0 ]; then as=(setpriv --reuid nobody --regid nogroup --clear-groups); chown nobody "$work"; fi
"${as[@]}" initdb -D data -U postgres -A trust > initdb.log
"${as[@]}" postgres -D data -c listen_addresses= -c unix_socket_directories="$work" > server.log 2>&1 &
timeout 180 sh -c "until pg_isready -q -h '$work'; do sleep 0.1; done"
export ABSURD_DATABASE_URL="postgresql://postgres@/postgres?host=$work"
python/bin/absurdctl init > absurd.log

# Ann's payment takes longer than Bob's. The first process dies when it is about to send her parcel. Bob's are all sent.
cat > steps.py << 'PYTHON'
import asyncio, os, signal, sys

library, run = sys.argv[0].split(".")[0].removeprefix("with_"), sys.argv[1]

async def charge(name):
    await asyncio.sleep({"ann": 1, "bob": 0}[name])

async def ship(parcel):
    if parcel == "ann-1" and run == "first":
        os.kill(os.getpid(), signal.SIGKILL)
    with open(library, "a") as shipped:
        print(parcel, file=shipped)
PYTHON
cat > with_absurd.py << 'PYTHON'
import asyncio
from absurd_sdk import AsyncAbsurd
from steps import charge, run, ship

app = AsyncAbsurd(queue_name="shop")

@app.register_task(name="orders")
async def orders(parameters, context):
    async def order(name, parcels):
        await context.step("charge", lambda: charge(name))
        for number in range(1, parcels + 1):
            await context.step("ship", lambda: ship(f"{name}-{number}"))
    await asyncio.gather(order("ann", 1), order("bob", 5))

async def main():
    if run == "first":
        await app.create_queue()
        open("task", "w").write(str((await app.spawn("orders", {}))["task_id"]))
    task = open("task").read()
    while (result := await app.fetch_task_result(task)) is None or result.state not in ("completed", "failed"):
        await app.work_batch(run, claim_timeout=3)
        await asyncio.sleep(0.1)
    print("Absurd:", result.state)

asyncio.run(main())
PYTHON
cat > with_dbos.py << 'PYTHON'
import asyncio, os
from dbos import DBOS, SetWorkflowID
import steps

DBOS(config={"name": "shop", "run_admin_server": False, "log_level": "ERROR",
             "system_database_url": "postgresql://postgres@/dbos?host=" + os.getcwd()})
charge, ship = DBOS.step()(steps.charge), DBOS.step()(steps.ship)

@DBOS.workflow()
async def orders():
    async def order(name, parcels):
        await charge(name)
        for number in range(1, parcels + 1):
            await ship(f"{name}-{number}")
    await asyncio.gather(order("ann", 1), order("bob", 5))

async def main():
    DBOS.launch()
    if steps.run == "first":
        with SetWorkflowID("orders"):
            await DBOS.start_workflow_async(orders)
    workflow = await DBOS.retrieve_workflow_async("orders")
    await workflow.get_result()
    print("DBOS:", (await workflow.get_status()).status)

asyncio.run(main())
PYTHON
unexpected=0
for library in absurd dbos; do
  { timeout 60 python/bin/python "with_$library.py" first > first.log 2>&1 && code=0 || code=$?; } 2> /dev/null
  [ "$code" = 137 ] || { cat first.log; echo "The first process was not killed."; exit 1; }
  timeout 60 python/bin/python "with_$library.py" second
  shipped=$(paste -s -d ' ' "$library")
  echo "  It shipped: $shipped"
  [ "$shipped" = 'bob-1 bob-2 bob-3 bob-4 bob-5 bob-5' ] || unexpected=1
done
[ "$unexpected" = 0 ] || { echo "This is not what the top of the script says."; exit 1; }
