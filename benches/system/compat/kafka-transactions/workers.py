"""Supervises the workers, decides how each of their transactions ends, and records what they report.

A worker is `start.* transform` of a client in `../kafka-clients`, with the client id $WORKER. It reads numbers from the
topic $NAME, in the group $NAME. Its transactional ids start with `$NAME-`. For each transaction, it

1. prints `begin` and the numbers;
2. reads a line with the number of this attempt and one of `PLANS`;
3. sends `N ATTEMPT` for each number N to the partition N modulo $PARTITIONS of `$NAME-results`, and its offsets;
4. prints `committed` or `aborted`, unless its library reports a fatal error. It may exit then.

With the plan `abort-early`, it sends no offsets. If its library can abort while records are in flight, it does not wait
for them, but prints `sent` and reads another line.
"""
import contextlib, dataclasses, itertools, logging, random, threading, time

from harness import spawn
from harness.drivers import KAFKA_CLIENTS

# The weight of each plan.
PLANS = {"commit": 7, "abort": 2, "abort-early": 1}
THROTTLE_S = 0.15
# Some libraries block forever after certain faults. Their requests time out after up to 40 s.
STUCK_AFTER_S = 50

log = logging.getLogger("workers")
attempt_numbers = itertools.count()


@dataclasses.dataclass
class Attempt:
    number: int
    inputs: list[int]
    plan: str
    outcome: str = "unknown"


def reply(process, *words):
    with contextlib.suppress(BrokenPipeError):
        print(*words, file=process.stdin, flush=True)


class Worker:
    """Runs within a `with` statement, and is restarted if it exits or is stuck."""

    def __init__(self, name, environment, directory):
        self.name = name
        self.environment = environment | {"WORKER": name}
        self.log_file = f"{directory}/{name}.log"
        self.attempts = []
        self.exits = 0
        self.times_stuck = 0
        self.is_paused = False
        self.kill_after_transaction = False
        # While this is an event, each transaction waits for it, and then aborts early.
        self.early_abort = None
        self.stopped = threading.Event()
        self.lock = threading.Lock()

    def __enter__(self):
        self.start()
        spawn(self.supervise)
        return self

    def __exit__(self, *_):
        with self.lock:
            self.stopped.set()
            self.process.stop()

    def start(self):
        self.process = KAFKA_CLIENTS.start(self.environment["NAME"], ["transform"], self.environment, self.log_file)
        self.last_heard = time.monotonic()
        spawn(self.converse, self.process)

    def supervise(self):
        while not self.stopped.wait(0.2):
            with self.lock:
                if self.is_paused or self.stopped.is_set():
                    self.last_heard = time.monotonic()
                elif (status := self.process.poll()) is not None:
                    log.info("%s has ended with status %s", self.name, status)
                    self.exits += status >= 0
                    self.start()
                elif time.monotonic() - self.last_heard > STUCK_AFTER_S:
                    log.info("%s is stuck", self.name)
                    self.times_stuck += 1
                    self.process.stop()

    def converse(self, process):
        for word, *inputs in map(str.split, process.stdout):
            self.last_heard = time.monotonic()
            if word == "begin":
                plan, = random.choices(list(PLANS), PLANS.values())
                if early_abort := self.early_abort:
                    plan = "abort-early"
                attempt = Attempt(next(attempt_numbers), list(map(int, inputs)), plan)
                time.sleep(THROTTLE_S)
                self.attempts.append(attempt)
                reply(process, attempt.number, plan)
            elif word == "sent":
                if early_abort:
                    early_abort.wait()
                else:
                    time.sleep(random.uniform(0, 0.05))
                reply(process, "abort")
            else:
                attempt.outcome = word
                if self.kill_after_transaction:
                    self.kill_after_transaction = False
                    process.kill()
            log.debug("%s: %s", self.name, attempt)
        with contextlib.suppress(BrokenPipeError):
            process.stdin.close()
