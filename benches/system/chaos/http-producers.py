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
import json, os, random, re, sys, time, urllib.request

from harness import REPOSITORY, Cluster, argument_parser, code_block, is_listening, scratch_directory, spawn, wait_for

PAGE = REPOSITORY / "docs/http.md"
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


def read(url):
    """Returns all messages of a topic."""
    messages, offset = [], "-1"
    while True:
        with urllib.request.urlopen(f"{url}?offset={offset}", timeout=60) as response:
            messages += json.load(response)
        offset = response.headers["stream-next-offset"]
        if response.headers["stream-up-to-date"]:
            return messages


def producers(cluster, with_transport, python):
    """Builds the producers, and returns the command of each."""
    def write(file, program):
        return cluster.append(file, [program.replace("GROUP", str(GROUP))])

    transport = re.search(r"const fetch = .*?\n}\n", code_block(PAGE, "typescript"), re.S)[0] if with_transport else ""
    write("produce.mjs", TYPESCRIPT.replace("TRANSPORT", transport).replace("FETCH", "fetch," if transport else ""))
    cluster.run(["npm", "install", "--silent", re.search(r"npm install (\S+?)`", PAGE.read_text())[1]])

    retrying = re.search(r"(type (\w+) struct\{\}.*?\n}\n\n)func main", code_block(PAGE, "go"), re.S)
    program = GO.replace("TRANSPORT", retrying[1] if with_transport else "")
    program = program.replace("IMPORTS", '"bytes"\n"io"\n"net/http"\n' if with_transport else "")
    client = f"streams.WithHTTPClient(&http.Client{{Transport: {retrying[2]}{{}}}})" if with_transport else ""
    write("main.go", program.replace("CLIENT", client))
    cluster.run(["go", "mod", "init", "produce"])
    cluster.run(["go", "get", re.search(r"go get (\S+?)`", PAGE.read_text())[1]])
    cluster.run(["go", "build", "-o", "produce", "."], timeout=None)

    commands = {"typescript": ["node", "produce.mjs"], "go": ["./produce"]}
    if python and not with_transport:
        cluster.environment["PYTHONPATH"] = os.path.realpath(python)
        commands["python"] = [sys.executable, write("produce.py", PYTHON)]
    return commands


def main():
    parser = argument_parser(__doc__)
    parser.add_argument("--messages", type=int, default=100_000)
    parser.add_argument("--kills", type=int, default=50)
    parser.add_argument("--restarts", type=int, default=0)
    parser.add_argument("--gateways", action="store_true")
    parser.add_argument("--python", metavar="DIR")
    parser.add_argument("programs")
    args = parser.parse_args()
    with scratch_directory("chaos-http") as scratch, Cluster(scratch, args.programs, segment_bytes=8 << 20) as cluster:
        commands = producers(cluster, args.gateways, args.python)
        address = cluster.start_gateway().http
        cluster.start_gateway("other-gateway")
        urls = {name: f"http://{address}/v1/log/{name}" for name in commands}
        # Paces the producers so that they keep writing until the last kill.
        pause = str(int(args.kills * 3000 * GROUP / args.messages))
        started = time.time()
        parts = [args.messages * part // (args.restarts + 1) for part in range(args.restarts + 2)]
        errors = {name: 0 for name in commands}

        def run(name):
            for first, end in zip(parts, parts[1:]):
                command = [*commands[name], urls[name], str(first), str(end), pause, str(int(args.restarts > 0))]
                cluster.start(name, command).wait()
                errors[name] += int("".join(cluster.lines(f"{name}.out")) or 1)

        running = {name: spawn(run, name) for name in commands}
        kills = 0
        while any(thread.is_alive() for thread in running.values()):
            time.sleep(random.uniform(0.5, 2))
            if kills < args.kills:
                cluster.restart(cluster.leader())
                kills += 1
                if args.gateways and kills % 3 == 0:
                    cluster.restart("gateway")
        wait_for("the gateway", lambda: is_listening(address))
        took, good = time.time() - started, True
        for name in running:
            stored = read(urls[name])
            lost, duplicated = args.messages - len(set(stored)), len(stored) - len(set(stored))
            in_order = stored == sorted(stored)
            print(f"{name}: {args.messages} messages, {lost} lost, {duplicated} duplicated, "
                  f"{errors[name]} errors reported" + ("" if in_order else ", not in order"))
            if (lost, duplicated, errors[name], in_order) != (0, 0, 0, True):
                good = False
                print(cluster.running[name].log.read_text()[-2000:])
        print(f"{took:.0f} s; killed: {kills} x broker, {kills // 3 if args.gateways else 0} x gateway")
        if not good or kills < args.kills:
            sys.exit(1)


if __name__ == "__main__":
    main()
