#!/usr/bin/env bash
# NATS object store: if the last answer is lost while a file is replaced, the old file and the new one are gone
#
# Seen with  nats.go 1.56.0, nats-py 2.17.0, @nats-io/obj 3.4.0 (Node), nats-server 2.15.3. Needs Go (it also builds the
#            server), Node with npm, and python3-venv.
# Expected   If "put" fails, the bucket has the old file, or the new one.
# Seen       It has neither. A client first sends the content, and then an entry that names it. If the connection ends before
#            the entry is confirmed, the client takes it for not stored, and deletes the new content. But the entry is stored,
#            and has replaced the old one. Readers wait for the content until their time is over.
# Matters    A short trouble of the network takes away a file that all services read, and the bucket still lists it.
# Do         Put the file again until that succeeds. This script does that at the end.
set -euo pipefail

work=$(mktemp -d)
trap 'set +e; kill $(jobs -p) 2> /dev/null; wait; rm -rf "$work"' EXIT
cd "$work"
GOBIN=$work go install github.com/nats-io/nats-server/v2@v2.15.3 2> go.log || { cat go.log; exit 1; }
python3 -m venv python
python/bin/pip -q install --disable-pip-version-check nats-py==2.17.0
npm install --silent @nats-io/obj@3.4.0 @nats-io/transport-node@3.4.0

# Each program is given the server's port, and that of the relay. It prints what readers get after each "put".
mkdir go
cat > go/main.go << 'GO'
package main

import (
	"context"
	"fmt"
	"os"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

func connect(port string) jetstream.JetStream {
	connection, _ := nats.Connect("127.0.0.1:" + port)
	client, _ := jetstream.New(connection)
	return client
}

func main() {
	always := context.Background()
	files, _ := connect(os.Args[1]).CreateObjectStore(always, jetstream.ObjectStoreConfig{Bucket: "go"})
	read := func() {
		soon, cancel := context.WithTimeout(always, 10*time.Second)
		defer cancel()
		if text, err := files.GetString(soon, "prices"); err == nil {
			fmt.Print(text, " ")
		} else {
			fmt.Print("nothing ")
		}
	}
	files.PutString(always, "prices", "old")
	read()
	relayed, _ := connect(os.Args[2]).ObjectStore(always, "go")
	if _, err := relayed.PutString(always, "prices", "new"); err != nil {
		fmt.Print("error ")
	}
	read()
	files.PutString(always, "prices", "new")
	read()
}
GO
(cd go && go mod init finding && go get github.com/nats-io/nats.go@v1.56.0 && go build -o ../client) 2> go.log || { cat go.log; exit 1; }
cat > client.js << 'JAVASCRIPT'
const { connect } = require('@nats-io/transport-node')
const { Objm } = require('@nats-io/obj')
const { setTimeout: sleep } = require('timers/promises')

const store = async port => new Objm(await connect({ port: Number(port) }))
async function main() {
  const files = await (await store(process.argv[2])).create('node')
  const put = (files, text) => files.putBlob({ name: 'prices' }, Buffer.from(text))
  const read = async () => console.log(String(await Promise.race([files.getBlob('prices'), sleep(10000, 'nothing')])))
  await put(files, 'old')
  await read()
  const relayed = await (await store(process.argv[3])).open('node')
  await put(relayed, 'new').catch(() => console.log('error'))
  await read()
  await put(files, 'new')
  await read()
  process.exit()
}
main()
JAVASCRIPT
cat > client.py << 'PYTHON'
import asyncio, nats, sys

async def quiet(error):
    pass

async def connect(port):
    return (await nats.connect(f"nats://127.0.0.1:{port}", error_cb=quiet)).jetstream()

async def main():
    files = await (await connect(sys.argv[1])).create_object_store("python")
    async def read():
        try:
            print((await asyncio.wait_for(files.get("prices"), 10)).data.decode())
        except TimeoutError:
            print("nothing")
    await files.put("prices", b"old")
    await read()
    relayed = await (await connect(sys.argv[2])).object_store("python")
    try:
        await relayed.put("prices", b"new")
    except Exception:
        print("error")
    await read()
    await files.put("prices", b"new")
    await read()

asyncio.run(main())
PYTHON
cat > finding.py << 'PYTHON'
import socket, subprocess, sys, threading

def relay(port):
    """Relays to the server. Instead of the answer to an entry, the connection ends."""
    listener = socket.create_server(("127.0.0.1", 0))

    def forward(source, target, entries, is_request):
        try:
            while data := source.recv(65536):
                if is_request and b"Nats-Rollup" in data:
                    entries.append(data)
                elif not is_request and entries:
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
            client, server, entries = listener.accept()[0], socket.create_connection(("127.0.0.1", port)), []
            threading.Thread(target=forward, args=(client, server, entries, True), daemon=True).start()
            threading.Thread(target=forward, args=(server, client, entries, False), daemon=True).start()

    threading.Thread(target=accept, daemon=True).start()
    return listener.getsockname()[1]

port = int(sys.argv[1])
unexpected = False
for program in ["./client"], ["node", "client.js"], ["python/bin/python", "client.py"]:
    command = [*program, str(port), str(relay(port))]
    seen = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True, timeout=90).stdout.split()
    print(f"{program[-1]}: {', '.join(seen)}")
    unexpected |= seen != ["old", "error", "nothing", "new"]
sys.exit("This is not what the top of the script says." if unexpected else 0)
PYTHON

port=$(python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
./nats-server --version
./nats-server -a 127.0.0.1 -p "$port" -js -sd data > server.log 2>&1 &
timeout 60 sh -c 'until grep -q "Server is ready" server.log; do sleep 0.1; done'
echo "What readers get after the first file, after the lost answer, and after another try:"
timeout 300 python/bin/python finding.py "$port"
