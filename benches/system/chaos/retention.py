#!/usr/bin/env python3
"""Chaos test of retention: a topic that is kept for ever outlives many windows of the log, and the disks stay small.

    benches/system/chaos/retention.py [--gigabytes 5] PROGRAMS          the directory with `sequor`

Three brokers keep 200 MB of log and one second of key history. In each round, one producer appends 100 MB to the topic
`noise`, and another appends its share of 10 MB to the topic `audit`. The leader is killed with SIGKILL in every fifth
round, while both write. In the end, `audit` must have each record once and in order, and no data directory may ever
have exceeded 600 MB.
"""
import argparse, json, os, socket, subprocess, sys, tempfile, threading, time
from pathlib import Path

KEEP_BYTES, DISK_BYTES_MAX = 200_000_000, 600_000_000
ROUND_BYTES, AUDIT_BYTES, RECORD_BYTES = 100_000_000, 10_000_000, 1000
ROUNDS_PER_KILL = 5


def free_address():
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        probe.bind(("127.0.0.1", 0))
        return "%s:%d" % probe.getsockname()


def directory_bytes(path):
    total = 0
    for file in path.iterdir():
        try:
            total += file.stat().st_size
        except FileNotFoundError:  # The broker has just deleted it.
            pass
    return total


class Cluster:
    def __init__(self, programs, directory):
        self.program, self.directory = Path(programs, "sequor").resolve(), directory
        self.env = os.environ | {
            "SEQUOR_CONTEXT": str(directory / "context.toml"),
            "SEQUOR_KEEP_BYTES": str(KEEP_BYTES),
            "SEQUOR_REQUEST_TIMEOUT": "2min",
        }
        self.run("certs", "init", directory, "--listen", ",".join(free_address() for _ in range(3)))
        self.brokers, self.peak_bytes = {}, 0
        for broker in (1, 2, 3):
            self.start(broker)

    def spawn(self, *args, **options):
        return subprocess.Popen([self.program, *args], env=self.env, **options)

    def start_append(self, topic, producer, batch, file):
        flags = ["--topic", topic, "--producer", producer, "--batch", batch]
        return self.spawn("append", *flags, file, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE)

    def run(self, *args):
        done = subprocess.run([self.program, *args], env=self.env, capture_output=True, text=True)
        if done.returncode:
            sys.exit(f"sequor {args[0]} failed: {done.stderr}")
        return done.stdout

    def start(self, broker):
        with open(self.directory / f"broker-{broker}.log", "a") as log:
            config = self.directory / f"broker-{broker}.toml"
            self.brokers[broker] = self.spawn("serve", "--config", config, stdout=log, stderr=log)

    def restart_leader(self):
        rows = json.loads(self.run("status", "-o", "json"))["brokers"]
        leader = next(row["id"] for row in rows if row.get("role") == "leader")
        self.brokers[leader].kill()
        self.brokers[leader].wait()
        self.start(leader)

    def watch_disks(self):
        while self.brokers:
            sizes = [directory_bytes(self.directory / f"broker-{broker}") for broker in (1, 2, 3)]
            self.peak_bytes = max(self.peak_bytes, *sizes)
            time.sleep(0.05)

    def stop(self):
        brokers, self.brokers = self.brokers, {}
        for broker in brokers.values():
            broker.kill()
            broker.wait()


def run_rounds(cluster, scratch, rounds):
    """Returns the lines that were written to `audit`."""
    noise, audit, lines = scratch / "noise", scratch / "audit", []
    noise.write_text(("x" * (RECORD_BYTES - 1) + "\n") * (ROUND_BYTES // RECORD_BYTES))
    for number in range(rounds):
        count = AUDIT_BYTES // RECORD_BYTES * (number + 1) // rounds
        lines += [f"{index:0{RECORD_BYTES - 1}}\n" for index in range(len(lines), count)]
        audit.write_text("".join(lines))
        commands = [("noise", f"noise/{number}", "500", noise), ("audit", "audit", "3", audit)]
        writers = [cluster.start_append(*command) for command in commands]
        if number % ROUNDS_PER_KILL == ROUNDS_PER_KILL - 1:
            cluster.restart_leader()
        for writer in writers:
            error = writer.communicate()[1]
            if writer.returncode:
                sys.exit(f"an append failed in round {number}: {error.decode()}")
        print(f"round {number + 1} of {rounds}: at most {cluster.peak_bytes // 10**6} MB on a disk", flush=True)
    return lines


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--gigabytes", type=float, default=5)
    parser.add_argument("programs")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        cluster = Cluster(args.programs, Path(scratch, "cluster"))
        watcher = threading.Thread(target=cluster.watch_disks)
        watcher.start()
        try:
            cluster.run("topic", "create", "audit", "--retention", "forever")
            cluster.run("kv", "retain", "1s")
            lines = run_rounds(cluster, Path(scratch), round(args.gigabytes * 1e9 / ROUND_BYTES))
            is_intact = cluster.run("tail", "--topic", "audit", "--from", "start") == "".join(lines)
            exited = [broker for broker, process in cluster.brokers.items() if process.poll() is not None]
        finally:
            cluster.stop()
            watcher.join()
    if not is_intact or exited or cluster.peak_bytes > DISK_BYTES_MAX:
        sys.exit(f"FAILED: audit intact: {is_intact}; exited brokers: {exited}; largest disk: {cluster.peak_bytes} B")
    print(f"audit has each of its {len(lines)} records once")


if __name__ == "__main__":
    main()
