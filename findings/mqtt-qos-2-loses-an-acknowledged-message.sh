#!/usr/bin/env bash
# MQTT, QoS 2: after a restart of the publisher an acknowledged message is thrown away
#
# Seen with  nats-server 2.15.3 and aedes 1.2.0 as brokers, Python client paho-mqtt 2.2.0. Needs Go (it builds the NATS
#            server), Node with npm, and python3-venv.
# Expected   QoS 2 is "exactly once". The publisher keeps its client id and its session, so a restart changes nothing.
# Seen       The publisher is killed while "first" is on its way: the broker has received it, and waits for the release. The
#            new process publishes "second" and "third", and gets both acknowledged to the end. Subscribers get "first" and
#            "third". paho-mqtt numbers its messages from 1 again, and the broker still has a message 1 of this client: so
#            "second" is taken for a repetition of "first", and acknowledged, and dropped.
# Matters    A message is lost that the application was told is delivered. It takes one kill at the wrong moment.
# Do         Start each process with a clean session or with a client id of its own, and put an id into the message by which
#            the receiver knows a repetition. (mosquitto 2.0.11 compares the content, and delivered "second".)
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill $(jobs -p) 2> /dev/null; wait; rm -rf "$work"' EXIT
cd "$work"
GOBIN=$work go install github.com/nats-io/nats-server/v2@v2.15.3
npm install --silent aedes@1.2.0
python3 -m venv python
python/bin/pip -q install paho-mqtt==2.2.0

free_port() { python3 -c 'import socket; s = socket.create_server(("127.0.0.1", 0)); print(s.getsockname()[1])'; }
nats=$(free_port) aedes=$(free_port)
cat > nats.conf << CONF
server_name: finding
listen: 127.0.0.1:$(free_port)
jetstream { store_dir: "$work/data" }
mqtt { listen: 127.0.0.1:$nats }
CONF
./nats-server -c nats.conf 2> nats.log &
cat > aedes.mjs << 'JAVASCRIPT'
import { Aedes } from 'aedes'
import { createServer } from 'node:net'
createServer((await Aedes.createBroker()).handle).listen(process.argv[2], '127.0.0.1')
JAVASCRIPT
node aedes.mjs "$aedes" &

cat > finding.py << 'PYTHON'
import os, signal, subprocess, sys, threading
import paho.mqtt.client as mqtt

port = int(sys.argv[1])

def connect(client_id):
    client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, client_id=client_id, clean_session=False)
    client.connect("127.0.0.1", port)
    client.loop_start()
    return client

def publish(client, text):
    message = client.publish("orders", text, qos=2)
    message.wait_for_publish(60)
    return message.is_published()       # True when the last step of QoS 2 is acknowledged

if len(sys.argv) > 2:                   # the publisher's first process, which ends when the broker has received the message
    client = connect("shop")
    client._handle_pubrec = lambda: os.kill(os.getpid(), signal.SIGKILL)
    publish(client, "first")

got, ready, end = [], threading.Event(), threading.Event()
subscriber = connect("warehouse")
subscriber.on_subscribe = lambda *_: ready.set()
subscriber.on_message = lambda _client, _data, message: end.set() if message.payload == b"end" else got.append(message.payload.decode())
subscriber.subscribe("orders", qos=2)
assert ready.wait(60), "no answer to the subscription"

killed = subprocess.run([sys.executable, __file__, str(port), "first"], timeout=90).returncode == -signal.SIGKILL
shop = connect("shop")
acknowledged = [text for text in ("second", "third", "end") if publish(shop, text)]
assert end.wait(60), "the last message did not come"
print("  acknowledged:", *acknowledged[:-1])
print("  delivered:   ", *got)
seen = killed and acknowledged == ["second", "third", "end"] and got == ["first", "third"]
sys.exit(0 if seen else "This is not what the top of the script says.")
PYTHON
for broker in nats aedes; do
    timeout 180 bash -c "until (exec 3<> /dev/tcp/127.0.0.1/${!broker}) 2> /dev/null; do sleep 0.2; done"
    echo "$broker:"
    timeout 300 python/bin/python finding.py "${!broker}"
done
