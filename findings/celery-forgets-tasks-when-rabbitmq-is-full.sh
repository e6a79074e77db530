#!/usr/bin/env bash
# Celery: if RabbitMQ is short of disk space, delay() reports success, and the task is lost
#
# Seen with  Celery 5.7.0 (amqp 5.4.2), RabbitMQ 3.10.8. Needs micromamba.
# Expected   If delay() returns, RabbitMQ has the task. If RabbitMQ takes no tasks, delay() waits or reports an error.
# Seen       RabbitMQ stops reading from its clients while its disk has too little free space. delay() only writes the
#            task into the connection, and returns. A script sends 1000 tasks this way, and ends with code 0. When the
#            disk has space again, most of them are not in the queue.
# Matters    RabbitMQ and Celery both work again by themselves after that, and no log says that tasks are missing.
# Do         Set broker_transport_options = {"confirm_publish": True}. Then delay() waits until RabbitMQ has the task.
#            This script does that the second time.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill $(jobs -p) 2> /dev/null; wait 2> /dev/null; rm -rf "$work"' EXIT
cd "$work"
micromamba create -y -q -r "$work/mamba" -p "$work/conda" --override-channels -c conda-forge rabbitmq-server=3.10.8
PATH=$work/conda/bin:$PATH
python3 -m venv venv
venv/bin/pip -q --disable-pip-version-check install celery==5.7.0 amqp==5.4.2

free_port() { python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])'; }
PORT=$(free_port)
export PORT HOME=$work ERL_EPMD_PORT=$(free_port) RABBITMQ_NODENAME=finding@localhost RABBITMQ_DIST_PORT=$(free_port)
export ERL_EPMD_ADDRESS=127.0.0.1 RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS='-kernel inet_dist_use_interface {127,0,0,1}'
export RABBITMQ_MNESIA_BASE=$work RABBITMQ_LOG_BASE=$work RABBITMQ_CONFIG_FILE=$work/rabbitmq
export RABBITMQ_ENABLED_PLUGINS_FILE=$work/plugins
echo '[].' > plugins
echo "listeners.tcp.1 = 127.0.0.1:$PORT" > rabbitmq.conf
epmd > epmd.log 2>&1 &  # otherwise the server starts one that does not end with it
rabbitmq-server > server.log 2>&1 &
timeout 180 sh -c "until grep -q 'Starting broker... completed' server.log; do sleep 0.2; done"
grep -o 'RabbitMQ [0-9.]*' server.log | sed -n 1p

cat > nightly.py << 'PYTHON'
import os, sys
import celery

app = celery.Celery(broker=f"amqp://guest:guest@127.0.0.1:{os.environ['PORT']}")
app.conf.task_default_queue = sys.argv[1]
app.conf.broker_transport_options = {"confirm_publish": sys.argv[1] == "confirmed"}

@app.task
def pay(order):
    pass

for order in range(int(sys.argv[2])):
    pay.delay(order)
PYTHON
ctl() { rabbitmqctl -q "$@"; }
# run QUEUE SECONDS: sends a task, and 1000 more while the disk has less free space than RabbitMQ wants. The disk has
# enough space again when the script has ended, or after so many seconds.
run() {
  venv/bin/python nightly.py "$1" 1
  ctl set_disk_free_limit 1000000GB
  timeout 60 sh -c "until rabbitmqctl -q status | grep -q 'Free disk space alarm'; do sleep 0.2; done"
  venv/bin/python nightly.py "$1" 1000 & script=$!
  timeout "$2" tail --pid "$script" -f /dev/null && echo "The script has ended." || echo "The script waits."
  ctl set_disk_free_limit 50MB
  wait "$script"
  echo "The script has ended with code 0."
  timeout 60 sh -c "until [ -z \"\$(rabbitmqctl -q list_connections pid)\" ]; do sleep 0.2; done"
  echo "Tasks in the queue: $(ctl list_queues --no-table-headers name messages | grep "^$1" | cut -f 2) of 1001"
}
run usual 120 > usual
cat usual
echo 'With confirm_publish:'
run confirmed 5
tasks=$(grep -o '[0-9]* of 1001' usual | cut -d ' ' -f 1)
[ "$tasks" -lt 500 ] || { echo "This is not what the top of the script says."; exit 1; }
