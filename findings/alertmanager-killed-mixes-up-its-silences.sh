#!/usr/bin/env bash
# Alertmanager: after a crash, an alert that was silenced calls people, and one that is no longer silenced does not
#
# Seen with  Alertmanager 0.25.0. Needs Go and curl.
# Expected   When Alertmanager has confirmed that a silence begins or ends, this is still so after a crash.
# Seen       Alertmanager writes its silences to the disk only every 15 minutes, and when it is stopped. After a crash
#            it goes back to what it had written last: the new silence is gone, and the one that somebody ended is there
#            again. It has also forgotten which messages it has sent, and sends one again.
# Matters    The silence that comes back can last for days, and nobody hears of the trouble that it hides.
# Do         Start it with --data.maintenance-interval=1s. This script does that at the end.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill -KILL $(jobs -p) 2> /dev/null; wait 2> /dev/null; rm -rf "$work"' EXIT
cd "$work"
GOBIN=$work/bin go install github.com/prometheus/alertmanager/cmd/...@v0.25.0 2> go.log || { cat go.log; exit 1; }
PATH=$work/bin:$PATH

# The receiver of the messages stands for somebody's telephone. It notes the name of each alert.
cat > telephone.py << 'PYTHON'
import http.server, json

class Telephone(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        message = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        with open("calls", "a") as calls:
            print(message["groupLabels"]["alertname"], file=calls)
        self.send_response(200)
        self.end_headers()
    def log_message(self, *arguments):
        pass

server = http.server.HTTPServer(("127.0.0.1", 0), Telephone)
print(server.server_port, flush=True)
server.serve_forever()
PYTHON
python3 telephone.py > telephone & telephone=$!
timeout 20 sh -c 'until [ -s telephone ]; do sleep 0.1; done'
cat > alertmanager.yml << YAML
route: { receiver: telephone, group_by: [alertname], group_wait: 1s, repeat_interval: 12h }
receivers: [{ name: telephone, webhook_configs: [{ url: "http://127.0.0.1:$(cat telephone)", send_resolved: false }] }]
YAML
port=$(python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
tool() { timeout 20 amtool --alertmanager.url="http://127.0.0.1:$port" "$@"; }
# start [OPTION]: starts Alertmanager, and waits until it is ready.
start() {
  alertmanager --config.file=alertmanager.yml --storage.path=data --cluster.listen-address= \
    --web.listen-address="127.0.0.1:$port" "$@" 2>> log & process=$!
  timeout 30 sh -c "until curl -sf 127.0.0.1:$port/-/ready; do sleep 0.1; done" > /dev/null
}
stop() { kill "-$1" "$process"; wait "$process" 2> /dev/null || true; }
# alerts NAME...: sends alerts, as Prometheus does again and again while there is trouble, and waits for the calls.
alerts() {
  touch calls
  for name in "$@"; do tool alert add "alertname=$name"; done
  sleep 5
  sort calls | xargs
  rm calls
}
silence() { tool silence add --author=me --comment=work --duration=48h "alertname=$1"; }
run() {
  rm -rf data
  start "$@"
  disk=$(silence disk)
  stop TERM
  start "$@"
  silence network > /dev/null
  tool silence expire "$disk"
  echo "Silenced: $(tool silence query --output=json | grep -o '"value":"[a-z]*"' | xargs)"
  echo "Calls before the crash: $(alerts power network)"
  stop KILL
  start "$@"
  echo "Calls after the crash: $(alerts power network disk)"
  stop KILL
}
run | tee usual
echo 'With --data.maintenance-interval=1s:'
run --data.maintenance-interval=1s
kill "$telephone"
if ! grep -qx 'Calls before the crash: power' usual || ! grep -qx 'Calls after the crash: network power' usual; then
  echo "This is not what the top of the script says."; exit 1
fi
