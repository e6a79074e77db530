#!/usr/bin/env bash
# BullMQ: a nightly job that waits for a free worker is deleted when another worker starts
#
# Seen with  BullMQ 6.7.12, Redis 7.2.11. Needs micromamba and Node with npm.
# Expected   Each worker calls upsertJobScheduler when it starts, so that the schedule is there. That changes nothing if
#            the schedule is there already. If all workers are busy at the time of the job, it runs as soon as one is
#            free.
# Seen       It runs late if nothing else happens. But if another worker starts before that, by hand, by a deployment or
#            by autoscaling, its call deletes the waiting job and plans the next one for tomorrow. The new worker is
#            free, and has nothing to do. The same call deletes a job whose time came while no worker was running.
# Matters    The invoices, the backup or the report of that night are missing. There is no failed job and no error.
# Do         Call upsertJobScheduler only if getJobScheduler does not find the schedule or finds another pattern, as the
#            last run of this script does.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill $(jobs -p) 2> /dev/null; wait; rm -rf "$work"' EXIT
cd "$work"
micromamba create -y -q -r "$work/mamba" -p "$work/conda" --override-channels -c conda-forge redis-server=7.2.11
PATH=$work/conda/bin:$PATH
npm install --silent bullmq@6.7.12 ioredis@6.2.0
redis-server --port 0 --unixsocket "$work/redis" --save '' > redis.log &

# The first worker is given no pattern. It plans the report for a time in eight seconds, and makes a video until the
# file "video" is gone.
cat > worker.js << 'JAVASCRIPT'
const { Queue, Worker } = require('bullmq')
const { existsSync } = require('fs')
const { setTimeout: sleep } = require('timers/promises')
let [name, look, pattern] = process.argv.slice(2)
const connection = { path: 'redis' }

async function main() {
  const jobs = new Queue(name, { connection })
  if (pattern === undefined) {
    const time = new Date(Date.now() + 8000)
    pattern = `${time.getSeconds()} ${time.getMinutes()} ${time.getHours()} * * *`
    await jobs.add('video', {})
    setTimeout(() => console.log('sees that the time has come:', pattern), 10000)
  }
  if (look === 'no' || (await jobs.getJobScheduler('nightly'))?.pattern !== pattern) {
    await jobs.upsertJobScheduler('nightly', { pattern }, { name: 'nightly report' })
  }
  new Worker(name, async job => {
    console.log('begins the', job.name)
    while (job.name === 'video' && existsSync('video')) await sleep(100)
    console.log('has done the', job.name)
  }, { connection })
  console.log('has started')
}
main()
JAVASCRIPT
# until_logged LOG WORDS
until_logged() { timeout 60 sh -c "until grep -q '$2' '$1'; do sleep 0.1; done"; }
# night NAME WORKERS LOOK: the first worker is busy with a video when the time of the report comes.
night() {
  echo "$1:"
  touch video
  node worker.js "$1" "$3" > first & workers=$!
  until_logged first 'the time has come'
  : > second
  if [ "$2" = 2 ]; then
    node worker.js "$1" "$3" "$(sed -n 's/.*has come: //p' first)" > second & workers="$workers $!"
    until_logged second 'has started'
  fi
  rm video
  until_logged first 'has done the video'
  sleep 5
  kill $workers
  sed 's/^/  worker 1 /' first
  sed 's/^/  worker 2 /' second
}
timeout 60 sh -c 'until [ -S redis ]; do sleep 0.1; done'
night 'one worker' 1 no | tee one
night 'another worker starts' 2 no | tee two
night 'another worker starts and looks first' 2 yes | tee three
if ! grep -q 'done the nightly' one || grep -q 'the nightly' two || ! grep -q 'done the nightly' three; then
  echo "This is not what the top of the script says."; exit 1
fi
