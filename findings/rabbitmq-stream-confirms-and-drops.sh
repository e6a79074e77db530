#!/usr/bin/env bash
# RabbitMQ streams: two publishers of one name, and confirmed messages are not there
#
# Seen with  RabbitMQ 3.10.8, Python client rstream 1.1.1. Needs micromamba and python3-venv. The server here has its
#            own ports and folder.
# Expected   A publisher's name is there so that nothing is stored twice. When a new process takes the name over while
#            the old one still runs (every rolling deployment does this), one of them is refused, or both work.
# Seen       Both work, and both are told "confirmed" for each of their messages; three of the eight are not in the
#            stream. The broker keeps the highest number of each name, and both processes count on from there. A message
#            whose number the other process has used is taken for a repetition: it is confirmed, and thrown away.
# Matters    A confirmation is what a publisher deletes its own copy on. These messages are gone, without an error.
# Do         Give each process a name of its own, or make sure that the old one has stopped before the new one starts.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill $(jobs -p) 2> /dev/null; wait; rm -rf "$work"' EXIT
cd "$work"
micromamba create -y -q -r "$work/mamba" -p "$work/conda" --override-channels -c conda-forge rabbitmq-server=3.10.8
PATH=$work/conda/bin:$PATH
python3 -m venv "$work/python"
"$work/python/bin/pip" -q install rstream==1.1.1

free_port() { python3 -c 'import socket; s = socket.create_server(("127.0.0.1", 0)); print(s.getsockname()[1])'; }
stream=$(free_port)
export HOME=$work ERL_EPMD_PORT=$(free_port) RABBITMQ_NODENAME=finding@localhost RABBITMQ_DIST_PORT=$(free_port)
export RABBITMQ_MNESIA_BASE=$work RABBITMQ_LOG_BASE=$work RABBITMQ_CONFIG_FILE=$work/rabbitmq
export RABBITMQ_ENABLED_PLUGINS_FILE=$work/plugins
echo '[rabbitmq_stream].' > "$work/plugins"
cat > "$work/rabbitmq.conf" << CONF
listeners.tcp.1 = 127.0.0.1:$(free_port)
stream.listeners.tcp.1 = 127.0.0.1:$stream
stream.advertised_host = 127.0.0.1
stream.advertised_port = $stream
CONF
epmd -address 127.0.0.1 &
rabbitmq-server > "$work/server.log" 2>&1 &
timeout 180 bash -c "until grep -q 'Starting broker... completed' '$work/server.log'; do sleep 0.2; done"
grep -o 'RabbitMQ [0-9.]*' "$work/server.log" | sed -n 1p

timeout 180 "$work/python/bin/python" - "$stream" << 'PYTHON'
import asyncio, sys
from rstream import Consumer, ConsumerOffsetSpecification, OffsetType, Producer

SERVER = dict(host="127.0.0.1", port=int(sys.argv[1]), username="guest", password="guest")

async def main():
    old, new = Producer(**SERVER), Producer(**SERVER)
    await old.start()
    await new.start()
    await old.create_stream("orders")
    confirmed = []
    for n in range(4):
        for process, producer in ("old", old), ("new", new):
            message = f"{process}-{n}"
            await producer.send_wait("orders", message.encode(), publisher_name="shop")     # returns when confirmed
            confirmed.append(message)

    # A last message under another name marks the end of the stream.
    await new.send_wait("orders", b"end", publisher_name="marker")
    stored, end = [], asyncio.Event()
    consumer = Consumer(**SERVER)
    await consumer.start()
    async def take(message, context):
        end.set() if bytes(message) == b"end" else stored.append(bytes(message).decode())
    await consumer.subscribe("orders", take, offset_specification=ConsumerOffsetSpecification(OffsetType.FIRST, None))
    reading = asyncio.create_task(consumer.run())
    await asyncio.wait_for(end.wait(), 60)
    for client in old, new, consumer:
        await client.close()
    await reading

    lost = [message for message in confirmed if message not in stored]
    print("confirmed:", *confirmed)
    print("stored:   ", *stored)
    print("lost:     ", *lost)
    sys.exit(0 if lost == ["old-1", "old-2", "old-3"] else "This is not what the top of the script says.")

asyncio.run(main())
PYTHON
