#!/usr/bin/env bash
# NATS JetStream: a double-acknowledged message is delivered again, as if for the first time
#
# Seen with  nats-server 2.15.3, Python client nats-py 2.17.0. Needs Go (it builds the server) and python3-venv.
# Expected   A worker acknowledges and waits until the server has confirmed that (a "double ack", ack_sync). The message
#            is then done for ever: this is the consumer's half of what the documentation calls exactly once. With
#            "sync_interval: always" the server syncs before it answers, so a kill of the server changes nothing.
# Seen       The server is killed after the last confirmation and started again. It delivers all confirmed messages once
#            more, in some runs as delivery number 1. The setting syncs the stream; what a consumer has acknowledged is
#            written a moment after the confirmation.
# Matters    Work is done twice, and a worker that looks at the count of deliveries may not see that it is a repetition.
# Do         Keep the stream's sequence number of the last message together with the result of the work, in one transaction,
#            and skip what was done. In a work-queue stream the message is deleted before the confirmation, and stayed away.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
GOBIN=$work go install github.com/nats-io/nats-server/v2@v2.15.3
python3 -m venv "$work/python"
"$work/python/bin/pip" -q install nats-py==2.17.0
"$work/nats-server" --version

timeout 300 "$work/python/bin/python" - "$work" << 'PYTHON'
import asyncio, nats, socket, subprocess, sys
from nats.errors import TimeoutError
from nats.js.api import ConsumerConfig

work = sys.argv[1]
with socket.create_server(("127.0.0.1", 0)) as free:
    port = free.getsockname()[1]
with open(f"{work}/server.conf", "w") as conf:
    conf.write(f'listen: 127.0.0.1:{port}\njetstream {{ store_dir: "{work}/data", sync_interval: always }}\n')

def start():
    server = subprocess.Popen([f"{work}/nats-server", "-c", f"{work}/server.conf"], stderr=subprocess.PIPE, text=True)
    while "Server is ready" not in server.stderr.readline():
        pass
    return server

async def main():
    server = start()
    try:
        client = await nats.connect(f"nats://127.0.0.1:{port}")
        stream = client.jetstream()
        await stream.add_stream(name="jobs", subjects=["jobs"])
        for n in range(20):
            await stream.publish("jobs", b"job %d" % n)
        once_more_after = ConsumerConfig(ack_wait=2)        # seconds; the default is 30
        worker = await stream.pull_subscribe("jobs", durable="worker", config=once_more_after)
        done = await worker.fetch(20)
        await asyncio.gather(*[message.ack_sync(timeout=5) for message in done])    # returns when all are confirmed
        server.kill()
        server.wait()
        await client.close()

        server = start()
        client = await nats.connect(f"nats://127.0.0.1:{port}")
        worker = await client.jetstream().pull_subscribe("jobs", durable="worker")
        again = []
        try:
            while len(again) < 20:
                again += await worker.fetch(20, timeout=6)
        except TimeoutError:
            pass
        await client.close()
    finally:
        server.kill()
        server.wait()

    print("acknowledged, and confirmed by the server:", *[message.metadata.sequence.stream for message in done])
    print("delivered again after it was killed:      ", *[message.metadata.sequence.stream for message in again])
    print("which it calls delivery number:           ", *[message.metadata.num_delivered for message in again])
    sys.exit(0 if len(done) == 20 and again else "This is not what the top of the script says.")

asyncio.run(main())
PYTHON
