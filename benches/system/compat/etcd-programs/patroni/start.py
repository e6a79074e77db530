#!venv/bin/python -Bu
"""Two Patroni nodes: the leader is unchanged, a row reaches the replica, and a switchover swaps their roles."""
import os, subprocess, sys, time

from harness import poll
from nodes import SETTINGS, replicates, settled, two_nodes


def one_round(name, expected):
    if name != "normal":
        time.sleep(2 * SETTINGS["loop_wait"])  # Lets both nodes observe the fault.
    if not (roles := poll(lambda: settled(nodes), 60)):
        return "no leader with a replica", None
    leader, replica = roles
    if expected not in (None, (leader, leader.sql("select pg_postmaster_start_time()"))):
        return "the leader has stepped down", None
    if not replicates(leader, replica, name):
        return "the row has not reached the replica", None
    # A switchover requires both nodes and patronictl to write to the store, and to see each other's writes.
    switch = ["venv/bin/patronictl", "-c", leader.config, "switchover", "--force", "--candidate", replica.name]
    poll(lambda: b"Successfully" in subprocess.run(switch, stdout=subprocess.PIPE).stdout or replica.writable(), 30)
    if not poll(lambda: settled(nodes) == (replica, leader), 40):
        return "no switchover", None
    return "ok", (replica, replica.sql("select pg_postmaster_start_time()"))


with two_nodes(os.environ["ETCD_ENDPOINTS"]) as nodes:
    expected = None
    for name in sys.stdin:
        line, expected = one_round(name.strip(), expected)
        print(line)
