#!/usr/bin/env bash
# NATS JetStream: an orderly restart of the server forgets which jobs were done, and takes them again
#
# Seen with  nats-server 2.15.3, Python client nats-py 2.17.0. Needs Go (it builds the server) and python3-venv.
# Expected   A stream with a duplicate window of an hour refuses a second message with the same Nats-Msg-Id for an hour,
#            also if the server is restarted in between.
# Seen       In a work queue it refuses the id of a job that still waits, and accepts that of a job that is done. After a
#            start the server collects the ids from the messages that it still has, and a work queue deletes what is done.
# Matters    A publisher that got no answer tries again with the same id, as it should. If the job was done and the server
#            was upgraded in the meantime, the job is done twice.
# Do         Let a stream with limits keep the messages for the length of the window, or let the worker keep the ids.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
GOBIN=$work go install github.com/nats-io/nats-server/v2@v2.15.3
python3 -m venv "$work/python"
"$work/python/bin/pip" -q install nats-py==2.17.0
"$work/nats-server" --version

timeout 300 "$work/python/bin/python" - "$work" << 'PYTHON'
import asyncio, nats, socket, subprocess, sys
from nats.js.api import RetentionPolicy

work = sys.argv[1]
with socket.create_server(("127.0.0.1", 0)) as free:
    port = free.getsockname()[1]
with open(f"{work}/server.conf", "w") as conf:
    conf.write(f'listen: 127.0.0.1:{port}\njetstream {{ store_dir: "{work}/data" }}\n')

def start():
    server = subprocess.Popen([f"{work}/nats-server", "-c", f"{work}/server.conf"], stderr=subprocess.PIPE, text=True)
    while "Server is ready" not in server.stderr.readline():
        pass
    return server

async def refused(client):
    """Publishes both jobs again, and says of each whether the server knows its id."""
    answers = {}
    for job in "done", "waiting":
        answers[job] = bool((await client.jetstream().publish("jobs", job.encode(), headers={"Nats-Msg-Id": job})).duplicate)
    return answers

async def main():
    server = start()
    try:
        client = await nats.connect(f"nats://127.0.0.1:{port}")
        stream = client.jetstream()
        await stream.add_stream(name="jobs", subjects=["jobs"], retention=RetentionPolicy.WORK_QUEUE, duplicate_window=3600)
        for job in "done", "waiting":
            await stream.publish("jobs", job.encode(), headers={"Nats-Msg-Id": job})
        worker = await stream.pull_subscribe("jobs", durable="worker")
        [job] = await worker.fetch(1)
        await job.ack_sync()
        before = await refused(client)
        await client.close()
        server.terminate()
        server.wait()

        server = start()
        client = await nats.connect(f"nats://127.0.0.1:{port}")
        after = await refused(client)
        await client.close()
    finally:
        server.kill()
        server.wait()

    print("refused as a repetition before the restart:", before)
    print("refused as a repetition after the restart: ", after)
    seen = before == {"done": True, "waiting": True} and after == {"done": False, "waiting": True}
    sys.exit(0 if seen else "This is not what the top of the script says.")

asyncio.run(main())
PYTHON
