#!/usr/bin/env python3
"""Runs real etcd client programs against sequor and etcd under the same faults, and prints the result of each.

    benches/system/compat/etcd-programs/run.py PROGRAMS [NAME...]        PROGRAMS has `sequor` (feature `gateway`)
    benches/system/compat/etcd-programs/run.py --beside-etcd PROGRAMS    also builds and runs etcd 3.7

Each subdirectory is one program, with two scripts. Both run in a persistent per-program directory, and find their
sources in $SOURCE.

- `install.sh` installs the program there, and prints its name and version.
- `start.*` connects to $ETCD_ENDPOINTS, and creates its long-lived watches, leases and locks. For each input line, it
  runs one round and prints one line, which starts with `ok` if all checks passed.

All programs run concurrently, each with its own keys. A fault is injected before each round except the first:

| round | sequor: three brokers, two gateways | etcd: three members |
|---|---|---|
| `normal` | | |
| `leader` | the leader is killed and restarted | the same |
| `compacted` | all history is compacted | the same |
| `gateway` | both gateways are killed and restarted | all members are |

Fails if a program is not `ok` on sequor, unless it printed the same line on etcd.
"""
import argparse, concurrent.futures, json, os, pathlib, signal, socket, subprocess, sys, tempfile, threading, time
import urllib.request

HERE = os.path.dirname(os.path.realpath(__file__))
CACHE = os.path.join(os.environ.get("XDG_CACHE_HOME", os.path.expanduser("~/.cache")), "sequor-peers")
HOME = os.environ.get("SEQUOR_PEERS", CACHE)
ROUNDS = ["normal", "leader", "compacted", "gateway"]
TIMEOUT_S = 90


def free_addresses(count, kind=socket.SOCK_STREAM):
    sockets = [socket.socket(type=kind) for _ in range(count)]
    for each in sockets:
        each.bind(("127.0.0.1", 0))
    addresses = [f"127.0.0.1:{each.getsockname()[1]}" for each in sockets]
    for each in sockets:
        each.close()
    return addresses


def wait_for(what, condition):
    deadline = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline:
        try:
            if found := condition():
                return found
        except OSError:
            pass
        time.sleep(0.1)
    raise SystemExit(f"timed out waiting for {what}")


def post(endpoint, path, **request):
    with urllib.request.urlopen(f"http://{endpoint}/v3/{path}", json.dumps(request).encode(), 10) as response:
        return json.load(response)


class Servers:
    """Named server processes. `frontends` names the processes that listen for clients on `endpoints`."""

    def __init__(self, directory):
        self.directory, self.commands, self.running = directory, {}, {}

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.kill(*self.running)

    def start(self, *names):
        for name in names:
            with open(f"{self.directory}/{name}.log", "ab") as log:
                self.running[name] = subprocess.Popen(self.commands[name], stdout=log, stderr=log)

    def kill(self, *names):
        for process in [self.running.pop(name) for name in names]:
            process.kill()
            process.wait()

    def restart(self, *names):
        self.kill(*names)
        time.sleep(1)
        self.start(*names)
        self.wait()

    def wait(self):
        for endpoint in self.endpoints:
            wait_for(endpoint, lambda: post(endpoint, "kv/range", key="YQ=="))

    def compact(self):
        # Two writes, so that idle watches fall behind the compaction.
        revision = [post(self.endpoints[0], "kv/put", key="YQ==") for _ in range(2)][-1]["header"]["revision"]
        post(self.endpoints[0], "kv/compaction", revision=revision)


class Sequor(Servers):
    def __init__(self, directory, programs):
        super().__init__(directory)
        self.sequor = [f"{programs}/sequor", "--context", f"{directory}/cluster/context.toml"]
        listen = ",".join(free_addresses(3, socket.SOCK_DGRAM))
        init = [self.sequor[0], "certs", "init", f"{directory}/cluster", "--listen", listen]
        subprocess.run(init, check=True, capture_output=True)
        self.endpoints, self.frontends = free_addresses(2), ["gateway-1", "gateway-2"]
        for number in 1, 2, 3:
            config = f"{directory}/cluster/broker-{number}.toml"
            self.commands[f"broker-{number}"] = [self.sequor[0], "serve", "--config", config]
        for frontend, endpoint in zip(self.frontends, self.endpoints):
            self.commands[frontend] = [*self.sequor, "gateway", "--listen", endpoint]

    def leader(self):
        status = json.loads(subprocess.run([*self.sequor, "status", "-o", "json"], capture_output=True).stdout or "{}")
        leaders = (f"broker-{each['id']}" for each in status.get("brokers", []) if each.get("role") == "leader")
        return next(leaders, None)


class Etcd(Servers):
    def __init__(self, directory):
        super().__init__(directory)
        subprocess.run([f"{HERE}/../../../peers/etcd-latest.sh", "install"], check=True)
        addresses, self.frontends = free_addresses(6), ["member-1", "member-2", "member-3"]
        self.endpoints, peers = addresses[:3], [f"http://{address}" for address in addresses[3:]]
        for name, endpoint, peer in zip(self.frontends, self.endpoints, peers):
            self.commands[name] = [
                f"{HOME}/etcd", "--name", name, "--data-dir", f"{directory}/{name}", "--listen-peer-urls", peer,
                "--listen-client-urls", f"http://{endpoint}", "--advertise-client-urls", f"http://{endpoint}",
                "--initial-advertise-peer-urls", peer, "--initial-cluster",
                ",".join(map("=".join, zip(self.frontends, peers))),
            ]

    def leader(self):
        statuses = [post(endpoint, "maintenance/status") for endpoint in self.endpoints]
        members = zip(self.frontends, statuses)
        return next((name for name, it in members if it.get("leader") == it["header"]["member_id"]), None)


def script(name, pattern, environment={}, **kwargs):
    os.makedirs(directory := f"{HOME}/programs/{name}", exist_ok=True)
    environment = os.environ | environment | {"SOURCE": f"{HERE}/{name}"}
    path = min(pathlib.Path(HERE, name).glob(pattern), default=None) or sys.exit(f"{name} has no {pattern}")
    return subprocess.Popen([path], cwd=directory, env=environment, text=True, stdout=subprocess.PIPE, **kwargs)


def install(name):
    installing = script(name, "install.sh")
    printed = installing.communicate()[0].splitlines()
    if installing.returncode != 0:
        raise SystemExit(f"{name} could not be installed")
    return printed[-1]


def terminate(program):
    """Terminates a program and its process group."""
    for number in signal.SIGTERM, signal.SIGKILL:
        try:
            os.killpg(program.pid, number)
            program.wait(10)
        except (ProcessLookupError, subprocess.TimeoutExpired):
            pass


def one_round(program, name):
    watchdog = threading.Timer(TIMEOUT_S, terminate, [program])
    watchdog.start()
    try:
        print(name, file=program.stdin, flush=True)
        return program.stdout.readline().strip() or "exited or timed out"
    except BrokenPipeError:
        return "exited"
    finally:
        watchdog.cancel()


def run_rounds(servers, names, rest_s):
    """Returns the line that each program printed in each round."""
    faults = {
        "leader": lambda: servers.restart(wait_for("a leader", servers.leader)),
        "compacted": servers.compact,
        "gateway": lambda: (time.sleep(rest_s), servers.restart(*servers.frontends)),
    }
    with servers, concurrent.futures.ThreadPoolExecutor(len(names)) as pool:
        servers.start(*servers.commands)
        servers.wait()
        environment, rounds = {"ETCD_ENDPOINTS": ",".join(servers.endpoints)}, []
        logs = [open(f"{servers.directory}/{name}.log", "w") for name in names]
        programs = [
            script(name, "start.*", environment, stdin=subprocess.PIPE, stderr=log, start_new_session=True)
            for name, log in zip(names, logs)
        ]
        try:
            for name in ROUNDS:
                print(f"{type(servers).__name__.lower()}: {name}", file=sys.stderr)
                faults.get(name, servers.wait)()
                rounds.append(list(pool.map(one_round, programs, [name] * len(names))))
        finally:
            list(pool.map(terminate, programs))
    return dict(zip(names, zip(*rounds)))


def main():
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("--beside-etcd", action="store_true")
    options.add_argument("--rest", type=int, default=35, help="seconds before the last fault, so leases need renewal")
    options.add_argument("programs")
    options.add_argument("names", nargs="*")
    options = options.parse_args()
    names = options.names or sorted(name for name in os.listdir(HERE) if os.path.exists(f"{HERE}/{name}/install.sh"))
    versions = {name: install(name) for name in names}
    directory = tempfile.mkdtemp(prefix="etcd-programs-")
    for system in "sequor", "etcd":
        os.mkdir(f"{directory}/{system}")
    ours = run_rounds(Sequor(f"{directory}/sequor", os.path.realpath(options.programs)), names, options.rest)
    theirs = run_rounds(Etcd(f"{directory}/etcd"), names, options.rest) if options.beside_etcd else {}
    print("| program | " + " | ".join(ROUNDS) + " |\n" + "|---" * (1 + len(ROUNDS)) + "|")
    failed = False
    for name in names:
        both = list(zip(ours[name], theirs.get(name, [None] * len(ROUNDS))))
        cells = (our if their in (None, our) else f"{our}. On etcd: {their}" for our, their in both)
        print(f"| {versions[name]} | " + " | ".join(cells) + " |")
        failed |= any(not our.startswith("ok") and our != their for our, their in both)
    if failed:
        raise SystemExit(f"some programs failed: the logs are in {directory}")
    subprocess.run(["rm", "-rf", directory], check=True)


if __name__ == "__main__":
    main()
