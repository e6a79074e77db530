#!/usr/bin/env bash
# Redis clients resend a command if its answer is lost: numbers are skipped, jobs vanish or run twice, locks get stuck
#
# Seen with  redis-py 8.2.1, ioredis 6.2.0, go-redis 9.24.1, RQ 3.1.0, BullMQ 6.7.12, Redis 7.2.11. Needs micromamba,
#            Go, Node with npm and python3-venv.
# Expected   If the connection ends before the answer comes, the client reports an error, and the command was done once
#            or not at all. redis-py did that from version 3.1 to 5.
# Seen       All three clients connect again, send the same command again, and report success. INCR adds two. LPOP
#            removes two items and returns the second. SET NX takes the lock, and then says that somebody else has it.
#            RQ and BullMQ stand on these clients: a job that is added once runs twice.
# Matters    A restart of Redis, a failover or a load balancer is enough. A lock without a time limit stays taken for
#            ever.
# Do         redis-py: retry=Retry(NoBackoff(), 0). ioredis: autoResendUnfulfilledCommands: false. go-redis: MaxRetries:
#            -1. Or use node-redis 6.4.0, which reported an error in the same test. With BullMQ, a jobId of your own
#            helps too.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill $(jobs -p) 2> /dev/null; wait; chmod -R u+w "$work"; rm -rf "$work"' EXIT
cd "$work"
micromamba create -y -q -r "$work/mamba" -p "$work/conda" --override-channels -c conda-forge redis-server=7.2.11
PATH=$work/conda/bin:$PATH
redis-server --port 0 --unixsocket "$work/redis" --save '' > redis.log &
python3 -m venv python
python/bin/pip -q install redis==8.2.1 rq==3.1.0
npm install --silent ioredis@6.2.0 bullmq@6.7.12
mkdir go
cat > go/main.go << 'GO'
package main

import (
	"context"
	"fmt"
	"os"

	"github.com/redis/go-redis/v9"
)

func main() {
	always := context.Background()
	client := redis.NewClient(&redis.Options{Addr: "127.0.0.1:" + os.Args[1]})
	number, _ := client.Incr(always, "number").Result()
	item, _ := client.LPop(always, "queue").Result()
	locked, _ := client.SetNX(always, "lock", "me", 0).Result()
	fmt.Println(number, item, locked)
}
GO
(cd go && go mod init finding && go get github.com/redis/go-redis/v9@v9.24.1 &&
  go build -o ../go-redis .) 2> go.log || { cat go.log; exit 1; }

cat > ioredis.js << 'JAVASCRIPT'
const Redis = require('ioredis')
const port = Number(process.argv[2])
async function main() {
  const client = new Redis(port)
  const number = await client.incr('number'), item = await client.lpop('queue')
  console.log(number, item, await client.setnx('lock', 'me') === 1)
  process.exit()
}
main()
JAVASCRIPT
cat > bullmq.js << 'JAVASCRIPT'
const { Queue } = require('bullmq')
async function main() {
  const mails = new Queue('mails', { connection: { port: Number(process.argv[2]) } })
  await mails.add('send', { to: 'bob' })
  await mails.add('send', { to: 'ann' })
  console.log((await mails.getWaiting()).filter(job => job.data.to === 'ann').length)
  process.exit()
}
main()
JAVASCRIPT
cat > mails.py << 'PYTHON'
def send(to):
    with open("sent", "a") as sent:
        print(to, file=sent)
PYTHON
cat > finding.py << 'PYTHON'
import socket, subprocess, sys, threading
import redis, rq

def relay(*marks):
    """Relays to the server. The connection ends before the answer to the first request with each word."""
    listener = socket.create_server(("127.0.0.1", 0))
    left = set(marks)

    def forward(source, target, lost, is_request):
        try:
            while data := source.recv(65536):
                if is_request:
                    found = {mark for mark in left if mark in data.upper()}
                    left.difference_update(found)
                    lost.extend(found)
                elif lost:
                    break
                target.sendall(data)
        except OSError:
            pass
        for end in source, target:
            try:
                end.shutdown(socket.SHUT_RDWR)
            except OSError:
                pass

    def accept():
        while True:
            client, server, lost = listener.accept()[0], socket.socket(socket.AF_UNIX), []
            server.connect("redis")
            threading.Thread(target=forward, args=(client, server, lost, True), daemon=True).start()
            threading.Thread(target=forward, args=(server, client, lost, False), daemon=True).start()

    threading.Thread(target=accept, daemon=True).start()
    return listener.getsockname()[1]

def redis_py(port):
    client = redis.Redis(port=port, decode_responses=True)
    return f"{client.incr('number')} {client.lpop('queue')} {str(client.setnx('lock', 'me')).lower()}"

def program(*command):
    return lambda port: subprocess.run([*command, str(port)], stdout=subprocess.PIPE, text=True,
        check=True).stdout.strip()

direct = redis.Redis(unix_socket_path="redis")
seen = []
print("INCR, LPOP from a, b, c, and whether the lock was free. It should be: 1 a true")
clients = ("redis-py", redis_py), ("ioredis", program("node", "ioredis.js")), ("go-redis", program("./go-redis"))
for name, client in clients:
    direct.flushall()
    direct.rpush("queue", "a", "b", "c")
    seen.append(client(relay(b"INCR", b"LPOP", b"LOCK")))
    print(f"  {name}: {seen[-1]}")

rq.Queue(connection=redis.Redis(port=relay(b"RPUSH"))).enqueue("mails.send", "ann")
rq.SimpleWorker([rq.Queue(connection=direct)], connection=direct).work(burst=True, logging_level="ERROR")
mails = open("sent").read().split()
print("One job, added once. RQ runs it", len(mails), "times")
jobs = program("node", "bullmq.js")(relay(b"ANN"))
print("One job, added once. BullMQ has it", jobs, "times")
sys.exit(0 if seen == ["2 b false"] * 3 and mails == ["ann", "ann"] and jobs == "2"
    else "This is not what the top of the script says.")
PYTHON
timeout 120 sh -c 'until [ -S redis ]; do sleep 0.1; done'
timeout 300 python/bin/python finding.py
