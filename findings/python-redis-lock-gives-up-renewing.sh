#!/usr/bin/env bash
# python-redis-lock: if Redis is away when a lock is renewed, it is never renewed again, and a second worker gets it
#
# Seen with  python-redis-lock 4.0.1, redis-py 8.2.1, Redis 7.2.11. Needs micromamba and python3-venv.
# Expected   With auto_renewal=True, a lock lasts as long as the worker holds it. If Redis is away for some seconds, the
#            lock is renewed when Redis is back, well before it runs out.
# Seen       The first error ends the thread that renews the lock. The lock runs out, and another worker gets it while
#            the first one is still at work. The log has the error of a thread, but the worker itself learns of it only
#            at its end.
# Matters    After a restart of Redis that takes some seconds, two workers do the same work at once.
# Do         Give the lock a client that tries again for longer than Redis is away, as the second worker of this script
#            does.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill $(jobs -p) 2> /dev/null; wait; rm -rf "$work"' EXIT
cd "$work"
micromamba create -y -q -r "$work/mamba" -p "$work/conda" --override-channels -c conda-forge redis-server=7.2.11
PATH=$work/conda/bin:$PATH
python3 -m venv python
python/bin/pip -q install --disable-pip-version-check python-redis-lock==4.0.1 redis==8.2.1

# Redis keeps all that it has confirmed, so a restart forgets no lock.
start_redis() {
  redis-server --port 0 --unixsocket "$work/redis" --save '' --appendonly yes --appendfsync always \
    >> redis.log & redis=$!
  timeout 60 sh -c 'until redis-cli -s redis ping > /dev/null 2>&1; do sleep 0.1; done'
}
# worker.py LOCK TRIES: works until it is killed. Without an answer, its client tries a request again so many times.
cat > worker.py << 'PYTHON'
import redis, redis_lock, sys, time
from redis.backoff import ConstantBackoff
from redis.retry import Retry

name, tries = sys.argv[1:]
options = {} if tries == "usual" else {"retry": Retry(ConstantBackoff(1), int(tries))}
with redis_lock.Lock(redis.Redis(unix_socket_path="redis", **options), name, expire=60, auto_renewal=True):
    print("has the lock", flush=True)
    time.sleep(600)
PYTHON
start_redis
python/bin/python worker.py usual usual > first 2> first.log &
python/bin/python worker.py patient 30 > second 2> second.log &
timeout 60 sh -c 'until grep -q has first && grep -q has second; do sleep 0.1; done'

# The locks are renewed after 40 seconds, and would run out after 60.
sleep 37
kill "$redis"; wait "$redis" || true
sleep 12
start_redis
left=$(redis-cli -s redis ttl lock:usual)
echo "Redis was away for 12 seconds and is back. The locks have another $left seconds"
sleep 15
taken=
for lock in usual patient; do
  timeout 10 python/bin/python worker.py "$lock" usual > third 2> third.log || true
  if grep -q has third; then taken="$taken $lock"; fi
done
echo "Both workers are still at work. Locks that another worker gets:$taken"
[ "$left" -gt 5 ] && [ "$taken" = ' usual' ] || { echo "This is not what the top of the script says."; exit 1; }
