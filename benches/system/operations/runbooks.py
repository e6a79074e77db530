#!/usr/bin/env python3
"""Runs the `sh` blocks of docs/operations.md as they are written, and checks the result as a client.

    benches/system/operations/runbooks.py [--only SCENARIO] PROGRAMS

PROGRAMS is the directory with `sequor`. Requires iproute2, 2 GiB of memory, and root or user namespaces.
Exit code: 0 if the test passed, 1 if it failed, and 77 if it was skipped because it may not mount.
"""
import os, re, subprocess, sys, textwrap
from pathlib import Path

from harness import REPOSITORY, argument_parser, require, wait_for
from machines import (BROKERS, add_build, brokers, journal, require_error, require_output, run_scenarios,
                      shell, wait_until_healthy)

FENCING_TOKEN = "sequor lock database -- printenv SEQUOR_FENCING_TOKEN"
PAYOUT = "sequor once payout/2026-12 -- sh -c 'echo paid >> payouts'"
AFTER_RESTORE = "Switch to the new cluster", "Gapless ids and tasks after a restore", "Resume after a restore"


def read_runbooks():
    """Returns the commands under each heading that has any."""
    parts = re.split(r"^##+ (.*)\n", (REPOSITORY / "docs/operations.md").read_text(), flags=re.MULTILINE)
    blocks = (re.findall(r"```sh\n(.*?) *```", text, re.DOTALL) for text in parts[2::2])
    return {heading: "".join(map(textwrap.dedent, found)) for heading, found in zip(parts[1::2], blocks) if found}


RUNBOOKS = read_runbooks()
scenarios = {}
# These runbooks need the other services of the package, so tools/package/try-deb.sh runs them.
covered_headings = {"Fetch the latest scheduled backup", "Reconnect the gateway, the backups and the clients",
                    "Yearly certificate renewal"}


def scenario(*headings):
    """Registers a function, which gets the commands of these runbooks as its arguments."""
    def register(function):
        covered_headings.update(headings)
        scenarios[function.__name__] = lambda: function(*(RUNBOOKS[heading] for heading in headings))
    return register


def append_up_to(count):
    shell(f"seq {count} | sequor append --producer import --batch 5000")


def require_records(count):
    require_output("sequor tail --from start | cksum", shell(f"seq {count} | cksum"))


def lose_machine(n):
    shell(f"ssh root@db{n} 'systemctl kill sequor@{n} && rm -r /etc/sequor/* /var/lib/sequor'")


def require_broker_4_replaces_broker_2():
    wait_until_healthy()
    require(sorted(brokers()) == [1, 3, 4], f"the members are {sorted(brokers())}")
    shell("sequor member transfer 4")
    lose_machine(1)
    append_up_to(200)
    require_records(200)


@scenario("Membership changes", "Change a broker's address", "Add a broker", "Remove a broker")
def change_members(transfer, move, add, remove):
    append_up_to(100)
    shell(transfer)
    require(brokers()[3]["role"] == "leader", "broker 3 is not the leader")
    shell(move)
    require("db2.example.org" in shell("sequor member list"), "broker 2 has its old address")
    shell(add)
    shell(remove)
    require_broker_4_replaces_broker_2()


@scenario("Change all addresses")
def change_all_addresses(readdress):
    append_up_to(100)
    for n in BROKERS:
        shell(f"ssh root@db{n} 'ip address flush dev eth0 && ip address add 10.0.0.1{n}/24 dev eth0'")
    Path("/etc/hosts").write_text("".join(f"10.0.0.{n} db{n}\n10.0.0.1{n} db{n}.example.org\n" for n in BROKERS))
    shell(readdress)
    require_output("sequor member list | grep -c example.org", 3)
    append_up_to(200)
    require_records(200)


@scenario("Stop a broker (graceful shutdown)", "Replace a failed disk")
def replace_disk(restart, replace):
    append_up_to(100)
    shell(restart)
    lose_machine(2)
    shell(replace)
    require_broker_4_replaces_broker_2()


@scenario("Replace a machine")
def replace_machine(replace):
    append_up_to(100)
    lose_machine(2)
    shell(replace)
    require_broker_4_replaces_broker_2()


def require_recovery(old_token, switch, record_lost_work, resume):
    """The old cluster has allocated 18 invoice numbers and 1,000 user ids, and has made the payout."""
    shell(switch)
    require(int(shell(FENCING_TOKEN)) > old_token, "a fencing token was issued again")
    require_error("sequor ids allocate users", "paused")
    shell(record_lost_work)
    shell(f"count=1000000\n{resume}")
    shell("sequor recovery finish")
    require_output("sequor ids allocate invoice", 19)
    require_output("sequor ids allocate users", 1_000_002)
    require_output(f"{PAYOUT}; cat payouts", "paid")
    wait_until_healthy()


def recover_on_other_machines(runbook):
    """Runs a runbook without db2, and then repeats its last step, which must leave the new brokers' data alone."""
    hosts = "hosts=(db1 db3 db4)"
    shell(runbook.replace("hosts=(db1 db2 db3)", hosts))
    shell("sequor --context restored/context.toml status --wait 1min")
    shell(hosts + runbook[runbook.rindex("\n(\n"):])
    shell("ssh root@db4 test -d /var/lib/sequor/broker-3")


def do_known_work():
    shell("sequor ids allocate invoice --start 1; sequor ids allocate users --start 1")


def do_lost_work():
    shell(f"sequor ids allocate invoice --range 17; sequor ids allocate users --range 999; {PAYOUT}")
    return int(shell(FENCING_TOKEN))


@scenario("Disk space and retention", "Backups", "Restore", *AFTER_RESTORE)
def restore_trimmed_log(trim, backup, restore, *after_restore):
    do_known_work()
    append_up_to(1_000_002)
    shell(trim)
    shell(backup)
    old_token = do_lost_work()
    lose_machine(2)
    recover_on_other_machines(restore)
    require_recovery(old_token, *after_restore)
    require_output("sequor tail --from start", "1000001\n1000002")


@scenario("Point-in-time restore")
def restore_to_a_point(restore):
    shell("sequor backup - | ssh root@db3 'mkdir -p /var/backups/sequor && cat > /var/backups/sequor/old.backup'")
    append_up_to(4711)
    append_up_to(5000)
    shell(restore)
    subprocess.Popen(["sequor", "serve", "--config", "before/broker-1.toml"], stderr=subprocess.DEVNULL)
    require_records(5000)
    os.environ["SEQUOR_CONTEXT"] = "before/context.toml"
    require_records(4711)


@scenario("Recover from quorum loss", *AFTER_RESTORE)
def recover_from_quorum_loss(recover, *after_restore):
    shell("sequor member transfer 1")
    do_known_work()
    append_up_to(100)
    shell("ssh root@db1 systemctl stop sequor@1")
    append_up_to(150)
    old_token = do_lost_work()
    lose_machine(2)
    lose_machine(3)
    recover_on_other_machines(recover)
    require_recovery(old_token, *after_restore)
    append_up_to(200)
    require_records(200)


@scenario("No broker has an intact copy")
def repair_from_an_old_disk(repair):
    shell("echo irreplaceable | sequor append")
    append_up_to(100)
    wait_for("all brokers to have the records", lambda: all(row["end_offset"] == 101 for row in brokers().values()))
    shell("""for n in 1 2 3; do ssh root@db$n systemctl stop sequor@$n; done
        ssh root@db1 cp -r /var/lib/sequor/broker-1 /var/backups/old-disk
        for n in 1 2 3; do
            ssh root@db$n sed -i s/irreplaceable/irreplaceablE/ /var/lib/sequor/broker-$n/segment-*1
            ssh root@db$n systemctl start --no-block sequor@$n
        done""")
    wait_for("a broker to report the loss", lambda: any("no broker has an intact copy" in journal(n) for n in BROKERS))
    shell(repair)
    wait_until_healthy()
    require_output("sequor tail --from 0 -n 2", "irreplaceable\n1")


def main():
    parser = argument_parser(__doc__)
    parser.add_argument("programs", metavar="PROGRAMS", type=lambda path: Path(path).resolve())
    parser.add_argument("--only", choices=scenarios, metavar="SCENARIO", help="one of %(choices)s")
    arguments = parser.parse_args()
    if unmatched := covered_headings ^ RUNBOOKS.keys():
        return f"these headings lack either a scenario or commands: {sorted(unmatched)}"
    return run_scenarios(scenarios, arguments.only, lambda: add_build("sequor", arguments.programs / "sequor"))


if __name__ == "__main__":
    sys.exit(main())
