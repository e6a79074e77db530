#!/usr/bin/env python3
"""Patroni on sequor: alternately kills the PostgreSQL leader and the leader broker, ten times each.

    benches/system/compat/etcd-programs/patroni/kills.py PROGRAMS        the directory with `sequor` (feature `gateway`)

Fails if both PostgreSQL servers are ever writable at once, or if no leader is elected.
"""
import collections, os, statistics, sys, threading, time

from harness import require, scratch_directory, spawn, wait_for
from harness.drivers import ETCD_PROGRAMS
from harness.etcd import Sequor

KILLS = 10
FAILOVER_MAX_S = 90
if len(sys.argv) != 2:
    raise SystemExit(__doc__)

if sys.prefix != (venv := os.path.abspath(ETCD_PROGRAMS.home / "patroni/venv")):
    print(ETCD_PROGRAMS.install("patroni"), flush=True)
    os.execv(f"{venv}/bin/python", [f"{venv}/bin/python", *sys.argv])

from nodes import SETTINGS, replicates, settled, two_nodes


def sample(one, two):
    """Counts the writable servers. Queries the first one twice, so that a fast switchover does not count as two."""
    while not done.wait(0.05):
        first, second = bool(one.writable()), bool(two.writable())
        samples[2 if first and second and one.writable() else int(first or second)] += 1


def roles(note):
    leader, replica = wait_for("a leader with a replica", lambda: settled(nodes), timeout_s=FAILOVER_MAX_S)
    require(replicates(leader, replica, note), "a row has not reached the replica")
    require(not samples[2], "both were writable at once")
    return leader, replica


samples, done, failovers, disturbed = collections.Counter(), threading.Event(), [], 0
with scratch_directory("patroni-kills") as directory, Sequor(directory, sys.argv[1]) as servers:
    with open(directory / "patroni.log", "a") as log, two_nodes(",".join(servers.endpoints), log) as nodes:
        sampler = spawn(sample, *nodes)
        leader, replica = roles("start")
        for number in range(1, KILLS + 1):
            started = time.monotonic()
            leader.kill()
            wait_for("a new leader", replica.writable, 0.1, FAILOVER_MAX_S)
            failovers.append(time.monotonic() - started)
            leader.start(log)
            leader, replica = before = roles(f"failover {number}")

            without = samples[0]
            servers.interrupt(servers.leader())
            # A PostgreSQL leader that cannot renew its lease steps down within this time.
            time.sleep(SETTINGS["retry_timeout"] + SETTINGS["loop_wait"])
            leader, replica = roles(f"broker {number}")
            disturbed += samples[0] > without or (leader, replica) != before
            print(f"{number}: a new leader after {failovers[-1]:.1f} s", flush=True)
        done.set()
        sampler.join()
        require(not samples[2], "both were writable at once")

print(f"PostgreSQL's leader killed {KILLS} times, ttl {SETTINGS['ttl']} s: a new one after", end=" ")
print(f"{min(failovers):.1f} to {max(failovers):.1f} s, median {statistics.median(failovers):.1f} s")
print(f"the leader broker killed {KILLS} times: PostgreSQL's leader was disturbed {disturbed} times")
print(f"{samples.total()} samples: none writable in {samples[0]}, one in {samples[1]}, both in {samples[2]}")
