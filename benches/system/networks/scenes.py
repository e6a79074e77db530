"""The scenes, and their targets. docs/testing.md describes them.

A scene is a function of a `Trial`. It runs once for each system, and reports its measurements with their targets. The
targets apply only to sequor.
"""
import filecmp, json, time

import linearizability
from harness import Failure
from network import SCRATCH, Network, poll, wait_for
from systems import LOCK_TTL_S, RECORD_BYTES, REQUEST_TIMEOUT_S, Etcd, Sequor, SmallWriter, write_input

MB = 1_000_000
# The port of a TCP proxy differs from the servers' port, as that of a port-forward usually does.
PROXY_PORT = 17400


class Trial:
    """One run of a scene on one system."""

    def __init__(self, system, is_short, seed):
        self.is_short, self.is_sequor, self.seed = is_short, system == "sequor", seed
        self.network = Network()
        self.hosts = self.network.hosts
        self.cluster = (Sequor if self.is_sequor else Etcd)(self.network)
        # How long a transfer or a recovery may take before it counts as failed.
        self.timeout_s = self.choose(full=120, short=50)

    def choose(self, full, short):
        return short if self.is_short else full

    def report(self, name, value, **target):
        """Reports a measurement. Its target is `at_most`, `at_least`, or `times_etcd` (at most)."""
        print(json.dumps({"name": name, "value": value, **target}), flush=True)

    def report_seconds(self, name, seconds, **target):
        """Reports a duration. The short form runs on busy machines, so it has no targets for durations."""
        self.report(f"{name}, s", round(seconds, 1), **self.choose(full=target, short={}))

    def report_failures(self, name, outcomes):
        """Reports how many outcomes are not None, and what they say."""
        failures = [outcome for outcome in outcomes if outcome]
        self.report(name, len(failures), at_most=0, notes=failures)

    def report_transfer(self, size, mbit, seconds, transferred):
        self.report_seconds("transfer", seconds, at_most=round(1.5 * size * 8 / (mbit * MB), 1))
        self.report("bytes on the link per byte", round(transferred / size, 2), at_least=1, at_most=1.3)


def run_import(trial, client, size, processes=1, flags=()):
    """Imports `size` bytes in total, and returns the seconds that it took."""
    paths = [write_input(size // processes) for _ in range(processes)]
    start = time.monotonic()
    imports = [client.start_import(path, *flags) for path in paths]
    trial.report_failures("failed imports", [process.failure(trial.timeout_s) for process in imports])
    return time.monotonic() - start


def connect(client):
    if not client.connect():
        raise Failure(f"a client on {client.host.name} cannot write")


def import_beside_others(trial, importer, other, size, import_target, write_target=None, **options):
    """Imports `size` bytes, while the client `other` holds a lock and writes small values."""
    connect(other)
    release_lock = other.hold_lock()
    term, writer = trial.cluster.term(), SmallWriter(other)
    trial.report_seconds("import", run_import(trial, importer, size, **options), **import_target)
    trial.report_seconds("longest small write", writer.stop(), **write_target or {})
    trial.report_failures("lost locks", [release_lock()])
    # On a busy machine, a broker that gets no processor time can cause an election. Bulk data causes many.
    trial.report("new terms", trial.cluster.term() - term, at_most=trial.choose(full=0, short=1))


def run_commands(trial, client, rounds=1):
    """Runs a command of each kind `rounds` times, and starts a long-lived client."""
    deadline = time.monotonic() + 2 * REQUEST_TIMEOUT_S
    commands = [command for _ in range(rounds) for command in client.start_commands()]
    outcomes = [None if client.connect() else "a long-lived client cannot write"]
    outcomes += [command.failure(max(0, deadline - time.monotonic())) for command in commands]
    trial.report_failures("failed commands", outcomes)


def write_data(trial, leader):
    """Writes the key and the record that the commands of `run_commands` read."""
    client = trial.cluster.client(leader)
    connect(client)
    if failure := client.start_import(write_input(RECORD_BYTES)).failure(trial.timeout_s):
        raise Failure(failure)


def start_with_data(trial):
    """Starts the cluster, and returns the leader's host."""
    write_data(trial, trial.cluster.start())
    return trial.cluster.leader()


def forward_port(trial, host, ip, server):
    """Starts a TCP proxy to `server` on `host`. Returns the addresses for a client that knows only the proxy."""
    proxy = host.start("proxy", "socat", "-d", "-d", f"TCP-LISTEN:{PROXY_PORT},bind={ip},fork,nodelay",
                       f"TCP:{server.ip}:{trial.cluster.PORT},nodelay")
    wait_for("the proxy", lambda: "listening on" in proxy.log.read_text())
    return [f"{ip}:{PROXY_PORT}"]


def client_behind_port_forward(trial, host, server):
    """Returns a client on `host` whose only way out is a local TCP port that leads to `server`."""
    trial.network.drop(f"ip saddr {host.ip} meta l4proto udp")
    trial.network.drop(f"ip saddr {host.ip} ip daddr != {server.ip}")
    return trial.cluster.client(host, forward_port(trial, host, "127.0.0.1", server))


def narrow(trial):
    """An import beside a small writer and a lock holder. Each server's uplink has 10 Mbit/s."""
    cluster = trial.cluster
    trial.network.delay(2)
    cluster.start()
    for host in cluster.hosts:
        host.limit_uplink(mbit=10, queue_ms=200)
    import_beside_others(trial, cluster.client(trial.hosts[8]), cluster.client(trial.hosts[9]),
                         trial.choose(full=10 * MB, short=6 * MB), {"times_etcd": 2}, {"at_most": 2})


def crowd(trial):
    """The same with four importers, which ask for the largest batches. Each uplink has only 5 Mbit/s."""
    cluster = trial.cluster
    trial.network.delay(2)
    cluster.start()
    for host in cluster.hosts:
        host.limit_uplink(mbit=5, queue_ms=200)
    import_beside_others(trial, cluster.client(trial.hosts[8]), cluster.client(trial.hosts[9]),
                         trial.choose(full=16 * MB, short=4 * MB), {}, {"at_most": 4},
                         processes=4, flags=["--batch", 10_000])


def loss(trial, import_s=30):
    """The load of `narrow` from the leader's host, at a round trip of 100 ms with 1 % loss."""
    cluster = trial.cluster
    trial.network.delay(100)
    leader = cluster.start()
    trial.network.lose(percent=1)
    import_beside_others(trial, cluster.client(leader), cluster.client(trial.hosts[9]),
                         trial.choose(full=4 * MB, short=2 * MB), {"at_most": import_s})


def loss_bbr(trial):
    """The same with BBR instead of Cubic."""
    trial.cluster.use_bbr()
    loss(trial, import_s=8)


def jitter(trial):
    """The load of `narrow` at a round trip of 50 ms, with up to 2 ms of jitter that reorders packets."""
    cluster = trial.cluster
    trial.network.delay(50, jitter_ms=2)
    cluster.start()
    import_beside_others(trial, cluster.client(trial.hosts[8]), cluster.client(trial.hosts[9]),
                         trial.choose(full=4 * MB, short=2 * MB), {"at_most": 10})


def proxy(trial):
    """The load of `narrow` through one TCP proxy, whose uplink has 10 Mbit/s."""
    cluster, proxy_host, client_host = trial.cluster, trial.hosts[8], trial.hosts[9]
    trial.network.delay(2)
    follower, _ = cluster.followers(cluster.start())
    trial.network.partition(client_host, *cluster.hosts)
    proxy_host.limit_uplink(mbit=10, queue_ms=200)
    client = cluster.client(client_host, forward_port(trial, proxy_host, proxy_host.ip, follower))
    import_beside_others(trial, client, client, trial.choose(full=10 * MB, short=6 * MB), {}, {"at_most": 2})


def catch_up(trial):
    """A restarted follower fetches 3 MB over a link of 4 Mbit/s."""
    cluster, size, mbit = trial.cluster, 3 * MB, 4
    follower, _ = cluster.followers(start_with_data(trial))
    cluster.kill(follower)
    run_import(trial, cluster.client(trial.hosts[9]), size)
    if trial.is_sequor:
        wait_for("the metrics", lambda: cluster.state(cluster.leader())["end_offset"] > size // RECORD_BYTES)
    follower.limit_downlink(mbit, queue_ms=50)
    index, received, start = cluster.applied_index(cluster.leader()), follower.bytes_received(), time.monotonic()
    cluster.start_server(follower)
    has_caught_up = poll(lambda: cluster.applied_index(follower) >= index, trial.timeout_s)
    trial.report_transfer(size, mbit, time.monotonic() - start, follower.bytes_received() - received)
    trial.report("followers left behind", int(not has_caught_up), at_most=0)


def uplink(trial):
    """A client imports over an uplink of 1 Mbit/s."""
    host, size, mbit = trial.hosts[9], trial.choose(full=4 * MB, short=2 * MB), 1
    trial.cluster.start()
    host.limit_uplink(mbit, queue_ms=100)
    trial.report_transfer(size, mbit, run_import(trial, trial.cluster.client(host), size), host.bytes_sent())


def backup(trial):
    """A client downloads a backup of 3 MB over a link of 2 Mbit/s."""
    cluster, host, size, mbit = trial.cluster, trial.hosts[9], 3 * MB, 2
    run_import(trial, cluster.client(cluster.start()), size)
    host.limit_downlink(mbit, queue_ms=100)
    start, download = time.monotonic(), cluster.client(host).start("backup", "backup", SCRATCH / "backup")
    trial.report_failures("failed backups", [download.failure(trial.timeout_s)])
    trial.report_transfer(size, mbit, time.monotonic() - start, host.bytes_received())


def balancer(trial):
    """A client reaches only a load balancer, which sends each flow to a random server."""
    cluster, host, ip = trial.cluster, trial.hosts[9], "10.77.100.1"
    start_with_data(trial)
    servers = ", ".join(f"{index}: {server.ip}" for index, server in enumerate(cluster.hosts))
    trial.network.translate(f"ip daddr {ip} dnat to numgen random mod 3 map {{ {servers} }}")
    trial.network.drop(f"ip saddr {host.ip} ct original ip daddr != {ip}")
    run_commands(trial, cluster.client(host, [f"{ip}:{cluster.PORT}"]), rounds=trial.choose(full=3, short=2))


def followers(trial):
    """A client reaches both followers, but not the leader."""
    cluster, host = trial.cluster, trial.hosts[9]
    leader = start_with_data(trial)
    trial.network.partition(host, leader)
    addresses = [f"{server.ip}:{cluster.PORT}" for server in cluster.followers(leader)]
    run_commands(trial, cluster.client(host, addresses))


def run_check(trial, client, expected):
    """Runs `sequor check`, whose output must contain the text `expected`."""
    check = client.start("check", "check")
    check.failure(REQUEST_TIMEOUT_S)
    output = check.log.read_text()
    trial.report_failures("wrong diagnoses", [None if expected in output else f"check says: {output}"])


def no_udp(trial):
    """The firewall of each server silently drops all UDP packets that do not come from a server."""
    host = trial.hosts[9]
    start_with_data(trial)
    for server in trial.cluster.hosts:
        server.drop_input(f"meta l4proto udp ip saddr != {{ {', '.join(peer.ip for peer in trial.cluster.hosts)} }}")
    run_commands(trial, client := trial.cluster.client(host))
    if trial.is_sequor:
        run_check(trial, client, "through a relay over TCP")


def udp_cut(trial):
    """A firewall passes the first 20 packets of each UDP flow, and then drops those from the client."""
    cluster, host = trial.cluster, trial.hosts[9]
    trial.network.delay(20)
    cluster.start()
    trial.network.drop(f"ip saddr {host.ip} meta l4proto udp ct packets > 20")
    client = cluster.client(host)
    connect(client)
    release_lock, writer = client.hold_lock(), SmallWriter(client)
    run_import(trial, client, 2 * MB)
    time.sleep(LOCK_TTL_S)
    trial.report_seconds("longest small write", writer.stop(), at_most=4)
    trial.report_failures("lost locks", [release_lock()])


def small_mtu(trial):
    """A client's link has an MTU of 1,200 bytes, which is too small for QUIC. Later the brokers' links have it too."""
    cluster, host = trial.cluster, trial.hosts[9]
    start_with_data(trial)
    host.set_mtu(1200)
    run_commands(trial, cluster.client(host))
    for server in cluster.hosts:
        cluster.kill(server)
        server.set_mtu(1200)
    for server in cluster.hosts:
        cluster.start_server(server)
    wait_for("the brokers", lambda: all(map(cluster.state, cluster.hosts)))
    run_check(trial, cluster.client(cluster.hosts[0]), "has an MTU of 1200 bytes")


def port_forward(trial):
    """A client has only a local TCP port that leads to a follower. The leader is killed during an import of 100 MB."""
    cluster, host = trial.cluster, trial.hosts[9]
    follower, _ = cluster.followers(start_with_data(trial))
    client = client_behind_port_forward(trial, host, follower)
    run_commands(trial, client)
    # etcd's puts are not idempotent, so etcd has no import that could be compared.
    if trial.is_sequor:
        import_during_kills(trial, client, follower)


def import_during_kills(trial, client, relay):
    """Kills the leader after a third of an import, and the broker `relay` after two thirds."""
    cluster, size, mbit = trial.cluster, trial.choose(full=100 * MB, short=12 * MB), trial.choose(full=200, short=20)

    def end_offset():
        return max(state["end_offset"] for state in map(cluster.state, cluster.servers) if state)

    # The limit makes the import last long enough for the kills.
    client.host.limit_uplink(mbit, queue_ms=50)
    path, first, records, kills = write_input(size), end_offset(), size // RECORD_BYTES, 0
    importer = client.start_import(path)
    for thirds, victim in (1, cluster.leader), (2, lambda: relay):
        poll(lambda: importer.poll() is not None or end_offset() - first >= records * thirds // 3, trial.timeout_s)
        if importer.poll() is None:
            cluster.kill(host := victim())
            cluster.start_server(host)
            kills += 1
    trial.report_failures("failed imports", [failure := importer.failure(trial.timeout_s)])
    trial.report("kills during the import", kills, at_least=1)
    if not failure:
        with open(SCRATCH / "output", "wb") as output:
            reader = client.start("tail", "tail", "--from", first, "-o", "raw", stdout=output)
        failure = reader.failure(trial.timeout_s)
        is_equal = filecmp.cmp(path, output.name, shallow=False)
        trial.report_failures("logs that differ from the input", [failure or not is_equal and "the records differ"])


def public_ips(cluster):
    return {server: f"10.77.100.{server.number}" for server in cluster.hosts}


def publish(trial, wrong_host=None):
    """Translates the public IP address of each server to its current one, or to that of `wrong_host`."""
    pairs = ", ".join(f"{ip}: {(wrong_host or server).ip}" for server, ip in public_ips(trial.cluster).items())
    trial.network.translate(f"dnat to ip daddr map {{ {pairs} }}")


def stale(trial):
    """A broker behind DNAT returns on another IP address and becomes the leader. Old conntrack entries remain."""
    cluster, network, host = trial.cluster, trial.network, trial.hosts[9]
    public = public_ips(cluster)

    def transfer_leadership(server):
        transfer = cluster.client(trial.hosts[8]).start("transfer", "member", "transfer", server.number)
        transfer.failure(REQUEST_TIMEOUT_S)
        return cluster.leader() is server

    moved = start_with_data(trial)
    publish(trial)
    not_public = f"ip saddr {host.ip} ct original ip daddr != 10.77.100.0/24"
    network.drop(not_public)
    client = cluster.client(host, [f"{ip}:{cluster.PORT}" for ip in public.values()])
    connect(client)
    cluster.kill(moved)
    moved.set_ip(f"10.77.{moved.number}.60")
    network.update_names()
    publish(trial)
    cluster.start_server(moved)
    wait_for("the moved broker to be ready", lambda: cluster.is_ready(moved))
    wait_for("the moved broker to lead", lambda: transfer_leadership(moved))
    # Only a new UDP flow to the moved broker helps now: the client can use neither another broker nor TCP.
    network.partition(host, *cluster.followers(moved))
    network.drop(f"ip saddr {host.ip} meta l4proto tcp")
    start = time.monotonic()
    has_recovered = poll(client.put, trial.choose(full=60, short=30))
    trial.report_seconds("until the old client writes", time.monotonic() - start)
    trial.report("clients that are cut off", int(not has_recovered), at_most=0)
    network.heal()
    network.drop(not_public)
    client.gateway.stop()
    run_commands(trial, client)


def stale_peers(trial):
    """The brokers reach each other through DNAT. They start before its rules are right, so all entries are stale."""
    cluster, network = trial.cluster, trial.network
    publish(trial, wrong_host=trial.hosts[8])
    network.update_names(public_ips(cluster))
    for server in cluster.hosts:
        cluster.start_server(server)
    for server in cluster.servers.values():
        wait_for("a failed connection attempt", lambda: server.log.read_text().count("no connection to peer") >= 2)
    publish(trial)
    start = time.monotonic()
    poll(lambda: not missing_links(cluster), 30)
    trial.report_seconds("until all links are up", time.monotonic() - start, at_most=10)
    trial.report("missing links", missing_links(cluster), at_most=0)
    run_commands_after_writing(trial, trial.hosts[9])


def missing_links(cluster):
    return sum(2 - (cluster.state(host) or {"peers": 0})["peers"] for host in cluster.hosts)


def run_commands_after_writing(trial, host):
    wait_for("the servers to be ready", lambda: all(map(trial.cluster.is_ready, trial.cluster.hosts)))
    write_data(trial, trial.cluster.leader())
    run_commands(trial, trial.cluster.client(host))


def far(trial):
    """The servers start at a round trip of 400 ms, and later the leader is killed."""
    cluster = trial.cluster
    trial.network.delay(400)
    start = time.monotonic()
    for host in cluster.hosts:
        cluster.start_server(host)

    if trial.is_sequor:
        are_connected = poll(lambda: not missing_links(cluster), 15)
        trial.report_seconds("until all links are up", time.monotonic() - start, at_most=5)
        trial.report("missing links", 0 if are_connected else missing_links(cluster), at_most=0)
    run_commands_after_writing(trial, trial.hosts[9])
    leader, term, start = cluster.leader(), cluster.term(), time.monotonic()
    cluster.kill(leader)
    # A candidate that wins is a useful leader only if its follower accepts it.
    wait_for("a new leader", lambda: cluster.find_leader() and all(map(cluster.is_ready, cluster.servers)))
    trial.report_seconds("until a new leader", time.monotonic() - start, at_most=10)
    trial.report("new terms", cluster.term() - term)


def far_tcp(trial):
    """All round trips take 400 ms, and a client has only a TCP proxy to a follower."""
    cluster, host = trial.cluster, trial.hosts[9]
    trial.network.delay(400)
    follower, _ = cluster.followers(start_with_data(trial))
    run_commands(trial, client_behind_port_forward(trial, host, follower))


SCENES = {scene.__name__.replace("_", "-"): scene
          for scene in (narrow, crowd, loss, loss_bbr, jitter, proxy, catch_up, uplink, backup, balancer, followers,
                        no_udp, udp_cut, small_mtu, port_forward, stale, stale_peers, far, far_tcp,
                        linearizability.linearizable)}
# The scenes that etcd does not run, because they concern UDP or sequor's own commands.
SEQUOR_ONLY = {"crowd", "loss-bbr", "backup", "udp-cut", "small-mtu", "stale", "stale-peers", "linearizable"}
