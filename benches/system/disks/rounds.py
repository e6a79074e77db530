"""Random rounds. In each, a follower falls behind, all brokers lose power, and one disk may be damaged."""
import random, time

from client import LARGE_RECORD_BYTES, Client
from cluster import DURABLE_END_LAG_S, LONG_ABSENCE_S
from harness import wait_for
from volume import all_pages, used_pages

# idle:  the cut comes after the durable end is recorded. The damaged and the lagging broker start without the third.
# busy:  the cut comes under load, so the damage may be beyond the recorded end. All brokers start together.
# power: the cut comes under load, and nothing is damaged. One broker may stay down.
KINDS = ["idle", "busy", "power"]
DAMAGE_KINDS = ["garbage", "zeroed", "stale", "unreadable"]
# Long enough for a start and an election.
SHORT_ABSENCE_S = 2
# A broker does not repair these files: it exits, and must be replaced.
IRREPARABLE_FILES = {"identity", "pins"}


class Rounds:
    """The rounds of one cluster. Damage can stay undetected for several rounds, so it is always on the same disk."""

    def __init__(self, cluster, totals, seed):
        self.cluster = cluster
        self.totals = totals
        self.client = Client(cluster)
        self.damaged = random.Random(seed).choice(cluster.brokers)
        self.has_lost_broker = False
        self.client.fill_segments(1)

    def run(self, kind, seed, events):
        """Runs one round, and adds a description of each step to `events`."""
        cluster = self.cluster
        self.events = events
        rng = random.Random(seed)
        lagging, intact = rng.sample(cluster.others(self.damaged), 2)
        self._write_and_cut_power(kind, rng, lagging)
        if kind != "power":
            self._damage(random.Random(rng.random()))
        if self.has_lost_broker:
            cluster.start_brokers(lagging, intact)
            self.client.check()
            cluster.start_brokers(self.damaged)
            wait_for(f"the exit of {self.damaged}", cluster.running[self.damaged].poll, timeout_s=30)
            return

        if rng.random() < 0.2:
            events.append("second cut in the recovery")
            cluster.start_brokers(*cluster.brokers)
            time.sleep(rng.uniform(0, 0.8))
            self._cut_power(rng, *cluster.brokers)
        if kind == "idle":
            cluster.start_brokers(self.damaged, lagging)
            events.append(f"{intact} starts late")
            if not self.client.check_if_available(LONG_ABSENCE_S if rng.random() < 0.2 else SHORT_ABSENCE_S):
                events.append("the others waited")
                self.totals["waits"] += 1
        elif kind == "power" and rng.random() < 0.3:
            absent = rng.choice(cluster.brokers)
            events.append(f"{absent} stays down")
            cluster.start_brokers(*cluster.others(absent))
            self.client.check()
        cluster.start_brokers(*cluster.others(*cluster.running))
        cluster.wait_until_ready()
        self.client.check()

    def _cut_power(self, rng, *names):
        self.totals["dropped pages"] += self.cluster.cut_power(rng, *names)

    def _write_and_cut_power(self, kind, rng, lagging):
        cluster = self.cluster
        cluster.transfer_leadership(rng.choice(cluster.others(lagging)))
        if kind != "power" or rng.random() < 0.5:
            self.events.append(f"{lagging} lags")
            self._cut_power(rng, lagging)
        with self.client.writing(rng.choice([20, 20, 20, 700, 10_000, LARGE_RECORD_BYTES])) as wait_for_records:
            wait_for_records(rng.randint(5, 40))
            if kind != "idle":
                self._cut_power(rng, *cluster.running)
        if kind == "idle":
            time.sleep(DURABLE_END_LAG_S)
            self._cut_power(rng, *cluster.running)

    def _damage(self, rng):
        kind = rng.choice(DAMAGE_KINDS)
        target = rng.choices(["tail", "file", "both"], [5, 3, 2])[0]
        newest = self.cluster.newest_segment(self.damaged)
        if target != "file":
            self._damage_pages(rng, newest, used_pages(newest)[-rng.choice([1, 1, 2, 3, 8, 32]):], kind)
        # A disk that returns old versions of several files is a reverted machine, which its broker cannot detect.
        if target == "file" or (target == "both" and kind != "stale"):
            files = sorted(file for file in self.cluster.data(self.damaged).iterdir() if all_pages(file))
            # A stale page of an irreparable file may be a valid older version, with which the broker does not exit.
            irreparable_weight = 0 if kind == "stale" else 0.2
            weights = [irreparable_weight if file.name in IRREPARABLE_FILES else 1 for file in files]
            # A file may have no page that this damage changes.
            for file in rng.choices(files, weights, k=10):
                pages = rng.choice([used_pages(file) or all_pages(file), all_pages(file)])
                start = rng.choice([0, rng.choice(pages), rng.choice(pages)])
                if self._damage_pages(rng, file, pages[start:start + rng.choice([1, 1, 4, 32])], kind):
                    self.has_lost_broker = file.name in IRREPARABLE_FILES
                    break

    def _damage_pages(self, rng, file, pages, kind):
        count = self.cluster.volumes[self.damaged].damage(file, pages, kind, rng.random())
        if count:
            self.events.append(f"{kind} pages {pages[0]}-{pages[-1]} of {self.damaged}/{file.name}")
            self.totals["damaged pages"] += count
        return count
