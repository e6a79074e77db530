#!/usr/bin/env python3
"""Chaos test of jobs: every side effect must happen exactly once, or be reported as interrupted.

    benches/system/chaos/jobs.py [--rounds 200] [--seed 1] PROGRAMS    PROGRAMS has `sequor`, with all features

The test simulates three machines. Each runs a broker, a cron worker, a consumer group member and an election candidate.
In each round:

- a migration runs in PostgreSQL, SQLite and MariaDB, with two competing runners each;
- two runners execute one run of a job that inserts a payment into PostgreSQL;
- two callers pay with `sequor once --check`, and two others send a mail with `sequor once` without a check;
- two runners compress an old log file;
- ten orders are appended, and a consumer group issues an invoice for each.

Meanwhile, schedules write their fire times into PostgreSQL. The elected leader, one schedule and one job step run a
command that ignores SIGTERM and detects whether a second instance runs concurrently.

The nemesis continuously sends SIGKILL to processes, brokers and databases. It freezes workers, members, candidates and
runners for longer than their lease TTL, and temporarily blocks their log output and that of the brokers. In each round,
it partitions one machine from the network, or freezes or kills the leader broker. The third machine has its own wall
clock (libfaketime), which jumps by days in each round.

Requires a C compiler, and the Debian packages postgresql, mariadb-server, sqlite3 and faketime.
"""
import collections, concurrent.futures, fcntl, glob, gzip, json, os, random, shutil, sqlite3, subprocess, sys
import threading, time

from harness import REPOSITORY, Cluster, Failure, argument_parser, paused, scratch_directory, spawn, wait_for
from harness.postgres import UNPRIVILEGED, start_postgres, unprivileged_directory
from harness.processes import exit_if_static

DAY_S = 86_400
SCHEDULES = 5
ORDERS_PER_ROUND = 10
TIMEOUT_S = 300
RETRY_INTERVAL_S = 0.1
# Longer than the TTL of all leases, which is 2 s.
FROZEN_S = 5
BLOCKED_S = 20

# exclusive NAME SECONDS: detects concurrent instances. It logs continuously, and runs in a separate process session.
EXCLUSIVE = """cd "$(dirname "$0")"; trap '' TERM
setsid -w flock -n -E 99 "exclusive-$1" \\
    sh -c "echo $1 >> exclusive-started; for _ in \\$(seq $2); do sleep 1; echo works >&2; done"
[ $? != 99 ] || echo "$1" >> exclusive-overlapped
"""

# An LD_PRELOAD library for every process of a machine. While the file $CUT exists, it drops all datagrams in both
# directions.
CUT = """
#define _GNU_SOURCE
#include <dlfcn.h>
#include <netinet/in.h>
#include <stdlib.h>
#include <unistd.h>
#define REAL(name) static __typeof__(name) *real; if (!real) real = dlsym(RTLD_NEXT, #name)

static int is_cut(int fd) {
    int protocol = 0;
    socklen_t size = sizeof protocol;
    return !access(getenv("CUT"), F_OK) && !getsockopt(fd, SOL_SOCKET, SO_PROTOCOL, &protocol, &size)
        && protocol == IPPROTO_UDP;
}
ssize_t sendmsg(int fd, const struct msghdr *message, int flags) {
    REAL(sendmsg);
    return is_cut(fd) ? (ssize_t)message->msg_iov->iov_len : real(fd, message, flags);
}
int recvmmsg(int fd, struct mmsghdr *messages, unsigned most, int flags, struct timespec *timeout) {
    REAL(recvmmsg);
    int got;
    do got = real(fd, messages, most, flags, timeout); while (got > 0 && is_cut(fd));
    return got;
}
"""

JOB = """
name = "close"
[[step]]
name = "pay"
command = ["sh", "-c", "exec sh ../sql < pay-$ROUND"]
grace = "200ms"
check = ["sh", "-c", "echo \\"SELECT 'paid' FROM payments WHERE round = $ROUND\\" | sh ../sql | grep paid"]
[[step]]
name = "notify"
needs = ["pay"]
command = ["sh", "-c", "sh ../exclusive step $((ROUND % 4 == 0)); echo $ROUND >> notified"]
retry_on = "any"
"""


class Log:
    """A pipe that is copied into a log file. Its reader can be stalled."""

    def __init__(self, path):
        self.reader, self.writer = os.pipe()
        fcntl.fcntl(self.writer, fcntl.F_SETPIPE_SZ, 4096)
        self.blocked_until = 0
        spawn(self.read, open(path, "ab", buffering=0))

    def read(self, file):
        while chunk := os.read(self.reader, 4096):
            file.write(chunk.replace(b"\0", b""))
            time.sleep(max(0, self.blocked_until - time.time()))

    def block(self, time_s):
        """Fills the pipe, and stops reading it for `time_s` seconds."""
        self.blocked_until = time.time() + time_s
        spawn(os.write, self.writer, bytes(3 * 4096))


class Nemesis(Cluster):
    def __init__(self, directory, programs, seed):
        super().__init__(directory, programs, segment_bytes=8 << 20)
        self.random = random.Random(seed)
        self.lock = threading.Lock()
        self.faults = collections.defaultdict(collections.Counter)
        self.logs = {}
        self.clock = self.path("clock")
        self.set_clock(0)
        self.run(["cc", "-shared", "-fPIC", "-o", "cut.so", "-xc", "-"], input=CUT)

    def path(self, name):
        return str(self.directory / name)

    def set_clock(self, ahead_s):
        with open(self.clock + ".new", "w") as file:
            file.write(f"{ahead_s:+d}s")
        os.rename(self.clock + ".new", self.clock)

    def environment_of(self, machine):
        """Returns the environment variables of a machine. The third machine has its own wall clock."""
        own = self.environment | {"LD_PRELOAD": self.path("cut.so"), "CUT": self.path(f"cut-{machine}")}
        if machine < 3:
            return own
        library = glob.glob("/usr/lib/*/faketime/libfaketimeMT.so.1")[0]
        return own | {
            "LD_PRELOAD": f"{library} {own['LD_PRELOAD']}", "FAKETIME_TIMESTAMP_FILE": self.clock,
            "FAKETIME_NO_CACHE": "1", "FAKETIME_DONT_FAKE_MONOTONIC": "1", "DONT_FAKE_MONOTONIC": "1",
        }

    def start(self, name, command, **options):
        """Starts a long-running process. A name that ends with the number of a machine places it there."""
        if name[-1].isdigit() and name not in self.logs:
            self.logs[name] = Log(self.path(f"{name}.log"))
            log = self.logs[name].writer
            options |= {"env": self.environment_of(int(name[-1])), "stdout": log, "stderr": log}
        return super().start(name, command, **options)

    def crash(self, name):
        self.restart(name)
        self.count("killed", name)

    def freeze(self, name, process):
        """Sends SIGSTOP to the process only. Its child commands keep running."""
        with paused(process):
            self.count("frozen", name)
            self.pause(FROZEN_S)

    def cut(self, machine):
        open(self.path(f"cut-{machine}"), "w").close()
        self.count("partitioned", "machine")
        self.pause(FROZEN_S)
        os.remove(self.path(f"cut-{machine}"))

    def count(self, fault, name):
        with self.lock:
            self.faults[fault][name.rstrip("-123")] += 1

    def pause(self, max_s):
        with self.lock:
            pause_s = self.random.uniform(0, max_s)
        time.sleep(pause_s)

    def chance(self, one_in):
        with self.lock:
            return self.random.randrange(one_in) == 0

    def retry(self, command, machine=1, may_die=False, **kwargs):
        """Retries a command until it succeeds or prints `or_output`. With `may_die`, randomly kills or freezes it."""
        deadline, output = time.time() + TIMEOUT_S, b""
        while self.running and time.time() < deadline:
            environment = self.environment_of(machine) | kwargs.get("env", {})
            process = subprocess.Popen(command, env=environment, cwd=kwargs.get("cwd"),
                                       stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
            if may_die and self.chance(2):
                self.pause(0.6)
                process.kill()
                self.count("killed", "runner")
            elif may_die and self.chance(12):
                self.pause(0.6)
                self.freeze("runner", process)
            output = process.communicate(kwargs.get("input"))[0]
            if process.returncode == 0 or kwargs.get("or_output", "\0").encode() in output:
                return output.decode()
            if process.returncode > 0:
                time.sleep(RETRY_INTERVAL_S)
        raise Failure(f"did not succeed within {TIMEOUT_S} s: {command}: {output.decode()}")

    def sql(self, text):
        return self.retry(["sh", self.path("sql")], input=text.encode()).split()


def start_databases(nemesis):
    """Starts PostgreSQL and MariaDB, and returns the URL of each database."""
    port = start_postgres(nemesis)
    # The `psql` in /usr/bin is a Perl script, which starts slowly.
    psql = max(glob.glob("/usr/lib/postgresql/*/bin/psql"))
    nemesis.append("sql", [f"exec {psql} -XqAt -v ON_ERROR_STOP=1 -U postgres -h 127.0.0.1 -p {port}"])
    directory = unprivileged_directory(nemesis, "mariadb")
    flags = ["--no-defaults", f"--datadir={directory}/data"]
    nemesis.run(["mariadb-install-db", *flags, "--skip-test-db", "--auth-root-authentication-method=normal",
                 "--skip-name-resolve"], **UNPRIVILEGED)
    mariadb = shutil.which("mariadbd", path=os.environ["PATH"] + ":/usr/sbin")
    nemesis.start("mariadb", [mariadb, *flags, "--skip-networking", "--innodb-flush-log-at-trx-commit=2",
                              f"--socket={directory}/socket"], **UNPRIVILEGED)
    wait_for("MariaDB", (directory / "socket").exists)
    nemesis.retry(["mariadb", "--no-defaults", "-uroot", "-S", f"{directory}/socket", "-e", "CREATE DATABASE shop"])
    nemesis.sql("CREATE TABLE payments (round int); CREATE TABLE fees (round int); "
                "CREATE TABLE ticks (schedule text, fire_time text);")
    return {
        "postgres": f"postgres://postgres@127.0.0.1:{port}/postgres?sslmode=disable",
        "mariadb": f"mysql://root@localhost/shop?socket={directory}/socket",
        "sqlite": f"sqlite:{nemesis.path('shop.db')}",
    }


def start_workers(nemesis):
    os.mkdir(nemesis.path("job"))
    nemesis.append("job/job.toml", [JOB])
    # At most once per fire time: an interrupted run is reported, and is not retried.
    tick = """echo "INSERT INTO ticks VALUES ('$0', '$SEQUOR_FIRE_TIME')" | sh """ + nemesis.path("sql")
    for name in (f"tick-{number}" for number in range(SCHEDULES)):
        nemesis.retry(["sequor", "cron", "add", name, "* * * * *", "--", "sh", "-c", tick, name])
    nemesis.append("exclusive", [EXCLUSIVE])
    exclusive = ["sh", nemesis.path("exclusive")]
    nemesis.retry(["sequor", "cron", "add", "long", "* * * * *", "--retry-on", "any", "--", *exclusive, "schedule",
                   "40"])
    invoices = REPOSITORY / "client/examples/invoices.py"
    for machine in (1, 2, 3):
        nemesis.start(f"worker-{machine}", ["sequor", "cron", "run", "--allow-any", "--ttl", "2s"])
        nemesis.start(f"member-{machine}",
                      ["sequor", "consumer", "run", "invoices", "--producer", "orders", "--ttl", "2s",
                       "--state", "1", "--", "python3", invoices])
        nemesis.start(f"candidate-{machine}",
                      ["sequor", "elect", "boss", "--ttl", "2s", "--", *exclusive, "leader", "30"])


def old_log(number):
    return "".join(f"line {line} of round {number}\n" for line in range(100_000)).encode()


def run_round(nemesis, number, databases):
    """Runs all tasks of one round concurrently, and injects faults."""
    work = []
    for name, address in databases.items():
        directory = nemesis.path(f"scripts-{name}")
        os.makedirs(directory, exist_ok=True)
        begin = "CREATE TABLE notes (note int); " if number == 0 else ""
        nemesis.append(f"{directory}/{number:04}_note.sql", [f"{begin}INSERT INTO notes VALUES ({number});"])
        up = ["sequor", "migrate", "up", directory, "--name", name, "--ttl", "2s", "--database", address]
        up.append("--allow-non-empty")  # The jobs have tables in the same database.
        work += [(up, machine, {}) for machine in (1, 3)]
    pay = f"BEGIN; INSERT INTO payments VALUES ({number}); SELECT pg_sleep(0.1); COMMIT;"
    nemesis.append(f"job/pay-{number}", [pay])
    run = ["sequor", "run", "job.toml", "--ttl", "2s", "--id", str(number)]
    kwargs = {"cwd": nemesis.path("job"), "env": {"ROUND": str(number)}}
    work += [(run, machine, kwargs) for machine in (2, 3)]
    # The command sometimes kills itself, before or after its side effect.
    maybe_crash = "[ $(od -An -N1 -tu1 /dev/urandom) -gt 40 ] || kill -9 $$"
    sql, once = f"sh {nemesis.path('sql')}", ["sequor", "once", "--ttl", "2s"]
    pay = f"{maybe_crash}; echo 'INSERT INTO fees VALUES ({number})' | {sql} || exit; sleep 0.1; {maybe_crash}"
    check = f"""sh -c 'paid=$(echo "SELECT 1 FROM fees WHERE round = {number}" | {sql}) || exit 2; [ "$paid" ]'"""
    work += [([*once, f"fee/{number}", "--check", check, "--grace", "200ms", "--", "sh", "-c", pay], machine, {})
             for machine in (1, 3)]
    send = f"{maybe_crash}; echo {number} >> {nemesis.path('mails')}; sleep 0.1; {maybe_crash}"
    mail = [*once, f"mail/{number}", "--", "sh", "-c", send]
    work += [(mail, machine, {"or_output": "out whether it took effect"}) for machine in (2, 3)]
    os.mkdir(nemesis.path(f"logs-{number}"))
    for name, text in (("shop.log", b"new\n"), ("shop.log-20000101", old_log(number))):
        with open(nemesis.path(f"logs-{number}/{name}"), "wb") as log:
            log.write(text)
    rotate = ["sequor", "rotate", f"logs-{number}", nemesis.path(f"logs-{number}/shop.log"), "--compress", "--ttl",
              "2s"]
    work += [(rotate, machine, {}) for machine in (1, 2)]
    orders = "".join(f"order {order}\n" for order in range((number + 1) * ORDERS_PER_ROUND)).encode()
    work += [(["sequor", "append", "--producer", "orders"], 1, {"input": orders})]

    leader = nemesis.leader()
    pool = concurrent.futures.ThreadPoolExecutor(len(work) + 1)
    tasks = [pool.submit(nemesis.retry, command, machine, may_die=True, **kwargs) for command, machine, kwargs in work]
    nemesis.pause(0.6)
    if nemesis.chance(2):
        tasks.append(pool.submit(nemesis.cut, nemesis.random.randint(1, 3)))
    elif nemesis.chance(2):
        tasks.append(pool.submit(nemesis.freeze, "leader", nemesis.running[leader]))
    else:
        nemesis.crash(leader)
        nemesis.count("killed", "leader")
    nemesis.set_clock(nemesis.random.choice([0, 1, -1, 10, -10, 400]) * DAY_S)
    ours = sorted(nemesis.logs)
    blocked = nemesis.random.choice(ours)
    frozen = nemesis.random.choice([name for name in ours if "broker" not in name])
    nemesis.logs[blocked].block(nemesis.random.uniform(0, BLOCKED_S))
    nemesis.count("log output blocked", blocked)
    spawn(nemesis.freeze, frozen, nemesis.running[frozen])
    for name in nemesis.random.sample(sorted(nemesis.running), 2):
        nemesis.pause(0.5)
        nemesis.crash(name)
    # A candidate exits when its command exits, or when it loses its lock.
    for name, process in list(nemesis.running.items()):
        if "candidate" in name and process.poll() is not None:
            nemesis.restart(name)
    for task in tasks:
        task.result()


def check(nemesis, rounds, started_s):
    """Compares the side effects with the reported outcomes, and returns the violations."""
    violations, expected = [], [str(number) for number in range(rounds)]

    def compare(what, found, expected):
        duplicated = sorted({each for each in found if found.count(each) > 1})
        missing = sorted(set(expected) - set(found))
        unexpected = sorted(set(found) - set(expected))
        if duplicated or missing or unexpected:
            violations.append(f"{what}: duplicated {duplicated}, missing {missing}, unexpected {unexpected}")

    notes = "SELECT note FROM notes"
    compare("migrations in PostgreSQL", nemesis.sql(notes + ";"), expected)
    mariadb = ["mariadb", "--no-defaults", "-uroot", "-N", "-B", "-S", nemesis.path("mariadb/socket"), "shop", "-e",
               notes]
    compare("migrations in MariaDB", nemesis.retry(mariadb).split(), expected)
    rows = sqlite3.connect(nemesis.path("shop.db")).execute(notes).fetchall()
    compare("migrations in SQLite", [str(row[0]) for row in rows], expected)
    compare("payments", nemesis.sql("SELECT round FROM payments;"), expected)

    for number in range(rounds):
        old = [name for name in os.listdir(nemesis.path(f"logs-{number}")) if "20000101" in name]
        compressed = nemesis.path(f"logs-{number}/shop.log-20000101.gz")
        if old != ["shop.log-20000101.gz"] or gzip.open(compressed).read() != old_log(number):
            violations.append(f"the old log of round {number} is incomplete: {old}")
    words = lambda name: open(nemesis.path(name)).read().split() if os.path.exists(nemesis.path(name)) else []
    compare("fees", nemesis.sql("SELECT round FROM fees;"), expected)
    listed = map(json.loads, nemesis.retry(["sequor", "once", "--list", "mail/", "-o", "json"]).splitlines())
    mails = {each["name"].removeprefix("mail/"): each["state"] for each in listed}
    unknown = [name for name in expected if mails.get(name) in ("unknown", "running")]
    compare("mails", words("mails") + sorted(set(unknown) - set(words("mails"))), expected)
    violations += [f"two commands ran at once: {name}" for name in words("exclusive-overlapped")]

    orders = rounds * ORDERS_PER_ROUND
    tail = ["sequor", "tail", "--producer", "consumer/invoices", "--from", "start", "-o", "raw"]
    read = lambda: [json.loads(line) for line in nemesis.retry(tail).splitlines()]
    wait_for("all invoices", lambda: len(read()) >= orders, 0.5, TIMEOUT_S)
    invoices = read()
    if [invoice["invoice"] for invoice in invoices] != list(range(1, orders + 1)):
        violations.append("the invoice numbers have a gap or a duplicate")
    compare("invoices", [invoice["order"] for invoice in invoices], [f"order {order}" for order in range(orders)])

    # Each minute since the start must have one outcome. A successful run must have one row; other runs may have none.
    minute = lambda at_s: time.strftime("%Y-%m-%dT%H:%M:00Z", time.gmtime(at_s))
    fire_times = [minute(at_s) for at_s in range(int(started_s) // 60 * 60 + 60, int(time.time()) - 120, 60)]
    ticks, outcomes = 0, {}
    for name in (f"tick-{number}" for number in range(SCHEDULES)):
        history = nemesis.retry(["sequor", "cron", "history", name, "--limit", "100000", "-o", "json"])
        runs = {minute(past["fire_time_ms"] / 1000): past for past in map(json.loads, history.splitlines())}
        rows = nemesis.sql(f"SELECT fire_time FROM ticks WHERE schedule = '{name}';")
        compare(f"rows of {name}", rows, [at for at in set(rows) & set(runs)])
        for at in fire_times:
            outcome = runs.get(at, {"outcome": "none"})
            succeeded = outcome["outcome"] == "done"
            ticks += 1
            outcomes[outcome["outcome"]] = outcomes.get(outcome["outcome"], 0) + 1
            if outcome["outcome"] == "none" or succeeded and at not in rows:
                violations.append(f"{name} at {at}: {outcome}, and {rows.count(at)} rows")
    print(f"{rounds} rounds: {3 * rounds} migrations, {rounds} payments, {rounds} fees, "
          f"{rounds} logs, {orders} invoices, {rounds} mails ({len(unknown)} with an unknown outcome), "
          f"{len(words('exclusive-started'))} mutually exclusive commands, {ticks} scheduled runs {outcomes}")
    for fault, kinds in sorted(nemesis.faults.items()):
        print(f"{fault}: " + ", ".join(f"{count} x {name}" for name, count in sorted(kinds.items())))
    return violations


def main():
    options = argument_parser(__doc__)
    options.add_argument("--rounds", type=int, default=200)
    options.add_argument("--seed", type=int, default=1)
    options.add_argument("programs")
    options = options.parse_args()
    exit_if_static(f"{options.programs}/sequor")
    with scratch_directory("chaos-jobs") as directory, Nemesis(directory, options.programs, options.seed) as nemesis:
        databases = start_databases(nemesis)
        start_workers(nemesis)
        started_s = time.time()
        for number in range(options.rounds):
            run_round(nemesis, number, databases)
            print(f"\rround {number + 1} of {options.rounds}", end="", file=sys.stderr, flush=True)
        print(file=sys.stderr)
        nemesis.set_clock(0)
        if violations := check(nemesis, options.rounds, started_s):
            sys.exit("\n".join(violations))
    print("every side effect happened exactly once, or was reported as interrupted")


if __name__ == "__main__":
    main()
