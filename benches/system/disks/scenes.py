"""Scenes with one specific fault each. A scene gets a new cluster, its client, and a random number generator."""
import collections, os, shutil

from client import LARGE_RECORD_BYTES, Violation
from cluster import FIRST_PORT, LONG_ABSENCE_S, MIB, RECOVERY_TIMEOUT_S, SEGMENT_BYTES, CommandFailure
from device import PAGE_BYTES
from harness import Failure, paused, poll, require, wait_for
from volume import MKFS, evict, read_page, used_pages

REPAIR_TIMEOUT_S = 30
# A spare segment that was still missing at the start, and the records and metadata.
GROWTH_BYTES_MAX = SEGMENT_BYTES + 6 * MIB

Scene = collections.namedtuple("Scene", "run file_systems brokers")
SCENES = {}


def scene(file_systems=tuple(MKFS), brokers=3):
    def register(function):
        SCENES[function.__name__.replace("_", "-")] = Scene(function, file_systems, brokers)
        return function

    return register


@scene()
def control(cluster, client, rng):
    """Brokers without fsync and fdatasync lose acknowledged writes, and the test detects that."""
    cluster.kill(*cluster.brokers)
    cluster.start_brokers(*cluster.brokers, wrapper=["eatmydata"])
    cluster.wait_until_ready()
    for name, volume in cluster.volumes.items():
        cluster.wait_until_idle(name)
        volume.sync()
    client.append(9)
    client.allocate_id()
    cluster.cut_power(rng, *cluster.brokers)
    cluster.start_brokers(*cluster.brokers)

    def violation(check):
        try:
            check()
        except Violation as error:
            return error
        raise Failure(f"{check.__name__} has found no violation")

    return f"as expected, {violation(client.check_records)}, and {violation(client.allocate_id)}"


@scene()
def damaged_tail(cluster, client, rng):
    """A broker with garbage at the end of its log forms no quorum with a lagging one, and repairs itself later."""
    intact, damaged, lagging = cluster.brokers
    cluster.kill(lagging)
    client.append(9)
    for _ in range(9):
        client.allocate_id()
    cluster.wait_until_idle(damaged, 1)
    cluster.cut_power(rng, intact, damaged)

    file = cluster.newest_segment(damaged)
    # The last page may have only a sync marker, whose loss is harmless.
    require(cluster.volumes[damaged].damage(file, used_pages(file)[-2:], "garbage"), "nothing was damaged")
    cluster.start_brokers(damaged, lagging)
    require(not client.check_if_available(LONG_ABSENCE_S), "the cluster has served without the intact broker")
    cluster.start_brokers(intact)
    cluster.wait_until_ready()
    client.check_follower(damaged)


def used_bytes(cluster):
    return {name: volume.used_bytes() for name, volume in cluster.volumes.items()}


def require_little_growth(cluster, before):
    def growth():
        return max(used - before[name] for name, used in used_bytes(cluster).items())

    is_small = poll(lambda: growth() <= GROWTH_BYTES_MAX, 10)
    result = f"the used space of a volume has grown by {growth() / MIB:.1f} MiB"
    require(is_small, result)
    return result


@scene()
def truncations(cluster, client, rng):
    """A leader that is cut off from its peers six times does not lose a segment of space each time."""
    leader = cluster.brokers[0]
    ports = f"{FIRST_PORT + 1}-{FIRST_PORT + 2}"
    partition = ["table ip partition { chain input { type filter hook input priority 0",
                 f"udp sport {FIRST_PORT} udp dport {ports} drop", f"udp sport {ports} udp dport {FIRST_PORT} drop",
                 "}", "}"]
    before = used_bytes(cluster)
    # Each truncation starts a segment. A partition causes none if the leader gets no write in time.
    segments = {cluster.newest_segment(leader)}

    def partition_leader():
        cluster.transfer_leadership(leader)
        with client.writing(20, pause_s=0.03) as wait_for_records:
            wait_for_records(1)
            cluster.run(["nft", "-f", "-"], lines=partition)
            try:
                wait_for_records(3)
            finally:
                cluster.run(["nft", "delete table ip partition"])
        cluster.wait_until_ready()
        segments.add(cluster.newest_segment(leader))
        return len(segments) > 6

    wait_for("six truncations", partition_leader, 0)
    client.check_follower(leader)
    return require_little_growth(cluster, before)


@scene()
def torn_writes(cluster, client, rng):
    """A broker with six torn writes does not lose a segment of space for each."""
    name = cluster.brokers[0]
    before = used_bytes(cluster)
    for _ in range(6):
        cluster.kill(name)
        file = cluster.newest_segment(name)
        with open(file, "r+b") as opened:
            opened.seek(len(used_pages(file)) * PAGE_BYTES)
            opened.write(rng.randbytes(PAGE_BYTES))
        cluster.start_brokers(name)
        cluster.wait_until_ready()
        client.append(3)
        cluster.wait_until_idle(name)
    client.check_follower(name)
    return require_little_growth(cluster, before)


def damage_page(cluster, name, file, page, kind):
    """Returns a function that waits until the broker has repaired the page."""
    require(cluster.volumes[name].damage(file, [page], kind), f"page {page} of {file} is not on the device")
    damaged = read_page(file, page)

    def is_repaired():
        cluster.require_running()
        return not file.exists() or read_page(file, page) != damaged

    return lambda: wait_for(f"the repair of {name}/{file.name}", is_repaired, timeout_s=REPAIR_TIMEOUT_S)


def verify_disks(cluster, client, rng):
    cluster.wait_until_ready()
    client.append(1)
    client.check()
    cluster.cut_power(rng, *cluster.brokers)
    cluster.sequor("wal", "verify", *map(cluster.data, cluster.brokers))


def restart_with_unreadable_page(cluster, client, rng, name, file, page=10):
    wait_for(f"a write to {file}", lambda: cluster.volumes[name].locate(file, page), timeout_s=REPAIR_TIMEOUT_S)
    cluster.wait_until_idle(name)
    cluster.volumes[name].sync()
    cluster.cut_power(rng, name)
    wait_for_repair = damage_page(cluster, name, file, page, "unreadable")
    cluster.start_brokers(name)
    wait_for_repair()
    verify_disks(cluster, client, rng)


@scene()
def unreadable_newest(cluster, client, rng):
    """A broker starts with an unreadable page in its newest segment, and repairs it."""
    name = cluster.brokers[0]
    client.append(20, PAGE_BYTES)
    restart_with_unreadable_page(cluster, client, rng, name, cluster.newest_segment(name))


@scene()
def unreadable_spare(cluster, client, rng):
    """A broker starts with an unreadable page in an empty spare segment, and replaces it."""
    name = cluster.brokers[0]
    client.append(9)
    spare = cluster.segments(name)[-1]
    page = 10
    # An unwritten page is never read from the device. A file system without fallocate has written zeros there.
    wait_for(f"the header of {spare}", lambda: used_pages(spare))
    with open(spare, "r+b") as file:
        os.pwrite(file.fileno(), bytes(PAGE_BYTES), page * PAGE_BYTES)
        os.fsync(file.fileno())
    restart_with_unreadable_page(cluster, client, rng, name, spare, page)


@scene()
def unreadable_sealed(cluster, client, rng):
    """A reader reaches an unreadable page in a sealed segment. The broker survives, and repairs it at once."""
    name = cluster.brokers[0]
    client.fill_segments(1)
    # A graceful shutdown writes a checkpoint, so the next process does not map the pages of the sealed segment.
    cluster.running[name].terminate()
    cluster.running.pop(name).require_success()
    # The scrub must not find the damage before the reader does.
    cluster.start_brokers(name, wrapper=["env", "SEQUOR_SCRUB_MINUTES=525600"])
    cluster.wait_until_ready()
    cluster.wait_until_idle(name)

    file = max(cluster.segments(name), key=lambda file: len(used_pages(file)))
    wait_for_repair = damage_page(cluster, name, file, len(used_pages(file)) // 2, "unreadable")
    evict(file)
    client.check_follower(name)
    wait_for_repair()
    verify_disks(cluster, client, rng)


@scene()
def cached_bit_flip(cluster, client, rng):
    """The scrub finds a flipped bit on the device, although the page cache has the intact page."""
    name = cluster.brokers[0]
    cluster.kill(name)
    cluster.start_brokers(name, wrapper=["env", "SEQUOR_SCRUB_MINUTES=0"])
    cluster.wait_until_ready()
    cluster.transfer_leadership(name)
    client.append(3, LARGE_RECORD_BYTES)
    file = cluster.newest_segment(name)
    file.read_bytes()
    with paused(cluster.running[name]):
        wait_for_repair = damage_page(cluster, name, file, len(used_pages(file)) // 2, "flipped")
    wait_for_repair()
    verify_disks(cluster, client, rng)


@scene(file_systems=("xfs", "btrfs"))
def full_cluster(cluster, client, rng):
    """Brokers on full copy-on-write volumes reject appends, serve reads, restart, and accept a trim."""
    client.fill_segments(5)
    # XFS copies on write only the blocks that two files share.
    copies = {name: volume.path / "copy" for name, volume in cluster.volumes.items() if cluster.file_system == "xfs"}
    for name, volume in cluster.volumes.items():
        cluster.wait_until_idle(name, 1)
        if name in copies:
            cluster.run(["cp", "-a", "--reflink=always", cluster.data(name), copies[name]])
        volume.fill()

    def is_append_rejected():
        try:
            client.append(10, LARGE_RECORD_BYTES, timeout_s=3)
            return False
        except CommandFailure as error:
            return "disk is full" in str(error) or "disk of a broker is full" in str(error)

    wait_for("an append to be rejected for a full disk", is_append_rejected, 0, RECOVERY_TIMEOUT_S)
    client.check_records()
    cluster.require_running()
    cluster.restart(*cluster.brokers)
    client.check_records()

    start = max(client.records)
    cluster.sequor("trim", "--before", start, "--no-wait")
    # A copy keeps the blocks of the trimmed segments.
    for copy in copies.values():
        shutil.rmtree(copy)
    client.append(9)
    cluster.wait_until_ready()
    client.check_records(start)


@scene(file_systems=("xfs", "btrfs"), brokers=1)
def full_broker(cluster, client, rng):
    """A single broker on a full copy-on-write volume does the same."""
    full_cluster(cluster, client, rng)
