#!/usr/bin/env python3
"""Patroni on sequor: alternately kills the PostgreSQL leader and the leader broker, ten times each.

    benches/system/compat/etcd-programs/patroni/kills.py PROGRAMS        the directory with `sequor` (feature `gateway`)

Fails if both PostgreSQL servers are ever writable at once, or if no leader is elected.
"""
import collections, os, shutil, statistics, sys, tempfile, threading, time

KILLS = 10
if len(sys.argv) != 2:
    raise SystemExit(__doc__)
sys.dont_write_bytecode = True
sys.path.append(os.path.join(os.path.dirname(os.path.realpath(__file__)), ".."))
import run

if sys.prefix != (venv := os.path.abspath(f"{run.HOME}/programs/patroni/venv")):
    print(run.install("patroni"), flush=True)
    os.execv(f"{venv}/bin/python", [f"{venv}/bin/python", *sys.argv])

from nodes import SETTINGS, replicates, settled, two_nodes


def sample(one, two):
    """Counts the writable servers. Queries the first one twice, so that a fast switchover does not count as two."""
    while not done.wait(0.05):
        first, second = bool(one.writable()), bool(two.writable())
        samples[2 if first and second and one.writable() else int(first or second)] += 1


def roles(note):
    leader, replica = run.wait_for("a leader with a replica", lambda: settled(nodes))
    if not replicates(leader, replica, note):
        raise SystemExit("a row has not reached the replica")
    if samples[2]:
        raise SystemExit("both were writable at once")
    return leader, replica


directory = tempfile.mkdtemp(prefix="patroni-kills-")
print(f"the logs are in {directory}, and are kept on failure", flush=True)
samples, done, failovers, disturbed = collections.Counter(), threading.Event(), [], 0
with run.Sequor(directory, os.path.realpath(sys.argv[1])) as servers, open(f"{directory}/patroni.log", "a") as log:
    servers.start(*servers.commands)
    servers.wait()
    with two_nodes(",".join(servers.endpoints), log) as nodes:
        sampler = threading.Thread(target=sample, args=nodes, daemon=True)
        sampler.start()
        leader, replica = roles("start")
        for number in range(1, KILLS + 1):
            started = time.monotonic()
            leader.kill()
            run.wait_for("a new leader", replica.writable)
            failovers.append(time.monotonic() - started)
            leader.start(log)
            leader, replica = before = roles(f"failover {number}")

            without = samples[0]
            servers.restart(run.wait_for("a leader broker", servers.leader))
            # A PostgreSQL leader that cannot renew its lease steps down within this time.
            time.sleep(SETTINGS["retry_timeout"] + SETTINGS["loop_wait"])
            leader, replica = roles(f"broker {number}")
            disturbed += samples[0] > without or (leader, replica) != before
            print(f"{number}: a new leader after {failovers[-1]:.1f} s", flush=True)
        done.set()
        sampler.join()

print(f"PostgreSQL's leader killed {KILLS} times, ttl {SETTINGS['ttl']} s: a new one after", end=" ")
print(f"{min(failovers):.1f} to {max(failovers):.1f} s, median {statistics.median(failovers):.1f} s")
print(f"the leader broker killed {KILLS} times: PostgreSQL's leader was disturbed {disturbed} times")
print(f"{samples.total()} samples: none writable in {samples[0]}, one in {samples[1]}, both in {samples[2]}")
if samples[2]:
    raise SystemExit("both were writable at once")
shutil.rmtree(directory)
