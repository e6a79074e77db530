#!/usr/bin/env python3
"""Chaos test of `once` in a FastAPI service: a bank without idempotency keys charges each order exactly once.

    pip install ./client/python fastapi uvicorn
    benches/system/chaos/orders.py [--orders 2000] [--seed 1] [--unprotected]

Two servers share three brokers. Each order is sent twice, to random servers. The faults:

- The bank books some charges only after the server's request has timed out, drops some requests before booking them,
  and some responses afterwards. Some of its lookups fail.
- The servers cancel some handlers with `asyncio.wait_for`.
- The servers and the leading broker are killed with SIGKILL.

Afterwards, each order that has no receipt is sent again, which runs its check. `--orders 100` is the short form.
`--unprotected` sets the grace period to zero, to show that the test detects double charges.
"""
import argparse, asyncio, collections, http.client, http.server, json, random, socket, subprocess, sys, tempfile
import threading, time, urllib.error, urllib.request
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal
from uuid import UUID, uuid4

import pysequor as sequor
from pysequor.testing import Cluster

# In seconds. A late charge arrives after the server has given up, but within the grace period.
BANK_TIMEOUT, LATE_CHARGE, GRACE = 0.5, 1.5, 6
CONCURRENT_ORDERS = 50
REQUESTS_PER_KILL = 100


def request(url, body=None, timeout=60):
    data = None if body is None else json.dumps(body).encode()
    sent = urllib.request.Request(url, data, {"Content-Type": "application/json"})
    with urllib.request.urlopen(sent, timeout=timeout) as response:
        return json.load(response)


def serve(descriptor, bank, grace):
    """Runs the service. It charges even orders with a plain function, and odd ones with a coroutine."""
    import fastapi, pydantic, uvicorn

    class Order(pydantic.BaseModel):
        id: int
        amount: Decimal

    class Receipt(pydantic.BaseModel):
        charge: UUID
        amount: Decimal

    app, client = fastapi.FastAPI(), sequor.aio.Client()

    def find_charge(order: Order):
        charges = request(f"{bank}/{order.id}")
        return sequor.Done(Receipt(**charges[0])) if charges else False

    def post(order: Order, timeout: float = BANK_TIMEOUT) -> Receipt:
        return Receipt(**request(f"{bank}/{order.id}", {"amount": str(order.amount)}, timeout))

    async def post_in_thread(order: Order) -> Receipt:
        # The timeout abandons the thread, which keeps talking to the bank.
        return await asyncio.wait_for(asyncio.to_thread(post, order, 60), BANK_TIMEOUT)

    once = client.once(key="charge/{order.id}", check=find_charge, grace=float(grace), ttl=2)
    charge = [once(post), once(post_in_thread)]

    @app.post("/orders")
    async def create(order: Order, timeout: float) -> Receipt:
        try:
            return await asyncio.wait_for(charge[order.id % 2](order), timeout)
        except sequor.Conflict as error:
            raise fastapi.HTTPException(409, str(error))
        except asyncio.TimeoutError:
            raise fastapi.HTTPException(504)
        except (sequor.Error, OSError, http.client.HTTPException) as error:
            raise fastapi.HTTPException(503, str(error))

    uvicorn.run(app, fd=int(descriptor), log_level="warning")


class Bank(http.server.ThreadingHTTPServer):
    request_queue_size = 1024

    def __init__(self):
        super().__init__(("127.0.0.1", 0), BankHandler)
        self.charges, self.faults, self.is_faulty = collections.defaultdict(list), collections.Counter(), True

    def handle_error(self, *_):
        """Ignores the connections that the servers have abandoned."""

    def fault(self, **chances):
        """Returns the name of one of the faults at random, or None."""
        fault = random.choices([*chances, None], [*chances.values(), 1 - sum(chances.values())])[0]
        if fault and self.is_faulty:
            self.faults[fault] += 1
            return fault


class BankHandler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        if not self.server.fault(failed_lookups=0.1):
            self.respond(self.server.charges[int(self.path[1:])])

    def do_POST(self):
        charge = json.loads(self.rfile.read(int(self.headers["Content-Length"]))) | {"charge": str(uuid4())}
        fault = self.server.fault(late_charges=0.15, lost_requests=0.05, lost_responses=0.05)
        time.sleep(LATE_CHARGE if fault == "late_charges" else random.uniform(0, 0.1))
        if fault != "lost_requests":
            self.server.charges[int(self.path[1:])].append(charge)
        if fault not in ("lost_requests", "lost_responses"):
            self.respond(charge)

    def respond(self, body):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())

    def log_message(self, *_):
        pass


class Server:
    """A process of the service. Its socket stays open while it restarts."""

    def __init__(self, arguments, log):
        self.socket, self.process = socket.create_server(("127.0.0.1", 0), backlog=1024), None
        self.url, self.arguments, self.log = f"http://127.0.0.1:{self.socket.getsockname()[1]}", arguments, log
        self.restart()

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()

    def restart(self):
        self.kill()
        command = [sys.executable, __file__, "serve", str(self.socket.fileno()), *self.arguments]
        self.process = subprocess.Popen(command, pass_fds=[self.socket.fileno()], stderr=self.log)


def run(orders, cluster, bank, servers):
    receipts, responses, kills = collections.defaultdict(list), collections.Counter(), collections.Counter()
    kills_due = threading.Semaphore(0)

    def send(order, timeout=60):
        body = {"id": order, "amount": f"{order}.50"}
        try:
            receipts[order].append(request(f"{random.choice(servers).url}/orders?timeout={timeout}", body, 120))
            responses[200] += 1
        except urllib.error.HTTPError as error:
            responses[error.code] += 1
        except (OSError, http.client.HTTPException, ValueError):
            responses["disconnected"] += 1

    def send_with_faults(number):
        if number % REQUESTS_PER_KILL == REQUESTS_PER_KILL // 2:
            kills_due.release()
        send(number // 2, random.uniform(0, 0.3) if random.random() < 0.3 else 60)

    def nemesis():
        while kills_due.acquire() and bank.is_faulty:
            if random.random() < 0.2:
                cluster.restart(cluster.leader())
                kills["leaders"] += 1
            else:
                random.choice(servers).restart()
                kills["servers"] += 1

    client = cluster.client()
    with ThreadPoolExecutor(2 * CONCURRENT_ORDERS + 1) as pool:
        killing = pool.submit(nemesis)
        try:
            list(pool.map(send_with_faults, range(2 * orders)))
        finally:
            bank.is_faulty = False
            kills_due.release()
        killing.result()
        print(f"faults: {dict(bank.faults)}, killed: {dict(kills)}\nresponses: {dict(responses)}")
        unknown = client.tasks("charge/", only_unknown=True)
        print(f"before the checks: {sum(map(bool, receipts.values()))} orders have a receipt, {len(unknown)} unknown")
        # The bank may still time out on a busy machine.
        for _ in range(5):
            list(pool.map(send, [order for order in range(orders) if not receipts[order]]))
    time.sleep(LATE_CHARGE)

    charges = collections.Counter(len(bank.charges[order]) for order in range(orders))
    states = collections.Counter(task.state for task in client.tasks("charge/"))
    wrong = sum(not receipts[it] or any([one] != bank.charges[it] for one in receipts[it]) for it in range(orders))
    print(f"orders by number of charges: {dict(charges)}, tasks: {dict(states)}, wrong or missing receipts: {wrong}")
    is_expected = responses.keys() <= {200, 503, 504, "disconnected"}
    return charges == {1: orders} and states == {"done": orders} and wrong == 0 and is_expected


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--orders", type=int, default=2000)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--unprotected", action="store_true")
    options = parser.parse_args()
    random.seed(options.seed)
    bank, servers = Bank(), []
    threading.Thread(target=bank.serve_forever, daemon=True).start()
    arguments = [f"http://127.0.0.1:{bank.server_port}", "0" if options.unprotected else str(GRACE)]
    with tempfile.TemporaryDirectory() as root, Cluster(f"{root}/cluster") as cluster, cluster.redirect():
        with open(f"{root}/servers.log", "a+") as log:
            try:
                servers += Server(arguments, log), Server(arguments, log)
                has_passed = run(options.orders, cluster, bank, servers)
            finally:
                for server in servers:
                    server.kill()
            if not has_passed:
                log.seek(0)
                sys.exit(f"{log.read()[-2000:]}\nFAILED")
    print("each order was charged once")


if __name__ == "__main__":
    serve(*sys.argv[2:]) if sys.argv[1:2] == ["serve"] else main()
