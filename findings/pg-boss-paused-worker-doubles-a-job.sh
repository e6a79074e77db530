#!/usr/bin/env bash
# pg-boss: a worker that was paused puts its old job back into the queue while its successor works on it
#
# Seen with  pg-boss 10.4.2, PostgreSQL 15.18. Needs micromamba and Node with npm.
# Expected   A worker's process stops for longer than the job may take (a machine that sleeps or swaps). The job is
#            given to another worker, so it is begun twice. When the first wakes up it has lost the job, and can do
#            nothing to it.
# Seen       It wakes up, finds that its time is over, and reports a failure. pg-boss looks at the job's number only,
#            not at the attempt: so the job goes back to the queue while the second worker is in the midst of it, and is
#            begun a third time beside it.
# Matters    The time limit is what keeps two workers off one job. One pause is enough to have two that are both in
#            time.
# Do         Use version 12 (it needs Node 22): 12.40.0 did not do this in the same test. Whoever calls its fail() for a
#            job that has expired still takes it from the next worker.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill -CONT "${first:-}" 2> /dev/null; kill $(jobs -p) 2> /dev/null; wait; rm -rf "$work"' EXIT
cd "$work"
micromamba create -y -q -r "$work/mamba" -p "$work/conda" --override-channels -c conda-forge postgresql=15.18
PATH=$work/conda/bin:$PATH

npm install --silent pg-boss@10.4.2

# PostgreSQL refuses to run as root. It listens in the temporary folder alone, so it needs no port.
as=()
if [ "$(id -u)" = 0 ]; then as=(setpriv --reuid nobody --regid nogroup --clear-groups); chown nobody "$work"; fi
"${as[@]}" initdb -D data -U postgres -A trust > initdb.log
"${as[@]}" postgres -D data -c listen_addresses= -c unix_socket_directories="$work" > server.log 2>&1 &
timeout 180 sh -c "until pg_isready -q -h '$work'; do sleep 0.1; done"

# The job has ten steps of a second each, and may take fifteen seconds.
cat > worker.js << 'JAVASCRIPT'
const PgBoss = require('pg-boss').PgBoss ?? require('pg-boss')
const { appendFileSync } = require('node:fs')
const [name, sends] = process.argv.slice(2)
const say = text => appendFileSync('story', `${name} ${text}\n`)

async function main() {
  const boss = new PgBoss({ host: process.cwd(), user: 'postgres', database: 'postgres',
    maintenanceIntervalSeconds: 1, monitorStateIntervalSeconds: 1 })
  boss.on('error', () => {})
  await boss.start()
  await boss.createQueue('invoices', { retryLimit: 5, retryDelay: 0, expireInSeconds: 15 })
  await boss.work('invoices', { pollingIntervalSeconds: 0.5 }, async () => {
    say('begins')
    for (let step = 0; step < 10; step++) await new Promise(resolve => setTimeout(resolve, 1000))
    say('ends')
  })
  if (sends) await boss.send('invoices', { invoice: 1 })
}
main().catch(error => { console.error(error); process.exit(1) })
JAVASCRIPT
touch story
until_said() { timeout 180 sh -c "until grep -q '$1' story; do sleep 0.1; done"; }
node worker.js first send & first=$!
until_said 'first begins'
kill -STOP "$first"
node worker.js second &
until_said 'second begins'
kill -CONT "$first"
until_said 'second ends'

# What happened until the second worker was done.
sed '/second ends/q' story
begun=$(sed '/second ends/q' story | grep -c begins)
[ "$begun" -ge 3 ] || { echo "This is not what the top of the script says."; exit 1; }
