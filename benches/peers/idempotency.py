#!/usr/bin/env python3
"""Counts how often DBOS, Powertools and sequor charge an order that is sent twice.

docs/python-reference.md has the results.

    pip install ./client/python dbos==3.9.0 aws-lambda-powertools==3.42.1 boto3 redis
    benches/peers/idempotency.py

Each request runs in a new process. Requires `redis-server`. DBOS uses its default database, SQLite.
"""
import asyncio, os, signal, subprocess, sys, tempfile, time
from pathlib import Path

CASES = {  # The fault of the first request, the amount of the second one, and the seconds between them.
    "killed after the charge": ("kill", 450, 0),
    "killed, and the key has expired": ("kill", 450, 11),
    "timeout after the charge": ("timeout", 450, 0),
    "same key, another amount": ("none", 999, 0),
    "async function": ("async", 450, 0),
}


def charge(cents):
    with open("charges", "a") as file:
        print(cents, file=file)
    if os.environ["FAULT"] == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
    if os.environ["FAULT"] == "timeout":
        raise TimeoutError
    return cents


async def charge_async(cents):
    return charge(cents)


def with_dbos(key, cents, work):
    from dbos import DBOS, SetWorkflowID

    DBOS(config={"name": "shop", "log_level": "ERROR"})
    step = DBOS.step()(work)

    @DBOS.workflow()
    def pay(cents):
        return step(cents)

    @DBOS.workflow()
    async def pay_async(cents):
        return await step(cents)

    DBOS.launch()
    with SetWorkflowID(key):
        return pay(cents) if work is charge else asyncio.run(pay_async(cents))


def with_powertools(key, cents, work):
    from aws_lambda_powertools.utilities.idempotency import IdempotencyConfig, idempotent_function
    from aws_lambda_powertools.utilities.idempotency.persistence.cache import CachePersistenceLayer
    from redis import Redis

    store = CachePersistenceLayer(client=Redis(unix_socket_path="../redis.sock", decode_responses=True))
    # The default expiry is an hour.
    config = IdempotencyConfig(event_key_jmespath="key", payload_validation_jmespath="cents", expires_after_seconds=10)
    once = idempotent_function(data_keyword_argument="order", persistence_store=store, config=config)

    @once
    def pay(order):
        return work(order["cents"])

    @once
    async def pay_async(order):
        return await work(order["cents"])

    order = {"key": key, "cents": cents}
    return pay(order=order) if work is charge else asyncio.run(pay_async(order=order))


def with_sequor(key, cents, work):
    import pysequor

    pay = pysequor.Client().once(key=key, ttl=1)(work)
    return pay(cents) if work is charge else asyncio.run(pay(cents))


def request(library, key, cents):
    try:
        work = charge_async if os.environ["FAULT"] == "async" else charge
        print("returns", globals()[f"with_{library}"](key, int(cents), work), flush=True)
    except Exception as error:
        print("raises", type(error).__name__, flush=True)
    os._exit(0)


def compare(root):
    for library in "dbos", "powertools", "sequor":
        for number, (case, (fault, cents, pause)) in enumerate(CASES.items()):
            directory = root / f"{library}-{number}"
            directory.mkdir()

            def send(fault, cents):
                command = [sys.executable, os.path.abspath(__file__), library, directory.name, str(cents)]
                environment = os.environ | {"FAULT": fault}
                done = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True)
                return done.stdout.strip() or f"exits with {done.returncode}"

            first = send(fault, 450)
            time.sleep(pause)
            second = send("async" if fault == "async" else "none", cents)
            charges = (directory / "charges").read_text().split() if (directory / "charges").exists() else []
            print(f"{library:11}{case:33}charges: {len(charges)}   first {first}, second {second}", flush=True)


def main():
    from pysequor.testing import Cluster

    with tempfile.TemporaryDirectory() as root, Cluster(f"{root}/sequor", brokers=1) as cluster, cluster.redirect():
        serve = ["redis-server", "--port", "0", "--unixsocket", "redis.sock"]
        with subprocess.Popen(serve, cwd=root, stdout=subprocess.DEVNULL) as redis:
            try:
                compare(Path(root))
            finally:
                redis.kill()


if __name__ == "__main__":
    request(*sys.argv[1:]) if sys.argv[1:] else main()
