#!/usr/bin/env python3
"""Runs the examples for sequor's three uses on three brokers, and kills the leader while each example is working.

    cargo build --workspace --bins --examples
    client/examples/check.py target/debug        the directory with `sequor` and `examples/`
    client/examples/check.py target/debug --service      two replicas of client/example-service instead
    client/examples/check.py target/debug --readme       the program of the README instead
    client/examples/check.py target/debug --elected      two copies of tickets.rs instead

The examples run unmodified, but in steps: a preloaded library stops an example after every few datagrams that it sends.
The script reads the example's progress before each further step, so the example cannot finish before the kill, however
the processes are scheduled.

Requires a C compiler.
"""
import contextlib, http.client, itertools, json, os, pathlib, random, re, signal, subprocess, threading, time

from harness import TIMEOUT_S, Cluster, argument_parser, paused, require, scratch_directory, spawn, wait_for

# The constants of the examples.
ORDERS = 1000
TICKETS = 100
IDS_PER_RANGE = 1000
# Each example needs at least 100 consecutive requests, which are five steps.
RANGES_PER_PROCESS = 100
# The invoices for the example's own orders fit into one step. Those for these orders need at least five, because a step
# sends at most 20 times 64 KiB.
LARGE_ORDERS = [f"large order {number} {'x' * 100_000}" for number in range(64)]
# Twice the TTL of a consumer group's lock.
OUTAGE_S = 20

# An LD_PRELOAD library. While the file $STEPPING exists, it stops the process after every 20 datagrams.
STEP = """
#define _GNU_SOURCE
#include <dlfcn.h>
#include <signal.h>
#include <stdlib.h>
#include <sys/socket.h>
#include <unistd.h>

ssize_t sendmsg(int fd, const struct msghdr *message, int flags) {
    static _Atomic unsigned calls;
    if (++calls % 20 == 0 && !access(getenv("STEPPING"), F_OK)) raise(SIGSTOP);
    __typeof__(sendmsg) *real = dlsym(RTLD_NEXT, "sendmsg");
    return real(fd, message, flags);
}
"""


def expect_equal(what, found, expected):
    for index, (one, other) in enumerate(zip(found, expected)):
        require(one == other, f"{what}: item {index} is {one!r} instead of {other!r}")
    require(len(found) == len(expected), f"{what}: found {len(found)} items instead of {len(expected)}")


def step_until(what, condition, examples, interval_s=0.02):
    """Returns the first true value of `condition`. After each false one, the examples run one more step."""
    def step():
        for example in examples:
            require(not example.poll(), f"{example.args[0]} exited with code {example.returncode}")
            example.send_signal(signal.SIGCONT)

    return wait_for(what, lambda: condition() or step(), interval_s)


class ExampleCluster(Cluster):
    def set_up(self):
        super().set_up()
        self.topics = set()
        self.stepping = self.directory / "stepping"
        self.run(["cc", "-shared", "-fPIC", "-o", "step.so", "-xc", "-"], input=STEP)

    def start_example(self, program, *arguments, **variables):
        name = f"{os.path.basename(program)}-{len(self.commands)}"
        return self.start(name, [self.programs / program, *arguments], env=self.environment | variables, stderr=None)

    def start_in_steps(self, example, *arguments):
        """Starts an example that advances only in `step_until`, until `stop_stepping` is called."""
        self.stepping.touch()
        library = self.directory / "step.so"
        return self.start_example(f"examples/{example}", *arguments, LD_PRELOAD=library, STEPPING=self.stepping)

    def stop_stepping(self):
        self.stepping.unlink()

    def finish(self, examples):
        """Runs the examples to their end at full speed."""
        self.stop_stepping()
        step_until("the example to exit", lambda: all(example.poll() == 0 for example in examples), examples)

    def values(self, topic):
        """Returns the values of a topic's records. The first append creates the topic."""
        if topic not in self.topics:
            self.topics = {row["name"] for row in self.rows("topic", "list")}
        return self.sequor("tail", "--from", "start", "--topic", topic).splitlines() if topic in self.topics else []

    def kill_leader(self):
        """Kills the leader with SIGKILL, and restarts it once the other brokers have elected its successor."""
        leader = self.leader()
        self.kill(leader)
        self.wait_for_quorum()
        self.restart(leader)


def report_kill(victim, done, total, unit):
    """Verifies that a kill has interrupted the work."""
    require(0 < done < total, f"the {victim} was not killed in the middle of the work: {done} of {total} {unit}")
    print(f"killed the {victim} after {done} of {total} {unit}", flush=True)


def readme(cluster):
    here = pathlib.Path(__file__).resolve().parent
    program = (here / "hello.rs").read_text().partition("\n\n")[2]
    require(f"no_run\n{program}```" in (here / "../../README.md").read_text(), "the README differs from hello.rs")

    for _ in range(2):
        hello = cluster.start_example("examples/hello")
        require(hello.wait(TIMEOUT_S) == 0, f"hello exited with code {hello.returncode}")
        expect_equal("printed words", hello.lines(), ["hello", "world"])
        expect_equal("stored words", cluster.values("words"), ["hello", "world"])
    print("two runs of the README's program have appended its records once")


def elected_producer(cluster):
    first = cluster.start_in_steps("tickets")
    step_until("the first ticket", first.lines, [first])
    second = cluster.start_in_steps("tickets")
    first.stop()
    written = len(cluster.values("tickets"))
    report_kill("first copy", written, TICKETS, "tickets")

    step_until("a ticket of the second copy", lambda: len(second.lines()) > written + 1, [second])
    cluster.kill_leader()
    report_kill("leader", len(cluster.values("tickets")), TICKETS, "tickets")
    cluster.finish([second])
    tickets = [f"ticket {number}" for number in range(TICKETS)]
    expect_equal("printed tickets", second.lines(), tickets)
    expect_equal("stored tickets", cluster.values("tickets"), tickets)
    print(f"the second copy has printed {TICKETS} tickets, each once and in order")


def append_and_tail(cluster):
    orders, invoices = lambda: cluster.values("orders"), lambda: cluster.values("invoices")
    tail, elected = cluster.start_example("examples/tail", "orders"), cluster.start_in_steps("orders")
    step_until("the first order", orders, [elected])
    step_until("the tail to print it", tail.lines, [tail])
    cluster.kill_leader()
    written = len(orders())
    report_kill("leader", written, ORDERS, "orders")

    step_until("an order at the new leader", lambda: len(orders()) > written, [elected])
    holder = cluster.rows("lock", "shop", "--show")[0]
    standbys = [cluster.start_in_steps("orders") for _ in range(2)]
    elected.stop()
    report_kill("elected producer", len(orders()), ORDERS, "orders")

    backlog = cluster.directory / "large-orders"
    backlog.write_text("".join(f"{order}\n" for order in LARGE_ORDERS))
    cluster.sequor("append", "--topic", "orders", "--producer", "wholesale", str(backlog))
    total = ORDERS + len(LARGE_ORDERS)

    # A standby takes over when the lease of the killed process ends. Revoking the lease saves the wait for its TTL.
    cluster.sequor("lease", "revoke", str(holder["lease"]))
    step_until("the first invoice", invoices, standbys)
    cluster.kill_leader()
    report_kill("leader", len(invoices()), total, "invoices")

    cluster.stop_stepping()
    step_until("the last invoice", lambda: min(len(tail.lines()), len(invoices())) >= total, [tail, *standbys], 0.3)
    for example in (tail, *standbys):
        example.require_running()
        example.stop()
    small_first = sorted(orders(), key=lambda order: order.startswith("large"))
    expect_equal("orders", small_first, [f"order {number}" for number in range(ORDERS)] + LARGE_ORDERS)
    expect_equal("invoices", invoices(), [f"invoice for {order}" for order in orders()])
    log = cluster.rows("tail", "--topic", "orders", "--from", "start")
    expect_equal("tail", tail.lines(), ["{offset}\t{producer}\t{value}".format_map(record) for record in log])
    print(f"the topics have {total} orders and their invoices, each once and in order")


def key_ranges(cluster):
    # The examples create their sequence. Another new one shows where it must start.
    start = int(cluster.sequor("ids", "allocate", "other"))
    processes = [cluster.start_in_steps("ranges", "users", str(RANGES_PER_PROCESS)) for _ in range(3)]
    for process in processes:
        step_until("the first range", process.lines, [process])
    cluster.kill_leader()
    total = len(processes) * RANGES_PER_PROCESS
    report_kill("leader", sum(len(process.lines()) for process in processes), total, "ranges")

    cluster.finish(processes)
    ranges = sorted(tuple(map(int, re.findall(r"\d+", line))) for process in processes for line in process.lines())
    end = start + total * IDS_PER_RANGE
    expect_equal("ranges", ranges, [(first, first + IDS_PER_RANGE - 1) for first in range(start, end, IDS_PER_RANGE)])
    expect_equal("the next id", cluster.sequor("ids", "allocate", "users").split(), [str(end)])
    print(f"{len(processes)} processes took {total} ranges without an overlap or a gap")


def throughput(cluster):
    records = lambda: cluster.values("throughput")
    example = cluster.start_in_steps("throughput")
    step_until("the first record", records, [example])
    cluster.kill_leader()
    written = len(records())

    cluster.finish([example])
    total = int(re.fullmatch(r"wrote (\d+) records", example.lines()[-1])[1])
    report_kill("leader", written, total, "records")
    expect_equal("records", records(), [f"record {number}" for number in range(total)])
    print(f"the log has the {total} records that the example reported, each once and in order")


def copy_into_table(cluster):
    database = ["sqlite3", "-bail", "-cmd", ".timeout 60000", f"{cluster.directory}/copy.db"]
    # A restored cluster differs from the original in its ID, which the example has stored with its position.
    example = cluster.start_example("examples/copy", *database)
    step_until("the first rows", example.lines, [example])
    example.stop()
    holder = cluster.rows("lock", "copy", "--show")[0]
    cluster.sequor("lease", "revoke", str(holder["lease"]))
    subprocess.run([*database, "UPDATE copied SET cluster = 'original'"], check=True)
    example = cluster.start_example("examples/copy", *database)
    require(example.wait(TIMEOUT_S) == 1 and not example.lines(), "copy continued at an offset of another cluster")
    print("copy refuses to continue at an offset of another cluster")


class Shop:
    """Replicas of the example service, and customers that send each order twice and repeat it after any failure."""

    def __init__(self, cluster):
        self.cluster, self.replicas, self.addresses, self.responses = cluster, {}, {}, {}
        self.carts, self.is_closing = itertools.count(), threading.Event()
        self.start_replica("a")
        self.start_replica("b")
        self.customers = [spawn(self.place_orders) for _ in range(4)]

    def start_replica(self, name):
        replica = self.replicas[name] = self.cluster.start_example("shop", name, "127.0.0.1:0")
        self.addresses[name] = step_until("the replica to listen", replica.lines, [replica])[0].split()[-1]

    def place_orders(self):
        while not self.is_closing.wait(0.05):
            cart = next(self.carts)
            self.responses[cart] = [self.order(cart), self.order(cart)]

    def order(self, cart):
        body = json.dumps({"item": "tea", "cents": cart})
        while True:
            connection = http.client.HTTPConnection(self.addresses[random.choice("ab")], timeout=2)
            with contextlib.closing(connection), contextlib.suppress(OSError, http.client.HTTPException):
                connection.request("PUT", f"/orders/{cart}", body, {"content-type": "application/json"})
                if (response := connection.getresponse()).status in (200, 201):
                    return json.load(response)

    def wait_for_invoices(self, count):
        has_enough = lambda: len(self.cluster.values("shop/invoices")) >= count
        step_until(f"{count} invoices", has_enough, self.replicas.values(), 0.5)

    def active_replica(self):
        """Waits until new orders are billed, and returns the name of the replica that bills them."""
        self.wait_for_invoices(len(self.responses) + 20)
        return self.cluster.rows("lock", "@group/shop-billing", "--show")[0]["value"]

    def terminate(self, name):
        self.replicas[name].terminate()
        require(self.replicas[name].wait(TIMEOUT_S) == 0, f"replica {name} has failed after SIGTERM")


def service(cluster):
    shop = Shop(cluster)
    shop.replicas[name := shop.active_replica()].stop()
    shop.start_replica(name)
    cluster.kill_leader()
    shop.terminate(name := shop.active_replica())
    shop.start_replica(name)

    shop.active_replica()
    with paused(*map(cluster.running.get, cluster.brokers)):
        time.sleep(OUTAGE_S)

    active = shop.active_replica()
    shop.is_closing.set()
    wait_for("the last responses", lambda: not any(customer.is_alive() for customer in shop.customers))
    shop.wait_for_invoices(len(shop.responses))
    for name in sorted("ab", key=active.__eq__):
        shop.terminate(name)

    orders = [json.loads(value) for value in cluster.values("shop/orders")]
    by_cart = sorted(orders, key=lambda order: order["purchase"]["cents"])
    expect_equal("responses", [shop.responses[cart] for cart in sorted(shop.responses)], [[it, it] for it in by_cart])
    require(len({order["id"] for order in orders}) == len(orders), "two orders have the same id")
    invoices = [{"number": n, "order": it["id"], "cents": it["purchase"]["cents"]} for n, it in enumerate(orders, 1)]
    expect_equal("invoices", [json.loads(value) for value in cluster.values("shop/invoices")], invoices)
    print(f"{len(orders)} repeated orders were recorded and billed once, under kills, SIGTERM and an outage")


def main():
    parser = argument_parser(__doc__)
    parser.add_argument("programs", type=os.path.realpath)
    parser.add_argument("--service", dest="uses", action="append_const", const=service)
    parser.add_argument("--readme", dest="uses", action="append_const", const=readme)
    parser.add_argument("--elected", dest="uses", action="append_const", const=elected_producer)
    arguments = parser.parse_args()
    programs = arguments.programs
    require(os.path.exists(f"{programs}/examples/tickets"), f"{programs}/examples/tickets does not exist: see --help")
    with scratch_directory("sequor-examples") as directory, ExampleCluster(directory, programs) as cluster:
        for use in arguments.uses or [append_and_tail, key_ranges, throughput, copy_into_table]:
            use(cluster)


main()
