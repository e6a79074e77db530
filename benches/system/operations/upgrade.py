#!/usr/bin/env python3
"""Upgrades a cluster from one build to another, rolls back, upgrades again and finalizes, under load from both.

    benches/system/operations/upgrade.py [--only SCENARIO] OLD [NEW]

OLD and NEW are `sequor` programs. Without NEW, OLD must have the injected bugs (tools/scripts/with-bugs.sh), which turn
it into an old version without one admission check, and a new version with one more feature level. That also runs the
scenario in which the new version gets entries that it would not admit.

Requires iproute2, 2 GiB of memory, and root or user namespaces.
Exit code: 0 if the test passed, 1 if it failed, and 77 if it was skipped because it may not mount.
"""
import subprocess, sys
from pathlib import Path

from harness import Process, argument_parser, require, wait_for
from machines import (BROKERS, add_build, brokers, install, journal, require_error, require_output, run_scenarios,
                      shell, try_shell, wait_until_healthy)

BUILDS = "old", "new"
# Each script runs once with each build as $0, until the file `stop` exists. None of them retries. Both builds share the
# id sequence, the lock and the tasks.
CLIENTS = {
    "producer": """until [ -e stop ]; do seq $((n + 1)) $((n += 20)); sleep 0.02; done \
        | tee $0.sent | $0 append --producer $0 --topic $0""",
    "coordination": """until [ -e stop ]; do
        $0 ids allocate orders --start 1 >> ids
        $0 lock database -- sh -c 'echo $SEQUOR_FENCING_TOKEN >> tokens'
        $0 once task/$((++n)) -- sh -c "echo $n >> tasks"
        echo $n >> $0.rounds
    done""",
}


def read_numbers(name):
    return [int(line) for line in Path(name).read_text().split()] if Path(name).exists() else []


class Load:
    """Clients of both builds. Each build tails the topic that the other one writes."""

    def __init__(self):
        shell("old topic create old; new topic create new; old topic create atomic")
        self.writers = [self._start(name, script, build) for name, script in CLIENTS.items() for build in BUILDS]
        self.readers = [self._start("tail", f"exec $0 tail --follow --from 0 --topic {topic} > {topic}.received", build)
                        for build, topic in zip(BUILDS, reversed(BUILDS))]

    @staticmethod
    def _start(name, script, build):
        return Process(["bash", "-eo", "pipefail", "-c", script, build], f"{build} {name}.log")

    def _progress(self):
        for client in self.writers + self.readers:
            client.require_running()
        return [len(read_numbers(f"{build}.{kind}")) for build in BUILDS for kind in ("received", "rounds")]

    def require_progress(self):
        before = self._progress()
        wait_for("all clients to progress", lambda: all(now > then for now, then in zip(self._progress(), before)))

    def finish(self):
        self.require_progress()
        Path("stop").touch()
        for client in self.writers:
            client.require_success()
        for topic in BUILDS:
            self._require_each_record_once(topic)

        ids = read_numbers("ids")
        tokens = read_numbers("tokens")
        tasks = read_numbers("tasks")
        require(sorted(ids) == list(range(1, len(ids) + 1)), f"an id was skipped or allocated twice: {ids}")
        require(tokens == sorted(set(tokens)), f"a fencing token did not increase: {tokens}")
        require(tasks == max(read_numbers(f"{build}.rounds") for build in BUILDS), f"a task did not run once: {tasks}")
        records = sum(len(read_numbers(f"{topic}.sent")) for topic in BUILDS)
        print(f"  {records} records, {len(ids)} ids, {len(tokens)} fencing tokens and {len(tasks)} tasks, each once")

    @staticmethod
    def _require_each_record_once(topic):
        sent = read_numbers(f"{topic}.sent")
        wait_for("the tail to catch up", lambda: len(read_numbers(f"{topic}.received")) >= len(sent))
        shell(f"cmp {topic}.sent {topic}.received; new tail --topic {topic} --from 0 | cmp {topic}.sent")


def check_transaction():
    """Requires that a staged transaction of the new client is committed, and that the old client reads it."""
    # The input does not fit into one request.
    shell("seq -f %01000g 1500 > atomic.input; touch atomic.sent")
    shell("new append --atomic --topic atomic atomic.input; cat atomic.input >> atomic.sent")
    print("  a transaction is committed")
    shell("old tail --topic atomic --from 0 | cmp atomic.sent")


def restart_with(n, build):
    """Returns when the broker is ready again."""
    install(n, build)
    shell(f"ssh root@db{n} systemctl restart sequor@{n}")


def roll_out(build, load):
    """Restarts the leader first in a rollback, and last otherwise, so that each build leads the other."""
    rows = brokers()
    for n in sorted(rows, key=lambda n: rows[n]["role"] == "leader", reverse=build == "old"):
        restart_with(n, build)
        load.require_progress()
    wait_until_healthy()
    print(f"  all brokers run the {build} build")
    wait_for("the new `sequor check` to print OK", lambda: try_shell("new check").returncode == 0, 0.2)
    check_transaction()


def rolling_upgrade():
    load = Load()
    load.require_progress()
    roll_out("new", load)
    levels = brokers()[1]["feature_levels"]
    shell("new backup - | old backup verify -")
    roll_out("old", load)
    has_new_level = levels["supported"] > levels["active"]
    if has_new_level:
        restart_with(1, "new")
        require_error("new upgrade finalize", "Upgrade it first")
        shell("new member transfer 1")
        check_transaction()
    roll_out("new", load)
    print(" ", shell("new upgrade finalize"))
    check_transaction()
    if has_new_level:
        require_old_build_refuses(levels["supported"])
    load.finish()
    wait_until_healthy()


def require_old_build_refuses(level):
    wait_for("broker 1 to apply the level", lambda: brokers()[1]["feature_levels"]["active"] == level)
    shell("new backup finalized; ssh root@db1 systemctl stop sequor@1")
    checksums = "ssh root@db1 'cksum /var/lib/sequor/broker-1/*'"
    before = shell(checksums)
    install(1, "old")
    require_error("ssh root@db1 systemctl start sequor@1", "not running")
    require("use sequor" in journal(1).splitlines()[-1], "the old build does not name the version that it needs")
    require_output(checksums, before)
    restart_with(1, "new")
    require_error("old restore finalized refused", "use sequor")
    require(not Path("refused").exists(), "the refused restore has left a directory")

    shell("new member add prod db4:7400; scp -r broker.env prod/member-4/* root@db4:/etc/sequor")
    require_error("ssh root@db4 systemctl start sequor@4", "not running")
    require("use sequor" in journal(4).splitlines()[-1], "a joining old build does not name the version that it needs")
    restart_with(4, "new")
    shell("new member remove 4")


def delete_topic_in_use(name):
    return f"""echo record | sequor append --topic {name}
        sequor consumer run {name} --topic {name} --until-end --mode at-most-once -- sed d
        sequor topic delete {name} --yes"""


def entries_that_only_the_old_build_admits():
    shell("sequor member transfer 1; echo kept | sequor append --topic kept")
    shell(delete_topic_in_use("first"))
    restart_with(2, "new")
    print("  a broker starts after a clean shutdown and an upgrade")
    shell("ssh root@db3 systemctl kill sequor@3")
    restart_with(3, "new")
    print("  a broker replays the entry after a crash and an upgrade")

    shell("sequor member transfer 1")
    shell(delete_topic_in_use("second"))
    applied = brokers()[1]["applied"]
    wait_for("the followers", lambda: all((row.get("applied") or 0) >= applied for row in brokers().values()))
    print("  two new followers apply the entry of an old leader")

    for n in BROKERS:
        restart_with(n, "new")
    wait_until_healthy()
    require_error(delete_topic_in_use("third"), "Delete the group first")
    print("  all brokers start with the entries behind checkpoints, and reject another such request")

    shell("new backup upgraded; new restore upgraded restored --brokers 1 --listen 127.0.0.1:7500")
    subprocess.Popen(["new", "serve", "--config", "restored/broker-1.toml"], stderr=subprocess.DEVNULL)
    require_output("new --context restored/context.toml tail --topic kept", "kept")
    print("  a new backup is restored")

    install(4, "new")
    shell("""new member add prod db4:7400
        scp -r broker.env prod/member-4/* root@db4:/etc/sequor
        ssh root@db4 systemctl start sequor@4
        new member promote 4
        new member transfer 4""")
    require_output("new tail --topic kept", "kept")
    print("  a new member joins, and becomes the leader")


def main():
    scenarios = {function.__name__: function for function in (rolling_upgrade, entries_that_only_the_old_build_admits)}
    parser = argument_parser(__doc__)
    parser.add_argument("old", metavar="OLD", type=lambda path: Path(path).resolve())
    parser.add_argument("new", metavar="NEW", type=lambda path: Path(path).resolve(), nargs="?")
    parser.add_argument("--only", choices=scenarios, metavar="SCENARIO", help="one of %(choices)s")
    arguments = parser.parse_args()

    def add_builds():
        add_build("old", arguments.old, None if arguments.new else "TopicInUseAdmitted")
        add_build("new", arguments.new or arguments.old, None if arguments.new else "NextFeatureLevel")
        Path("/run/bin/sequor").symlink_to("old")

    return run_scenarios(scenarios, arguments.only or arguments.new and rolling_upgrade.__name__, add_builds)


if __name__ == "__main__":
    sys.exit(main())
