"""Tests with Drizzle, a tool whose manifest and history sequor does not read, and which takes no lock."""
import functools, json, pathlib, subprocess

from databases import PostgreSQL
from harness import expect, wait_for
from migrator import INVALID_INPUT, Migrator
from real_tools import Tool, write_directory

DRIZZLE = Tool("Drizzle", "__drizzle_migrations", "node drizzle.mjs")
JOURNAL = "meta/_journal.json"
SCRIPTS = {
    "0000_account": "CREATE TABLE account (balance bigint); INSERT INTO account VALUES (5);",
    "0001_cents": "UPDATE account SET balance = balance * 100;",
    "0002_bonus": "UPDATE account SET balance = balance + 1;",
}
RUNNERS = 2


def write_scripts(count):
    """Writes all scripts, and a journal that lists the first `count` of them."""
    entries = [{"idx": index, "version": "7", "when": 1710349200000 + index, "tag": name, "breakpoints": True}
               for index, name in enumerate(SCRIPTS)]
    journal = json.dumps({"version": "7", "dialect": "postgresql", "entries": entries[:count]})
    write_directory({f"{name}.sql": text for name, text in SCRIPTS.items()} | {JOURNAL: journal})


def apply_scripts(database, count):
    write_scripts(count)
    DRIZZLE.run(DRIZZLE.up, database)


def balance(database):
    return int(database.sql("SELECT balance FROM account"))


def ignore(*paths):
    pathlib.Path("migrations/sequor.ignore").write_text("".join(f"{path}\n" for path in paths))


def script_missing_from_the_journal():
    theirs = PostgreSQL("theirs")
    apply_scripts(theirs, 2)
    sequor = Migrator(PostgreSQL("ours"))
    sequor.require_refusal("up", JOURNAL, code=INVALID_INPUT)
    ignore(JOURNAL, "0002_bonus.sql")
    sequor.run("up")
    expect("the balance", balance(sequor.database), balance(theirs))
    return "refused; equal with sequor.ignore"


def tool_runs_after_the_adoption():
    database = PostgreSQL("ours")
    sequor = Migrator(database)
    apply_scripts(database, 1)
    ignore(JOURNAL)
    sequor.require_refusal("adopt", DRIZZLE.table, "--up-to 0000_account")
    sequor.require_refusal("up", DRIZZLE.table, "--allow-non-empty")
    sequor.run("adopt", f"--table {DRIZZLE.table} --up-to 0000_account")

    apply_scripts(database, 2)
    ignore(JOURNAL)
    sequor.require_refusal("up", "has changed since")
    sequor.run("adopt", f"--table {DRIZZLE.table} --up-to 0001_cents")
    database.sql("DROP SCHEMA drizzle CASCADE")
    sequor.run("up")
    expect("the balance", balance(database), 501)
    return "refused; equal after another adoption"


def race(cluster, wrapper, expected_balance):
    """Blocks the data migration until each runner has either reached it or queued for sequor's lock."""
    database = PostgreSQL("ours")
    apply_scripts(database, 1)
    write_scripts(2)

    def table_locks(condition):
        return int(database.sql(f"SELECT count(*) FROM pg_locks WHERE relation = 'account'::regclass AND {condition}"))

    def all_runners_wait():
        for runner in runners:
            runner.require_running()
        queued = cluster.sequor("lock", "schema", "--show", check=False).count("waiting")
        return table_locks("NOT granted") + queued == RUNNERS

    blocker = cluster.start("blocker", ["psql", "-X", database.name], stdin=subprocess.PIPE, bufsize=0)
    with blocker.stdin:
        blocker.stdin.write(b"BEGIN; LOCK TABLE account;\n")
        wait_for("the table lock", lambda: table_locks("granted"))
        command = [*wrapper, "env", f"DATABASE_URL={database.url}", *DRIZZLE.up.split()]
        runners = [cluster.start(f"runner-{number}", command) for number in range(RUNNERS)]
        wait_for("the runners", all_runners_wait)

    for process in [blocker, *runners]:
        process.require_success()
    expect("the balance", balance(database), expected_balance)
    return f"the balance of 5 becomes {expected_balance}"


def tests(cluster):
    yield "script missing from the journal", script_missing_from_the_journal
    yield "tool runs after the adoption", tool_runs_after_the_adoption
    yield "race without a lock repeats a script", functools.partial(race, cluster, [], 5 * 100**RUNNERS)
    lock = ["sequor", "lock", "schema", "--"]
    yield "race under `sequor lock` runs it once", functools.partial(race, cluster, lock, 500)
