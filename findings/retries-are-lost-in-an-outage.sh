#!/usr/bin/env bash
# Celery, dramatiq, huey: if Redis is away when a task fails, the task is never tried again
#
# Seen with  Celery 5.7.0, dramatiq 2.2.1, huey 3.5.5, Redis 7.2.11. Needs micromamba.
# Expected   A task with retries that fails during an outage is tried again after it. That is what retries are for.
# Seen       Redis is away for 15 seconds. The tasks that need it for their work fail. For the next attempt, the worker
#            would have to put them into the queue again, which is in the same Redis. That fails, too, and the worker
#            counts the tasks as finished. All running tasks are lost.
# Matters    A restart of Redis, or a moment without network, is enough. It hits the tasks and their queue together.
#            New tasks are done as before, so nobody looks for the lost ones.
# Do         Let the task itself try for longer than such an outage takes, before it gives up. This script does that
#            the second time, with the retries of the Redis client.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill $(jobs -p) 2> /dev/null; wait 2> /dev/null; rm -rf "$work"' EXIT
cd "$work"
micromamba create -y -q -r "$work/mamba" -p "$work/conda" --override-channels -c conda-forge redis-server=7.2.11
PATH=$work/conda/bin:$PATH
python3 -m venv venv
PATH=$work/venv/bin:$PATH
pip -q --disable-pip-version-check install 'celery[redis]==5.7.0' dramatiq==2.2.1 huey==3.5.5 redis==8.2.1
redis-server --version | cut -d ' ' -f 1-3

PORT=$(python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
export PORT PYTHONPATH=$work
cat > tasks.py << 'PYTHON'
import os, time
import celery, dramatiq, huey, redis
from dramatiq.brokers.redis import RedisBroker
from redis.backoff import ConstantBackoff
from redis.retry import Retry

port = int(os.environ["PORT"])
app = celery.Celery(broker=f"redis://127.0.0.1:{port}")
dramatiq.set_broker(RedisBroker(host="127.0.0.1", port=port))
consumer = huey.RedisHuey(host="127.0.0.1", port=port)

def pay(tool, order):
    options = {"retry": Retry(ConstantBackoff(1), 60)} if "PATIENT" in os.environ else {}
    shop = redis.Redis(host="127.0.0.1", port=port, **options)
    shop.sadd("started", f"{tool} {order}")
    while not os.path.exists("killed"):  # each task is still running when Redis is killed
        time.sleep(0.1)
    shop.sadd("paid", f"{tool} {order}")

@app.task(autoretry_for=(Exception,), default_retry_delay=1, max_retries=100)
def with_celery(order):
    pay("Celery", order)

@dramatiq.actor(max_retries=100, max_backoff=1000)
def with_dramatiq(order):
    pay("dramatiq", order)

@consumer.task(retries=100, retry_delay=1)
def with_huey(order):
    pay("huey", order)

def send(orders):
    for order in orders:
        with_celery.delay(order)
        with_dramatiq.send(order)
        with_huey(order)
PYTHON
start_redis() {
  redis-server --port "$PORT" --bind 127.0.0.1 --save '' --appendonly yes > redis.log & redis=$!
  timeout 20 sh -c "until redis-cli -p $PORT ping > /dev/null 2>&1; do sleep 0.1; done"
}
# await SECONDS SET NUMBER: waits until the set in Redis has so many members.
await() { timeout "$1" sh -c "until [ \$(redis-cli -p $PORT scard $2) = $3 ]; do sleep 0.1; done"; }
run() {
  rm -rf appendonlydir killed
  start_redis
  celery -A tasks worker -c 4 > celery.log 2>&1 & workers=$!
  dramatiq tasks --processes 1 --threads 4 > dramatiq.log 2>&1 & workers+=" $!"
  huey_consumer tasks.consumer -w 4 > huey.log 2>&1 & workers+=" $!"
  python3 -c 'import tasks; tasks.send(range(4))'
  await 60 started 12
  { kill -KILL "$redis"; wait "$redis"; } 2> /dev/null || true
  touch killed
  sleep 15  # the outage
  start_redis
  python3 -c 'import tasks; tasks.send(["new"])'
  await 60 started 15
  await 20 paid 15 || true
  for tool in Celery dramatiq huey; do
    paid=$(redis-cli -p "$PORT" smembers paid | grep "^$tool" || true)
    echo "$tool: $(grep -c '[0-9]$' <<< "$paid") of 4 orders are paid, and $(grep -c new <<< "$paid") of 1 new order"
  done
  kill $workers
  wait $workers 2> /dev/null || true
  kill "$redis"
  wait "$redis" 2> /dev/null || true
}
run > usual
cat usual
echo 'If the tasks try for longer:'
PATIENT=1 run
[ "$(grep -c ': 0 of 4 orders are paid, and 1 of 1' usual)" = 3 ] ||
  { echo "This is not what the top of the script says."; exit 1; }
