#!/usr/bin/env bash
# Celery, dramatiq: the last task of a group runs while one of the parts is still at work
#
# Seen with  celery 5.6.3, dramatiq 2.2.1, redis-py 8.2.1, Redis 7.2.11. Needs micromamba and Python 3 with venv.
# Expected   Some tasks run side by side, and then one more when all of them are done: a chord in Celery, a group with a
#            completion callback in dramatiq. A part whose process dies is run again. The last task still waits for each
#            of the parts.
# Seen       A process dies when its part is done, and before the part is acknowledged. So the part runs again, as
#            promised. But both libraries count what has ended, and not which parts. With three parts, Celery's last
#            task gets the first part twice and the third part never. dramatiq's last task runs before the third part is
#            done, and once more after it. All report success.
# Matters    A total, an invoice or a report is wrong, and nothing shows it.
# Do         Let the last task check that it has each part, and that it has not run before. In Celery it is enough that
#            a part returns the same value in each run, without times or new ids: the last task then waited, and got
#            each part once.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill $(jobs -p) 2> /dev/null; wait; rm -rf "$work"' EXIT
cd "$work"
micromamba create -y -q -r "$work/mamba" -p "$work/conda" --override-channels -c conda-forge redis-server=7.2.11
PATH=$work/conda/bin:$PATH
python3 -m venv python
python/bin/pip -q install --disable-pip-version-check 'celery[redis]==5.6.3' dramatiq==2.2.1 redis==8.2.1

# Redis listens in the temporary folder alone, so it needs no port.
redis-server --port 0 --unixsocket "$work/redis.socket" --save '' > redis.log &
timeout 180 sh -c 'until [ -S redis.socket ]; do sleep 0.1; done'
redis-server --version

# Both libraries call code of the user between the end of a part and its acknowledgement. There the process dies, once.
cat > story.py << 'PYTHON'
import os, signal

def say(story, text):
    with open(story, "a") as file:
        file.write(text + "\n")

def die_once(story, part):
    if part == "first" and not os.path.exists(story + "-died"):
        open(story + "-died", "w").close()
        os.kill(os.getpid(), signal.SIGKILL)
PYTHON

cat > with_celery.py << 'PYTHON'
import os, sys, time, uuid
from celery import Celery, chord, signals
from story import die_once, say

redis = "redis+socket://" + os.path.abspath("redis.socket")
app = Celery("with_celery", broker=redis, backend=redis)
app.conf.task_acks_late = True
app.conf.task_reject_on_worker_lost = True

@app.task
def part(story, name, seconds):
    time.sleep(seconds)
    say(story, name + " is done")
    return [name, uuid.uuid4().hex if story == "celery-new-values" else "the same"]

@app.task
def total(parts, story):
    say(story, "total of " + ", ".join(name for name, _ in parts))

@signals.task_postrun.connect
def after(task, args, **_):
    if task.name == part.name:
        die_once(args[0], args[1])

if __name__ == "__main__":
    story = sys.argv[1]
    chord([part.s(story, "first", 0), part.s(story, "second", 0), part.s(story, "third", 15)])(total.s(story))
PYTHON

cat > with_dramatiq.py << 'PYTHON'
import os, time
import dramatiq
from dramatiq.brokers.redis import RedisBroker
from dramatiq.middleware import GroupCallbacks
from dramatiq.rate_limits.backends import RedisBackend
from story import die_once, say

class After(dramatiq.Middleware):
    def after_process_message(self, broker, message, **_):
        if message.actor_name == "part":
            die_once("dramatiq", message.args[0])

# The tasks of a dead process are given to another one after three seconds, instead of a minute or more.
redis = "unix://" + os.path.abspath("redis.socket") + "?db=1"
broker = RedisBroker(url=redis, heartbeat_timeout=3000, maintenance_chance=1_000_000)
broker.add_middleware(GroupCallbacks(RedisBackend(url=redis)))
broker.add_middleware(After(), before=GroupCallbacks)
dramatiq.set_broker(broker)

@dramatiq.actor
def part(name, seconds):
    time.sleep(seconds)
    say("dramatiq", name + " is done")

@dramatiq.actor
def total():
    say("dramatiq", "total")

if __name__ == "__main__":
    group = dramatiq.group([part.message("first", 1), part.message("second", 0), part.message("third", 15)])
    group.add_completion_callback(total.message())
    group.run()
PYTHON

# until_told STORY TOTALS: waits for the end of the third part, and for so many runs of the last task.
until_told() {
    timeout 180 sh -c "until grep -qs third '$1' && [ \$(grep -c total '$1') -ge $2 ]; do sleep 0.1; done"
    echo "$1:"
    sed 's/^/  /' "$1"
}
python/bin/celery -A with_celery worker --concurrency 2 > celery.log 2>&1 &
for story in celery-new-values celery-same-values; do
    python/bin/python with_celery.py "$story"
    until_told "$story" 1
done

# dramatiq ends when one of its processes dies, and is started again.
python/bin/python with_dramatiq.py
timeout 180 python/bin/dramatiq --processes 1 --threads 4 with_dramatiq > dramatiq.log 2>&1 || true
python/bin/dramatiq --processes 1 --threads 4 with_dramatiq >> dramatiq.log 2>&1 &
until_told dramatiq 2

[ "$(grep -h total celery-*-values)" = 'total of first, first, second
total of first, second, third' ] && [ "$(grep -E 'total|third' dramatiq)" = 'total
third is done
total' ] || { echo "This is not what the top of the script says."; exit 1; }
