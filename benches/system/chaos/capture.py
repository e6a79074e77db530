#!/usr/bin/env python3
"""Chaos test and benchmark of `sequor capture`, with a real PostgreSQL and three brokers.

    benches/system/chaos/capture.py fire   [--changes 1000000] [--large 100000] [--seed 1] PROGRAMS
    benches/system/chaos/capture.py schema [--rounds 60] [--seed 1] PROGRAMS
    benches/system/chaos/capture.py speed  [--changes 300000] [--rounds 5] [--tcp] PROGRAMS

PROGRAMS is the directory with `sequor` (feature `capture`). POSTGRES is the directory with PostgreSQL's binaries
(default: the newest Debian installation).

fire (the chaos test): eight writers insert, update and delete rows, and roll back every tenth transaction. A ninth
writer alters the table and writes transactions of --large rows. Three captures run, with two processes each: one for
the table, one for an outbox that already has rows, and one for logical messages. The test repeatedly kills and freezes
these processes, and kills the database and the leader broker. Finally, it compares the log with the tables, and with a
second replication slot that `test_decoding` reads.

schema (the chaos test of schema changes): four writers change the rows of several tables, and transfer money between
accounts. Each round injects one of the same faults, and migrates: it adds, drops, recreates, renames and alters tables,
and changes their primary keys. Finally, the test builds a copy from the records alone, and compares it with the tables.
The accounts of the copy must balance at the end of each transaction.

speed (the benchmark): `sequor capture` and `pg_recvlogical` alternately read the same backlog from separate slots. The
script then measures the latency from a single commit until `sequor tail` prints its record.
"""
import argparse, collections, glob, json, os, random, re, shutil, signal, socket, statistics
import subprocess, sys, tempfile, threading, time

TIMEOUT_S = 600
POSTGRES = os.environ.get("POSTGRES") or max(glob.glob("/usr/lib/postgresql/*/bin"), default="")
TABLES = """
CREATE TABLE orders (id bigserial PRIMARY KEY, customer int, total int DEFAULT 0, note text);
CREATE TABLE events (id bigserial PRIMARY KEY, payload text);
CREATE SEQUENCE messages;
"""
# A pgbench script. Each writer touches only the rows of its own customer, which rules out deadlocks.
WRITER = """
\\set size random(1, 5)
\\set roll random(1, 10)
BEGIN;
INSERT INTO orders (customer, note) SELECT :client_id, repeat('x', 30 * :size) FROM generate_series(1, :size) g;
SELECT currval('orders_id_seq') AS id \\gset
INSERT INTO events (payload) VALUES ('order ' || :id);
\\sleep :size ms
UPDATE orders SET total = total + 1 WHERE id BETWEEN :id - 60 AND :id AND customer = :client_id;
SELECT pg_logical_emit_message(true, 'messages', nextval('messages')::text);
DELETE FROM orders WHERE id BETWEEN :id - 50 AND :id - 45 AND customer = :client_id;
\\if :roll = 1
ROLLBACK;
\\else
COMMIT;
\\endif
"""
# The database of the `schema` test. Writers use only the tables in `writable`, which the capture has published.
SCHEMA_TABLES = """
CREATE TABLE accounts (id int PRIMARY KEY, balance int);
CREATE TABLE writable (id oid);
CREATE SEQUENCE numbers;
CREATE FUNCTION change_row() RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    target regclass := (SELECT id FROM writable ORDER BY random() LIMIT 1);
    one_row text := format('WHERE a = (SELECT a FROM %s ORDER BY random() LIMIT 1)', target);
    field name;
BEGIN
    EXECUTE format('LOCK %s IN ROW EXCLUSIVE MODE', target);
    -- The name may refer to another table by now.
    IF NOT EXISTS (SELECT FROM writable WHERE id = target) THEN RETURN; END IF;
    SELECT attname INTO field FROM pg_attribute
        WHERE attrelid = target AND attnum > 0 AND NOT attisdropped AND attname <> 'body' ORDER BY random();
    EXECUTE CASE
        WHEN random() < 0.3 THEN format(
            $i$INSERT INTO %s (a, b, body) VALUES (nextval('numbers'), nextval('numbers'), repeat('x', %s))$i$,
            target, (random() * 3000)::int)
        WHEN random() < 0.3 THEN format('DELETE FROM %s %s', target, one_row)
        ELSE format($u$UPDATE %s SET %I = nextval('numbers') %s$u$, target, field, one_row) END;
EXCEPTION WHEN undefined_table OR undefined_column OR syntax_error OR null_value_not_allowed OR deadlock_detected THEN
END $$;
"""
SCHEMA_WRITER = """
BEGIN;
UPDATE accounts SET balance = balance - 1 WHERE id = :client_id;
SELECT change_row();
\\sleep 2 ms
SELECT change_row();
UPDATE accounts SET balance = balance + 1 WHERE id = :client_id + 4;
COMMIT;
\\sleep 50 ms
"""


def wait_for(what, condition):
    deadline = time.time() + TIMEOUT_S
    while not (found := condition()):
        if time.time() > deadline:
            raise SystemExit(f"timed out waiting for {what}")
        time.sleep(0.02)
    return found


class Testbed:
    """A database, a cluster, and their processes by name."""

    def __init__(self, programs, fsync, is_tcp):
        self.scratch, self.running = tempfile.mkdtemp(prefix="capture-"), {}
        self.last_error = ""
        os.chmod(self.scratch, 0o755)
        self.directory = f"{self.scratch}/postgres"
        os.mkdir(self.directory)
        self.owner = {"user": "nobody", "group": "nogroup", "extra_groups": []} if os.geteuid() == 0 else {}
        if self.owner:
            shutil.chown(self.directory, "nobody", "nogroup")
        self.fsync, self.sequor = fsync, os.path.realpath(f"{programs}/sequor")
        with socket.create_server(("127.0.0.1", 0)) as free:
            self.port = free.getsockname()[1]
        url_host = "127.0.0.1" if is_tcp else self.directory.replace("/", "%2F")
        self.url = f"postgres://postgres@{url_host}:{self.port}/postgres"
        self.host = "127.0.0.1" if is_tcp else ""
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith("SEQUOR_")}
        self.environment |= {"SEQUOR_CONTEXT": f"{self.scratch}/cluster/context.toml", "DATABASE_URL": self.url}

    def set_up(self):
        initdb = [f"{POSTGRES}/initdb", "-D", "data", "-U", "postgres", "--auth=trust", "--no-locale", "--no-sync"]
        subprocess.run(initdb, cwd=self.directory, check=True, stdout=subprocess.DEVNULL, **self.owner)
        settings = [f"listen_addresses={self.host}", f"port={self.port}", "wal_level=logical", f"fsync={self.fsync}",
                    "max_replication_slots=30"]
        server = [f"{POSTGRES}/postgres", "-D", "data", "-k", self.directory, *(f"--{it}" for it in settings)]
        self.start("database", server, cwd=self.directory, **self.owner)
        sockets = [socket.socket(socket.AF_INET, socket.SOCK_DGRAM) for _ in range(3)]
        for each in sockets:
            each.bind(("127.0.0.1", 0))
        listen = ",".join(f"127.0.0.1:{each.getsockname()[1]}" for each in sockets)
        self.cli("certs", "init", f"{self.scratch}/cluster", "--listen", listen)
        for each in sockets:
            each.close()
        for number in 1, 2, 3:
            self.start(f"broker {number}",
                       [self.sequor, "serve", "--config", f"{self.scratch}/cluster/broker-{number}.toml"])
        wait_for("the database", lambda: self.sql("SELECT 1", may_fail=True))
        self.leader()
        self.sql(TABLES)
        return self.sql("SHOW server_version").split()[0]

    def start(self, name, command, **kwargs):
        with open(f"{self.scratch}/{name.replace(' ', '-')}.log", "ab") as log:
            process = subprocess.Popen(command, env=self.environment, stdout=log, stderr=log, **kwargs)
        self.running[name] = process, lambda: self.start(name, command, **kwargs)

    def kill(self, name):
        process, restart = self.running.pop(name)
        # On SIGQUIT all PostgreSQL processes exit immediately, and the next start runs crash recovery.
        process.send_signal(signal.SIGQUIT if name == "database" else signal.SIGKILL)
        process.wait()
        return restart

    def sql(self, text, may_fail=False):
        psql = [f"{POSTGRES}/psql", "-XqAt", "-v", "ON_ERROR_STOP=1", self.url]
        done = subprocess.run(psql, input=text, text=True, capture_output=True)
        self.last_error = done.stderr
        if done.returncode and not may_fail:
            raise SystemExit(f"{text}: {done.stderr}")
        return done.stdout

    def cli(self, *args):
        return subprocess.run([self.sequor, *args], env=self.environment, text=True, capture_output=True).stdout

    def leader(self):
        brokers = lambda: json.loads(self.cli("status", "-o", "json") or "{}").get("brokers", [])
        return wait_for("a leader", lambda: [f"broker {it['id']}" for it in brokers() if it.get("role") == "leader"])[0]

    def capture(self, process, name, *args):
        self.start(process, [self.sequor, "capture", "run", name, *args])

    def listed(self):
        return {it["name"]: it for it in map(json.loads, self.cli("capture", "list", "-o", "json").splitlines())}

    def records(self, name):
        args = [self.sequor, "tail", "--from", "start", "--producer", f"capture/{name}", "-o", "json"]
        with subprocess.Popen(args, env=self.environment, stdout=subprocess.PIPE) as tail:
            yield from map(json.loads, tail.stdout)


def lsn(text):
    high, low = (text or "0/0").split("/")
    return int(high, 16) << 32 | int(low, 16)


def write_ddl_and_large_transactions(testbed, options, finished):
    """Runs the ninth writer."""
    alters = ["ADD COLUMN city text DEFAULT 'here'", "RENAME city TO town", "REPLICA IDENTITY FULL",
              "ALTER town TYPE varchar(40)", "DROP COLUMN town", "REPLICA IDENTITY DEFAULT"]
    large = f"INSERT INTO orders (customer, note) SELECT 8, repeat('y', 100) FROM generate_series(1, {options.large})"
    for number in range(sys.maxsize):
        testbed.sql(f"ALTER TABLE orders {alters[number % len(alters)]}", may_fail=True)
        if number % 5 == 1:
            testbed.sql(f"BEGIN; {large}; {'ROLLBACK' if number % 20 == 6 else 'COMMIT'}", may_fail=True)
        if finished.wait(options.large / 25_000 + 0.5):
            return


def resume_frozen(frozen, now):
    for process in [it for it, until in frozen.items() if until < now]:
        process.send_signal(signal.SIGCONT)
        del frozen[process]


def catch_up(testbed, readers, captures=3):
    """Waits until every capture has reached the current end of the database's WAL."""
    flushed = lambda: testbed.sql("CHECKPOINT; SELECT pg_current_wal_flush_lsn()", may_fail=True)
    end = lsn(wait_for("the database", flushed).strip())

    def caught_up():
        if ended := [reader for reader in readers if testbed.running[reader][0].poll() is not None]:
            raise SystemExit(f"these processes exited unexpectedly: {ended}")
        time.sleep(0.2)
        return sum(lsn(it["position"]) >= end for it in testbed.listed().values()) == captures

    wait_for("the captures", caught_up)


def inject_faults(testbed, options):
    rng, faults, finished = random.Random(options.seed), collections.Counter(), threading.Event()
    sources = {"orders": ["--table", "orders"], "events": ["--outbox", "events"], "messages": ["--messages"]}
    readers = [f"reader {name} {number}" for name in sources for number in (1, 2)]
    start = lambda reader, name: testbed.capture(reader, name, *sources[name], "--ttl", "1s")
    testbed.sql(f"INSERT INTO events (payload) SELECT 'old' FROM generate_series(1, {options.large})")
    testbed.sql("SELECT pg_create_logical_replication_slot('second', 'test_decoding')")
    for reader in readers:
        if "events" not in reader:
            start(reader, reader.split()[1])
    wait_for("two captures", lambda: sum(1 for it in testbed.listed().values() if it["position"]) == 2)
    with open(f"{testbed.scratch}/writer.sql", "w") as script:
        script.write(WRITER)
    pgbench = [f"{POSTGRES}/pgbench", "-n", "-c", "8", "-T", "9999", "-f", script.name, testbed.url]
    testbed.start("writers", pgbench)
    ddl_writer = threading.Thread(
        target=write_ddl_and_large_transactions, args=[testbed, options, finished], daemon=True
    )
    ddl_writer.start()
    for reader in readers[2:4]:
        start(reader, "events")
    wait_for("the capture of the outbox", lambda: "events" in testbed.listed())
    # The first faults hit the outbox capture while it copies the existing rows.
    plan, frozen, changes = ["reader killed"] * 3, {}, 0
    # Each kind of fault is injected at least once.
    while changes < options.changes or len(faults) < 4:
        if not plan:
            # After a crash, PostgreSQL decodes much of its WAL again. More frequent crashes would prevent progress.
            resume_frozen(frozen, time.time() + 9)
            catch_up(testbed, readers)
            plan = rng.sample(["reader killed"] * 7 + ["reader frozen", "database killed", "leader killed"], 10)
        fault, reader = plan.pop(), rng.choice(readers if faults.total() >= 3 else readers[2:4])
        faults[fault] += 1
        if fault == "reader frozen":
            frozen[testbed.running[reader][0]] = time.time() + 2.5
            testbed.running[reader][0].send_signal(signal.SIGSTOP)
        else:
            testbed.kill({"reader killed": reader, "database killed": "database"}.get(fault) or testbed.leader())()
        time.sleep(rng.uniform(0.2, 1))
        resume_frozen(frozen, time.time())
        if testbed.running["writers"][0].poll() is not None:
            testbed.kill("writers")()
        producer = json.loads(testbed.cli("producer", "show", "capture/orders", "-o", "json") or "{}")
        changes = int(producer.get("next_sequence", 0))
        print(f"\rabout {changes:,} changes", end="", file=sys.stderr, flush=True)
    print(file=sys.stderr)
    resume_frozen(frozen, time.time() + 9)
    finished.set()
    ddl_writer.join()
    testbed.kill("writers")
    writing = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'pgbench'"
    wait_for("the writers to disconnect", lambda: testbed.sql(writing, may_fail=True) == "0\n")
    catch_up(testbed, readers)
    print(", ".join(f"{fault} {count} times" for fault, count in sorted(faults.items())))
    return check(testbed, options)


def check(testbed, options):
    expected, transactions = collections.defaultdict(list), 0
    decode = "SELECT left(data, 90) FROM pg_logical_slot_peek_changes('second', NULL, NULL, 'skip-empty-xacts', '1')"
    for line in testbed.sql(decode).splitlines():
        if change := re.match(r"table public\.(\w+): (\w)\w+: (?:old-key: )?id\[bigint\]:(\d+)", line):
            expected[change[1]].append((change[2].lower(), int(change[3])))
        elif line.startswith("message: transactional: 1 prefix: messages,"):
            expected["messages"].append(("m", int(line.rsplit(":", 1)[1])))
        transactions += line.startswith("COMMIT")
    found, rows = collections.defaultdict(list), {}
    for name in "orders", "events", "messages":
        for record in testbed.records(name):
            if record["headers"]["op"] in ("schema", "gap"):
                continue
            id = int(record["value"] if name == "messages" else record["key"].split("/")[1])
            found[name].append((record["headers"]["op"], id))
            if name == "orders":
                rows[id] = record["value"] and "{id}|{customer}|{total}|{note}".format(**json.loads(record["value"]))
    # The rows that were in the outbox before its slot was created come first, ordered by key.
    first = next(record for record in testbed.records("events") if not record["headers"]["at"].startswith("0/0/"))
    begin = expected["events"].index(("i", int(first["key"].split("/")[1])))
    old = [("i", id) for id in range(1, options.large + 1)] + expected["events"][:begin]
    expected["events"][:begin] = sorted(old)
    print(f"{transactions:,} transactions\n")
    print("| capture | changes | lost | duplicated | in commit order |\n|---|--:|--:|--:|---|")
    violations = []
    for name, have in found.items():
        counts, wanted = collections.Counter(have), collections.Counter(expected[name])
        is_same = have == expected[name]
        lost, duplicated = (wanted - counts).total(), (counts - wanted).total()
        print(f"| {name} | {wanted.total():,} | {lost} | {duplicated} | {'yes' if is_same else 'NO'} |")
        violations += [] if is_same else [f"the log and the second slot differ for {name}"]
    if len(found) < 3:
        violations.append("a capture wrote no records")
    table = testbed.sql("SELECT id, customer, total, note FROM orders").splitlines()
    if set(filter(None, rows.values())) != set(table):
        violations.append("replaying the records of orders does not reproduce the table")
    return violations


# A value that the records do not give. None may remain at the end.
UNKNOWN = "unknown"


class Copy:
    """Tables that are built from the records of a capture alone. A row is a dictionary by column ID."""

    def __init__(self, records):
        self.tables, self.ids, self.counts = {}, {}, collections.Counter()
        for record in records:
            self.apply(record["headers"], record["value"] and json.loads(record["value"]))
            accounts = self.tables.get(self.ids.get("public.accounts"), {"rows": []})["rows"]
            if record["headers"]["txn"] == "end" and sum(row[2] for row in accounts):
                raise SystemExit(f"half a transfer is marked as a whole transaction: {record}")

    def apply(self, headers, value):
        op = headers["op"]
        self.counts[op] += 1
        if op == "schema":
            self.ids[value["table"]] = value["id"]
            table = self.tables.setdefault(value["id"], {"rows": []})
            table |= {"name": value["table"], "columns": {it["name"]: it["id"] for it in value["columns"]}}
            cell = lambda row, it: UNKNOWN if "uncertain" in it else row.get(it["id"], it.get("default"))
            table["rows"] = [{it["id"]: cell(row, it) for it in value["columns"]} for row in table["rows"]]
        elif op == "removed":
            del self.tables[value["id"]]
        elif op in ("i", "u", "d", "t"):
            table = self.tables[self.ids[headers["table"]]]
            by_id = lambda row: {table["columns"][name]: it for name, it in row.items()}
            if op == "t":
                table["rows"].clear()
            elif op == "i":
                table["rows"].append(by_id(value))
            elif "moved" not in headers:
                old = by_id(json.loads(headers.get("old", headers["pk"])))
                key = by_id(json.loads(headers["pk"])) or old
                found = [row for row in table["rows"] if all(row[id] == old[id] for id in key)]
                if len(found) != 1:
                    raise SystemExit(f"{len(found)} rows of the copy match {headers}")
                table["rows"].remove(found[0]) if op == "d" else found[0].update(by_id(value))
        elif op != "gap":
            raise SystemExit(f"unexpected record: {headers} {value}")

    def contents(self):
        named = lambda table: [{name: row[id] for name, id in table["columns"].items()} for row in table["rows"]]
        return {table["name"]: (list(table["columns"]), sorted(map(json.dumps, named(table))))
                for table in self.tables.values()}


class Migrator:
    """Changes the tables of the `schema` test, and restarts the capture when its list of tables changes."""

    READERS = ["reader 1", "reader 2"]

    def __init__(self, testbed, rng):
        self.testbed, self.rng, self.counts, self.serial = testbed, rng, collections.Counter(), 0
        # The current name of each table, and its name on the command line.
        self.tables, self.dropped = {}, []

    def new_name(self, prefix):
        self.serial += 1
        return f"{prefix}{self.serial}"

    def stop_capture(self):
        for reader in self.READERS:
            if reader in self.testbed.running:
                self.check_running(reader)
                self.testbed.kill(reader)

    def check_running(self, reader):
        if self.testbed.running[reader][0].poll() is not None:
            raise SystemExit(f"{reader} exited unexpectedly")

    def restart_capture(self):
        self.stop_capture()
        flags = [f"--table={name}" for name in ["accounts", *self.tables.values(), *self.dropped]]
        for reader in self.READERS:
            self.testbed.capture(reader, "shop", *flags, "--remove-tables", "--ttl", "1s")

    def create(self, name):
        """Creates a table, and lets the writers use it once it is captured, because there is no initial snapshot."""
        self.testbed.sql(f"CREATE TABLE {name} (a bigint, b bigint NOT NULL, body text, c0 int, "
                         f"CONSTRAINT {self.new_name('key')} PRIMARY KEY (a)); "
                         f"ALTER TABLE {name} ALTER body SET STORAGE EXTERNAL")
        self.tables[name] = name
        self.restart_capture()
        published = f"SELECT 1 FROM pg_publication_rel WHERE prrelid = '{name}'::regclass"

        def is_captured():
            list(map(self.check_running, self.READERS))
            state = self.testbed.listed().get("shop", {})
            return state.get("position") and name in state["source"].split() and self.testbed.sql(published)

        wait_for(f"the capture of {name}", is_captured)
        self.testbed.sql(f"INSERT INTO writable VALUES ('{name}'::regclass)")

    def run(self, name, statements):
        """Runs a migration, again if it was the victim of a deadlock with a writer."""
        while not self.testbed.sql(f"BEGIN; LOCK {name}; {statements}; COMMIT; SELECT 'done'",
                                   may_fail=True).endswith("done\n"):
            if "deadlock detected" not in self.testbed.last_error:
                raise SystemExit(f"{statements}: {self.testbed.last_error}")

    def change_tables(self, kind):
        name = self.rng.choice(list(self.tables))
        self.counts[f"{kind} table"] += 1
        if kind in ("drop", "recreate"):
            self.run(name, f"DELETE FROM writable WHERE id = '{name}'::regclass; DROP TABLE {name}")
            given = self.tables.pop(name)
            self.create(given) if kind == "recreate" else self.dropped.append(given)
        elif kind == "deselect":
            self.run(name, f"DELETE FROM writable WHERE id = '{name}'::regclass")
            del self.tables[name]
            self.restart_capture()
        elif kind == "rename":
            self.run(name, f"ALTER TABLE {name} RENAME TO {(renamed := self.new_name('t'))}")
            self.tables[renamed] = self.tables.pop(name)
        if kind == "add" or len(self.tables) < 2:
            self.create(self.new_name("t"))

    def alter(self):
        name, new = self.rng.choice(list(self.tables)), self.new_name("c")
        columns = f"SELECT attname FROM pg_attribute WHERE attrelid = '{name}'::regclass AND attname ~ '^c[0-9]'"
        key = f"SELECT conname FROM pg_constraint WHERE conrelid = '{name}'::regclass AND contype = 'p'"
        key, *columns = self.testbed.sql(f"{key}; {columns}").split()
        alterations = {
            "add column": f"ADD {new} int",
            "add column with default": f"ADD {new} int DEFAULT {self.serial}",
            "change key": f"DROP CONSTRAINT {key}, ADD CONSTRAINT key_{new} PRIMARY KEY "
                          f"({self.rng.choice(['a', 'b', 'a, b'])})",
            "change replica identity": f"REPLICA IDENTITY {self.rng.choice(['FULL', 'DEFAULT'])}",
        }
        if column := columns and self.rng.choice(columns):
            alterations |= {
                "drop column": f"DROP {column}",
                "rename column": f"RENAME {column} TO {new}",
                "replace column": f"DROP {column}, ADD {new} int",
                # The stream has no rows of a rewrite. An UPDATE sends them again: see docs/capture-reference.md.
                "change type": f"ALTER {column} TYPE bigint USING {column} + 1; ALTER TABLE {name} REPLICA IDENTITY "
                               f"DEFAULT; UPDATE {name} SET a = a",
            }
        kind = min(alterations, key=lambda kind: (self.counts[kind] > 0, self.rng.random()))
        self.counts[kind] += 1
        self.run(name, f"ALTER TABLE {name} {alterations[kind]}")

    def contents(self):
        columns = "SELECT attname FROM pg_attribute WHERE attrelid = '{}'::regclass AND attnum > 0 AND NOT attisdropped"
        rows = lambda name: map(json.loads, self.testbed.sql(f"SELECT to_json(t) FROM {name} t").splitlines())
        return {f"public.{name}": (self.testbed.sql(columns.format(name) + " ORDER BY attnum").split(),
                                   sorted(map(json.dumps, rows(name)))) for name in ["accounts", *self.tables]}


def migrate_under_faults(testbed, options):
    rng, faults = random.Random(options.seed), collections.Counter()
    migrator = Migrator(testbed, rng)
    testbed.sql(SCHEMA_TABLES + "ALTER DATABASE postgres SET deadlock_timeout = '50ms'")
    migrator.create("t0")
    testbed.sql("INSERT INTO accounts SELECT id, 0 FROM generate_series(0, 7) id")
    with open(f"{testbed.scratch}/writer.sql", "w") as script:
        script.write(SCHEMA_WRITER)
    testbed.start("writers", [f"{POSTGRES}/pgbench", "-n", "-c", "4", "-T", "9999", "-f", script.name, testbed.url])
    kinds = ["add", "rename", "recreate", "drop", "deselect"]
    plan = ["reader killed", "both readers killed", "database killed", "leader killed", "reader frozen"]
    for number in range(options.rounds):
        # The first rounds have each kind of fault and of migration.
        fault = plan[number] if number < len(plan) else rng.choice(plan + plan[:2] * 2)
        faults[fault] += 1
        migrator.check_running(reader := rng.choice(migrator.READERS))
        if fault == "both readers killed":
            migrator.stop_capture()
        elif fault == "reader frozen":
            testbed.running[reader][0].send_signal(signal.SIGSTOP)
        else:
            testbed.kill({"reader killed": reader, "database killed": "database"}.get(fault) or testbed.leader())()
        wait_for("the database", lambda: testbed.sql("SELECT 1", may_fail=True))
        if fault == "database killed" or testbed.running["writers"][0].poll() is not None:
            testbed.kill("writers")()
        for _ in range(3):
            migrator.alter()
            time.sleep(rng.uniform(0, 0.1))
        if fault == "both readers killed":
            migrator.restart_capture()
        testbed.running[reader][0].send_signal(signal.SIGCONT)
        if number < len(kinds) or rng.random() < 0.4:
            migrator.change_tables(kinds[number] if number < len(kinds) else rng.choice(kinds + ["add"]))
        # The capture must meet migrations both in a backlog and as they happen.
        if number % 10 == 9:
            catch_up(testbed, migrator.READERS, captures=1)
        print(f"\rround {number + 1}", end="", file=sys.stderr, flush=True)
    print(file=sys.stderr)
    testbed.kill("writers")
    writing = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'pgbench'"
    wait_for("the writers to disconnect", lambda: testbed.sql(writing) == "0\n")
    # A capture reads the catalog when it starts, and has applied what it found once it is past a later checkpoint.
    migrator.create(migrator.new_name("t"))
    testbed.sql("UPDATE accounts SET balance = balance")
    catch_up(testbed, migrator.READERS, captures=1)
    copy, source = Copy(testbed.records("shop")), migrator.contents()
    for title, counts in {"faults": faults, "migrations": migrator.counts, "records": copy.counts}.items():
        print(f"{title}: " + ", ".join(f"{kind} {count:,}" for kind, count in sorted(counts.items())))
    copied = copy.contents()
    print(f"the source has {len(source)} tables with {sum(len(rows) for _, rows in source.values())} rows")
    return [f"the copy of {name} differs from the source" for name in source | copied
            if source.get(name) != copied.get(name)]


def measure_speed(testbed, options):
    names = [f"round{number}" for number in range(options.rounds)]
    for name in names:
        testbed.capture("reader", name, "--table", "orders")
        wait_for("the slot", lambda: testbed.listed().get(name, {}).get("position"))
        testbed.running["reader"][0].terminate()
        testbed.running.pop("reader")[0].wait()
        testbed.sql(f"SELECT pg_create_logical_replication_slot('{name}', 'pgoutput')")
    insert = "INSERT INTO orders (customer, note) SELECT g, repeat('x', 100) FROM generate_series(1, 15) g"
    testbed.sql(f"SET synchronous_commit = off; "
                f"DO $$ BEGIN FOR i IN 1..{options.changes // 15} LOOP {insert}; COMMIT; END LOOP; END $$")
    end = testbed.sql("INSERT INTO orders (id) VALUES (0); SELECT pg_current_wal_flush_lsn(); CHECKPOINT").strip()

    def ours(name):
        last = [testbed.sequor, "tail", "-f", "--from", "end", "--producer", f"capture/{name}", "--key",
                "public.orders/0"]
        with subprocess.Popen(last, env=testbed.environment, stdout=subprocess.PIPE) as tail:
            testbed.capture("reader", name, "--table", "orders")
            assert tail.stdout.readline()
            tail.kill()

    def theirs(name):
        subprocess.run([f"{POSTGRES}/pg_recvlogical", "-d", testbed.url, "-S", name, "--start", "-E", end, "-f",
                        f"{testbed.scratch}/file",
                        "-o", "proto_version=1", "-o", f"publication_names=sequor_{name}"], check=True)
        os.remove(f"{testbed.scratch}/file")

    rates = {ours: [], theirs: []}
    for number, name in enumerate(names):
        for read in [ours, theirs][:: -1 if number % 2 else 1]:
            started = time.monotonic()
            read(name)
            rates[read].append(options.changes / (time.monotonic() - started))
        if name != names[-1]:
            testbed.kill("reader")
    times = []
    follow = [testbed.sequor, "tail", "-f", "--from", "end", "--producer", f"capture/{names[-1]}"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "bufsize": 1,
             "env": testbed.environment}
    session = [f"{POSTGRES}/psql", "-XAt", testbed.url]
    with subprocess.Popen(follow, **pipes) as tail, subprocess.Popen(session, **pipes) as psql:
        time.sleep(1)
        for _ in range(300):
            print("BEGIN; INSERT INTO orders (customer) VALUES (1);", file=psql.stdin)
            assert psql.stdout.readline() and psql.stdout.readline()
            started = time.monotonic()
            print("COMMIT;", file=psql.stdin)
            assert psql.stdout.readline() and tail.stdout.readline()
            times.append(1000 * (time.monotonic() - started))
            time.sleep(0.01)
        tail.kill()
    print("| changes/s from a backlog | median | min | max |\n|---|--:|--:|--:|")
    labels = {ours: "sequor capture, until a tail receives the last change", theirs: "pg_recvlogical into a file"}
    for read, all in rates.items():
        print(f"| {labels[read]} | {statistics.median(all):,.0f} | {min(all):,.0f} | {max(all):,.0f} |")
    print(f"\nmedian of the ratios: {statistics.median(a / b for a, b in zip(*rates.values())):.2f}")
    print(f"latency from COMMIT to a tail: median {statistics.median(times):.1f} ms, p99 {sorted(times)[-3]:.1f} ms")
    return []


def main():
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("what", choices=["fire", "schema", "speed"])
    options.add_argument("programs")
    options.add_argument("--tcp", action="store_true", help="connect to the database by TCP instead of its Unix socket")
    for name, default in {"changes": None, "large": 100_000, "seed": 1, "rounds": None}.items():
        options.add_argument(f"--{name}", type=int, default=default)
    options = options.parse_args()
    options.changes = options.changes or {"fire": 1_000_000, "speed": 300_000}.get(options.what)
    options.rounds = options.rounds or {"schema": 60, "speed": 5}.get(options.what)
    # Without fsync, a process crash loses no data. Only a machine crash would.
    testbed = Testbed(options.programs, "on" if options.what == "speed" else "off", options.tcp)
    violations = ["the run did not finish"]
    try:
        print(f"PostgreSQL {testbed.set_up()}")
        run = {"fire": inject_faults, "schema": migrate_under_faults, "speed": measure_speed}[options.what]
        violations = run(testbed, options)
    finally:
        for name in list(testbed.running):
            testbed.kill(name)
        if violations:
            print(f"logs and data are in {testbed.scratch}", file=sys.stderr)
        else:
            shutil.rmtree(testbed.scratch)
    return "\n".join(violations) or 0


if __name__ == "__main__":
    sys.exit(main())
