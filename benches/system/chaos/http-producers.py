#!/usr/bin/env python3
"""Chaos test of the unmodified official Durable Streams producers: each message is stored once, with no errors.

    benches/system/chaos/http-producers.py [--messages 100000] [--kills 50] [--restarts 0] [--gateways] PROGRAMS

PROGRAMS is the directory with `sequor` (feature `gateway`). Three brokers and two gateways run as separate processes,
and the test repeatedly kills the leader. A TypeScript and a Go producer each write one topic. These clients never
retry a request. With --gateways, the test also kills gateways, and the producers use the retrying transports of
docs/http.md. With --python DIR, the Python client also runs. DIR is `packages/client-py/src` in the protocol's
repository, because the PyPI package has no producer.

With --restarts N, each producer exits N times midway, and restarts with the same ID and with `autoClaim`.

Requires Node.js, Go, and access to their package registries.
"""
import argparse, json, os, random, re, shutil, socket, subprocess, sys, tempfile, threading, time, urllib.request

GROUP = 100

TYPESCRIPT = """
import { DurableStream, IdempotentProducer } from "@durable-streams/client"
const [url, first, end, pause, autoClaim] = process.argv.slice(2)
TRANSPORT
const stream = new DurableStream({ url, contentType: "application/json" })
let errors = 0
const producer = new IdempotentProducer(stream, "typescript",
  { FETCH autoClaim: !!+autoClaim, onError: (e) => { errors++; console.error(e) } })
for (let i = +first; i < +end; i++) {
  producer.append(String(i))
  if (i % GROUP == GROUP - 1) await new Promise((later) => setTimeout(later, +pause))
}
await producer.flush()
console.log(errors)
process.exit(0)
"""

GO = """
package main

import (
	IMPORTS"context"
	"fmt"
	"os"
	"strconv"
	"sync/atomic"
	"time"

	streams "github.com/durable-streams/durable-streams/packages/client-go"
)

TRANSPORT

func main() {
	first, _ := strconv.Atoi(os.Args[2])
	end, _ := strconv.Atoi(os.Args[3])
	pause, _ := strconv.Atoi(os.Args[4])
	var errors atomic.Int64
	client := streams.NewClient(CLIENT)
	producer, _ := client.IdempotentProducer(os.Args[1], "go", streams.IdempotentProducerConfig{
		ContentType: "application/json",
		AutoClaim:   os.Args[5] == "1",
		OnError:     func(err error) { errors.Add(1); fmt.Fprintln(os.Stderr, err) },
	})
	for i := first; i < end; i++ {
		producer.Append(strconv.Itoa(i))
		if i%GROUP == GROUP-1 {
			time.Sleep(time.Duration(pause) * time.Millisecond)
		}
	}
	producer.Flush(context.Background())
	fmt.Println(errors.Load())
}
"""

PYTHON = """
import asyncio, sys
from durable_streams import IdempotentProducer

async def main(url, first, end, pause, auto_claim):
    errors = []
    producer = IdempotentProducer(url, "python", content_type="application/json", on_error=errors.append,
                                  auto_claim=bool(auto_claim))
    for number in range(first, end):
        producer.append(str(number))
        if number % GROUP == GROUP - 1:
            await asyncio.sleep(pause / 1000)
    await producer.flush()
    print(*errors, sep="\\n", file=sys.stderr)
    print(len(errors))

asyncio.run(main(sys.argv[1], *map(int, sys.argv[2:])))
"""


def block(language):
    """Returns the first code block of a language in docs/http.md."""
    page = os.path.join(os.path.dirname(os.path.realpath(__file__)), "../../../docs/http.md")
    return re.search(f"```{language}\n(.*?)```", open(page).read(), re.S)[1]


class Nemesis:
    def __init__(self, programs):
        self.scratch, self.processes, self.killed = tempfile.mkdtemp(prefix="chaos-http-"), {}, {}
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith("SEQUOR_")}
        self.environment["PATH"] = os.path.realpath(programs) + ":" + self.environment["PATH"]
        self.environment["SEQUOR_CONTEXT"] = self.path("cluster/context.toml")

    def path(self, name):
        return os.path.join(self.scratch, name)

    def start(self, name, *command):
        log = open(self.path(name.replace(" ", "-") + ".log"), "ab")
        self.processes[name] = (subprocess.Popen(command, env=self.environment, stdin=subprocess.DEVNULL, stdout=log,
                                                 stderr=log), command)

    def kill(self, name):
        process, command = self.processes[name]
        process.kill()
        process.wait()
        self.killed[name.split()[0]] = self.killed.get(name.split()[0], 0) + 1
        self.start(name, *command)

    def run(self, *command, **kwargs):
        return subprocess.run(command, env=self.environment, check=True, capture_output=True, text=True,
                              **kwargs).stdout

    def leader(self):
        """Returns the ID of the leader, or None."""
        status = subprocess.run(["sequor", "--request-timeout", "2s", "status", "-o", "json"], env=self.environment,
                                capture_output=True, text=True).stdout
        for broker in json.loads(status or "{}").get("brokers", []):
            if broker.get("role") == "leader":
                return broker["id"]


def free_ports(count, kind):
    sockets = [socket.socket(socket.AF_INET, kind) for _ in range(count)]
    for each in sockets:
        each.bind(("127.0.0.1", 0))
    ports = [each.getsockname()[1] for each in sockets]
    for each in sockets:
        each.close()
    return ports


def http(method, url):
    request = urllib.request.Request(url, method=method)
    with urllib.request.urlopen(request, timeout=60) as response:
        return response.headers, response.read()


def read(url):
    """Returns all messages of a topic."""
    messages, offset = [], "-1"
    while True:
        headers, body = http("GET", f"{url}?offset={offset}")
        messages += json.loads(body)
        offset = headers["stream-next-offset"]
        if headers["stream-up-to-date"]:
            return messages


def producers(nemesis, with_transport, python):
    """Builds the producers, and returns the command of each."""
    node, go = nemesis.path("node"), nemesis.path("go")
    os.mkdir(node), os.mkdir(go)
    text = block("typescript")
    transport = re.search(r"const fetch = .*?\n}\n", text, re.S)[0] if with_transport else ""
    with open(f"{node}/produce.mjs", "w") as file:
        program = TYPESCRIPT.replace("TRANSPORT", transport).replace("FETCH", "fetch," if with_transport else "")
        file.write(program.replace("GROUP", str(GROUP)))
    nemesis.run("npm", "install", "--silent", re.search(r"npm install (\S+?)`", open(page()).read())[1], cwd=node)
    text = block("go")
    retrying = re.search(r"(type (\w+) struct\{\}.*?\n}\n\n)func main", text, re.S)
    transport = retrying[1] if with_transport else ""
    with open(f"{go}/main.go", "w") as file:
        program = GO.replace("TRANSPORT", transport).replace("GROUP", str(GROUP))
        program = program.replace("IMPORTS", '"bytes"\n"io"\n"net/http"\n' if with_transport else "")
        client = f"streams.WithHTTPClient(&http.Client{{Transport: {retrying[2]}{{}}}})" if with_transport else ""
        file.write(program.replace("CLIENT", client))
    nemesis.run("go", "mod", "init", "produce", cwd=go)
    nemesis.run("go", "get", re.search(r"go get (\S+?)`", open(page()).read())[1], cwd=go)
    nemesis.run("go", "build", "-o", "produce", ".", cwd=go)
    all = {"typescript": ["node", f"{node}/produce.mjs"], "go": [f"{go}/produce"]}
    if python and not with_transport:
        with open(nemesis.path("produce.py"), "w") as file:
            file.write(PYTHON.replace("GROUP", str(GROUP)))
        nemesis.environment["PYTHONPATH"] = os.path.realpath(python)
        all["python"] = [sys.executable, nemesis.path("produce.py")]
    return all


def page():
    return os.path.join(os.path.dirname(os.path.realpath(__file__)), "../../../docs/http.md")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--messages", type=int, default=100_000)
    parser.add_argument("--kills", type=int, default=50)
    parser.add_argument("--restarts", type=int, default=0)
    parser.add_argument("--gateways", action="store_true")
    parser.add_argument("--python", metavar="DIR")
    parser.add_argument("programs")
    args = parser.parse_args()
    nemesis = Nemesis(args.programs)
    try:
        commands = producers(nemesis, args.gateways, args.python)
        listen = ",".join(f"127.0.0.1:{port}" for port in free_ports(3, socket.SOCK_DGRAM))
        nemesis.run("sequor", "certs", "init", nemesis.path("cluster"), "--listen", listen)
        for broker in (1, 2, 3):
            config = nemesis.path(f"cluster/broker-{broker}.toml")
            nemesis.start(f"broker {broker}", "sequor", "serve", "--set", "segment_bytes=8388608", "--config", config)
        nemesis.run("sequor", "append", input="ready\n")
        ports = free_ports(2, socket.SOCK_STREAM)
        for port in ports:
            nemesis.start(f"gateway {port}", "sequor", "gateway", "--listen", f"127.0.0.1:{port}")
        urls = {name: f"http://127.0.0.1:{ports[0]}/v1/log/{name}" for name in commands}
        for _ in range(100):
            try:
                http("HEAD", f"http://127.0.0.1:{ports[0]}/v1/log")
                break
            except OSError:
                time.sleep(0.1)
        # Paces the producers so that they keep writing until the last kill.
        pause = str(int(args.kills * 3000 * GROUP / args.messages))
        started = time.time()
        parts = [args.messages * part // (args.restarts + 1) for part in range(args.restarts + 2)]
        errors = {name: 0 for name in commands}

        def run(name):
            for first, end in zip(parts, parts[1:]):
                command = [*commands[name], urls[name], str(first), str(end), pause, str(int(args.restarts > 0))]
                with open(nemesis.path(f"{name}.log"), "a") as log:
                    ended = subprocess.run(command, env=nemesis.environment, stdout=subprocess.PIPE, stderr=log,
                                           text=True)
                errors[name] += int(ended.stdout.strip() or 1)

        running = {name: threading.Thread(target=run, args=[name], daemon=True) for name in commands}
        for thread in running.values():
            thread.start()
        kills = 0
        while any(thread.is_alive() for thread in running.values()):
            time.sleep(random.uniform(0.5, 2))
            leader = nemesis.leader()
            if leader and kills < args.kills:
                nemesis.kill(f"broker {leader}")
                kills += 1
                if args.gateways and kills % 3 == 0:
                    nemesis.kill(f"gateway {ports[0]}")
        took, good = time.time() - started, True
        for name in running:
            stored = read(urls[name])
            lost, duplicated = args.messages - len(set(stored)), len(stored) - len(set(stored))
            in_order = stored == sorted(stored)
            print(f"{name}: {args.messages} messages, {lost} lost, {duplicated} duplicated, "
                  f"{errors[name]} errors reported" + ("" if in_order else ", not in order"))
            if (lost, duplicated, errors[name], in_order) != (0, 0, 0, True):
                good = False
                print(open(nemesis.path(f"{name}.log")).read()[-2000:])
        print(f"{took:.0f} s; killed: " + ", ".join(f"{count} x {kind}" for kind, count in nemesis.killed.items()))
        return 0 if good and kills >= args.kills else 1
    finally:
        for process, _ in nemesis.processes.values():
            process.kill()
        shutil.rmtree(nemesis.scratch, ignore_errors=True)


if __name__ == "__main__":
    sys.exit(main())
