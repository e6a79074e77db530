#!/usr/bin/env python3
"""Runs the code blocks of docs/debezium.md, with free ports instead of the page's.

Four clients write to the outbox while the Connect worker, the gateway and the leader are killed and restarted. The
topic must then have exactly the rows of the table, in order for each key, apart from duplicates.

Requires PostgreSQL, Java 17 and Maven.
"""
import json, re

from harness import REPOSITORY, Cluster, argument_parser, expect, free_addresses, scratch_directory, wait_for
from harness.kafka.install import install_jars
from harness.kafka.programs import SMALL_JVM
from harness.postgres import start_postgres

INSERT = "INSERT INTO outbox (aggregatetype, aggregateid, payload)"
# The transactions of the clients overlap. Each client has its own key, and its events have increasing numbers.
WORKLOAD = rf"""
BEGIN;
{INSERT} SELECT 'orders', :client_id, jsonb_build_object('number', nextval('numbers')) FROM generate_series(1, 3);
\sleep 50 ms
COMMIT;
BEGIN;
{INSERT} VALUES ('orders', 'rolled back', '{{}}');
ROLLBACK;
"""


def code_blocks(replacements):
    page = (REPOSITORY / "docs/debezium.md").read_text()
    page = re.sub("|".join(replacements), lambda found: replacements[found[0]], page)
    return re.findall(r"```\w+\n(.*?)```", page, re.DOTALL)


def follow_page(cluster):
    create, worker, connector, start, read, remove = code_blocks({
        "localhost:9092": cluster.start_gateway(kafka=True).kafka,
        "localhost:8083": free_addresses(1)[0],
        "5432": str(start_postgres(cluster, "wal_level=logical")),
    })

    def sql(statements):
        return cluster.run(["psql", "-XqAt", "-v", "ON_ERROR_STOP=1"], [statements]).splitlines()

    def events():
        cluster.require_running()
        # The command fails until the topic exists.
        records = map(json.loads, cluster.run(["sh", "-c", read], check=False).splitlines())
        return [(record["headers"]["id"], record["key"], record["value"]) for record in records]

    def wait_for_new_event():
        [event_id] = sql(f"{INSERT} VALUES ('orders', gen_random_uuid(), '{{}}') RETURNING id")
        wait_for("a new event", lambda: any(event[0] == event_id for event in events()), 1)

    sql(create)
    cluster.append("worker.properties", [worker])
    cluster.append("outbox.properties", [connector])
    cluster.start("worker", ["sh", "-c", f"exec {start}"])
    wait_for("the existing row", events, 1)

    sql("CREATE SEQUENCE numbers")
    cluster.start("clients", ["pgbench", "-n", "-c", 4, "-T", 3600, "-f", cluster.append("workload.sql", [WORKLOAD])])
    # Without a stored position, the worker would take another snapshot instead of resuming.
    wait_for("a stored position", lambda: b"lsn_commit" in (cluster.directory / "connect.offsets").read_bytes())
    for victim in "worker", "gateway", "leader", "worker":
        cluster.restart(cluster.leader() if victim == "leader" else victim)
        wait_for_new_event()
    cluster.kill("clients")
    wait_for("the last commit", lambda: not sql("SELECT 1 FROM pg_stat_activity WHERE application_name = 'pgbench'"))
    wait_for_new_event()

    rows = sql("SELECT id, aggregateid, payload FROM outbox ORDER BY aggregateid, payload->'number'")
    table = [tuple(row.split("|")) for row in rows]
    topic = events()
    expect("rows without an event", set(table) - set(topic), set())
    expect("events without a row", set(topic) - set(table), set())
    expect("the order of each key", sorted(dict.fromkeys(topic), key=lambda event: event[1]), table)
    cluster.require_no_gateway_errors()

    cluster.kill("worker")
    wait_for("an inactive slot", lambda: sql("SELECT active FROM pg_replication_slots") == ["f"])
    sql(remove)
    expect("the replication slots", sql("TABLE pg_replication_slots"), [])
    print(f"ok: the topic has all {len(table)} rows, and {len(topic) - len(table)} duplicates")


def main():
    parser = argument_parser(__doc__)
    parser.add_argument("programs", help="the directory of `sequor`, with the feature `gateway`")
    programs = parser.parse_args().programs
    jars = install_jars("debezium")
    with scratch_directory("debezium") as directory, Cluster(directory, programs) as cluster:
        (directory / "lib").symlink_to(jars)
        cluster.environment["JDK_JAVA_OPTIONS"] = " ".join(SMALL_JVM)
        follow_page(cluster)


if __name__ == "__main__":
    main()
