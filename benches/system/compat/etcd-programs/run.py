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
import concurrent.futures, os, signal, subprocess, sys, threading, time

from harness import argument_parser, scratch_directory
from harness.drivers import ETCD_PROGRAMS
from harness.etcd import Etcd, Sequor

ROUNDS = ["normal", "leader", "compacted", "gateway"]
TIMEOUT_S = 90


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
        "leader": lambda: servers.interrupt(servers.leader()),
        "compacted": servers.compact,
        "gateway": lambda: (time.sleep(rest_s), servers.interrupt(*servers.frontends)),
    }
    with servers, concurrent.futures.ThreadPoolExecutor(len(names)) as pool:
        environment = {"ETCD_ENDPOINTS": ",".join(servers.endpoints)}
        rounds = []
        programs = [ETCD_PROGRAMS.start(name, [], environment, servers.directory / f"{name}.log",
                                        start_new_session=True) for name in names]
        try:
            for name in ROUNDS:
                print(f"{type(servers).__name__.lower()}: {name}", file=sys.stderr)
                faults.get(name, servers.wait)()
                rounds.append(list(pool.map(one_round, programs, [name] * len(names))))
        finally:
            list(pool.map(terminate, programs))
    return dict(zip(names, zip(*rounds)))


def main():
    options = argument_parser(__doc__)
    options.add_argument("--beside-etcd", action="store_true")
    options.add_argument("--rest", type=int, default=35, help="seconds before the last fault, so leases need renewal")
    options.add_argument("programs")
    options.add_argument("names", nargs="*")
    options = options.parse_args()
    names = options.names or ETCD_PROGRAMS.names
    versions = {name: ETCD_PROGRAMS.install(name) for name in names}
    with scratch_directory("etcd-programs") as directory:
        ours = run_rounds(Sequor(directory / "sequor", options.programs), names, options.rest)
        theirs = run_rounds(Etcd(directory / "etcd"), names, options.rest) if options.beside_etcd else {}
        print("| program | " + " | ".join(ROUNDS) + " |\n" + "|---" * (1 + len(ROUNDS)) + "|")
        failed = False
        for name in names:
            both = list(zip(ours[name], theirs.get(name, [None] * len(ROUNDS))))
            cells = (our if their in (None, our) else f"{our}. On etcd: {their}" for our, their in both)
            print(f"| {versions[name]} | " + " | ".join(cells) + " |")
            failed |= any(not our.startswith("ok") and our != their for our, their in both)
        if failed:
            sys.exit("some programs failed")


if __name__ == "__main__":
    main()
