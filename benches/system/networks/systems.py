"""The systems under test: three servers of sequor or of etcd, and their clients. Both have the same methods.

A scene reads the state of a server on the server's own host, so the faults of the network do not affect that.
"""
import base64, itertools, json, os, re, threading, time

from network import SCRATCH, poll, wait_for

RECORD_BYTES = 1000
LOCK_TTL_S = 10
REQUEST_TIMEOUT_S = 15
PUT = {"key": base64.b64encode(b"small").decode(), "value": base64.b64encode(b"sixteen bytes...").decode()}


def unique(name, numbers=itertools.count(1)):
    return f"{name}-{next(numbers)}"


def write_input(size):
    """Writes a file of `size` bytes, in random lines, and returns its path."""
    path = SCRATCH / unique("input")
    with open(path, "w") as file:
        for _ in range(size // RECORD_BYTES):
            print(os.urandom(RECORD_BYTES // 2).hex()[1:], file=file)
    return path


class Cluster:
    """What the clusters of both systems share."""

    def __init__(self, network):
        self.hosts = [network.hosts[number] for number in (1, 2, 3)]
        self.servers = {}

    def start(self):
        """Starts all servers, and returns the leader's host once each of them is ready."""
        for host in self.hosts:
            self.start_server(host)
        wait_for("the servers to be ready", lambda: all(map(self.is_ready, self.hosts)))
        return self.leader()

    def kill(self, host):
        self.servers.pop(host).stop()

    def find_leader(self):
        """Returns the host of the leader with the highest term, or None."""
        states = [(self.state(host), host) for host in self.servers]
        leaders = {state["term"]: host for state, host in states if state and state["is_leader"]}
        return leaders[max(leaders)] if leaders else None

    def leader(self):
        return wait_for("a leader", self.find_leader)

    def followers(self, leader):
        return [host for host in self.hosts if host is not leader]

    def term(self):
        return max(state["term"] for state in map(self.state, self.servers) if state)

    def applied_index(self, host):
        return (self.state(host) or {}).get("applied", 0)


class Sequor(Cluster):
    PORT = 7400
    MONITOR = "127.0.0.1:7480"

    def __init__(self, network):
        super().__init__(network)
        self.directory = SCRATCH / "cluster"
        # Further settings of the brokers, as environment variables.
        self.settings = []
        addresses = ",".join(f"{host.name}:{self.PORT}" for host in self.hosts)
        init = self.hosts[0].start("certs", "sequor", "certs", "init", self.directory, "--listen", addresses)
        init.require_success()

    def start_server(self, host):
        # All timers have their defaults. Small segments save memory.
        self.servers[host] = host.start(
            f"broker-{host.number}", "env", f"SEQUOR_HTTP={self.MONITOR}", f"SEQUOR_SEGMENT_BYTES={8 << 20}",
            *self.settings, "sequor", "serve", "--config", self.directory / f"broker-{host.number}.toml")

    def is_ready(self, host):
        return host.request(self.MONITOR, "/readyz")

    def state(self, host):
        text = host.request(self.MONITOR, "/metrics", seconds=2) or ""
        metrics = {name: int(value) for name, value in re.findall(r"^sequor_(\w+) (\d+)$", text, re.M)}
        if "term" not in metrics:
            return None
        return {"term": metrics["term"], "is_leader": metrics["is_leader"], "applied": metrics["log_applied_index"],
                "end_offset": metrics["log_end_offset"],
                "peers": len(re.findall(r"^sequor_peer_connected\S* 1$", text, re.M))}

    def use_bbr(self):
        """Selects BBR for all brokers and clients that start later."""
        self.settings.append("SEQUOR_CONGESTION_CONTROL=bbr")
        context = self.directory / "context.toml"
        context.write_text('congestion_control = "bbr"\n' + context.read_text())

    def client(self, host, addresses=None):
        """Returns a client on `host`. It knows only `addresses`. Default: the advertised addresses of all brokers."""
        context = self.directory / "context.toml"
        if addresses:
            entries = [f'[[brokers]]\naddress = "{address}"\n' for address in addresses]
            text = re.sub(r"\[\[brokers]].*(?=\[tls])", "".join(entries), context.read_text(), flags=re.S)
            context = self.directory / f"{unique('context')}.toml"
            context.write_text(text)
        return SequorClient(host, context)


class SequorClient:
    GATEWAY = "127.0.0.1:2379"

    def __init__(self, host, context):
        self.host, self.context, self.gateway = host, context, None

    def start(self, name, *arguments, **options):
        return self.host.start(unique(name), "sequor", "--context", self.context, *arguments, **options)

    def start_gateway(self):
        self.gateway = self.host.start(f"gateway-{self.host.number}", "sequor", "gateway", "--context", self.context,
                                       "--listen", self.GATEWAY, "--etcd")

    def connect(self):
        """Starts the gateway that `put` uses, which is a long-lived client. Returns whether it can write."""
        self.start_gateway()
        poll(lambda: self.gateway.poll() is not None or self.put(), REQUEST_TIMEOUT_S)
        return self.gateway.poll() is None and self.put()

    def put(self):
        return self.host.request(self.GATEWAY, "/v3/kv/put", PUT, REQUEST_TIMEOUT_S) is not None

    def start_import(self, path, *flags):
        return self.start("import", "append", "--producer", path.name, *flags, path)

    def hold_lock(self):
        """Acquires a lock. Returns a function that releases it, and returns what happened if the lock was lost."""
        held = SCRATCH / unique("held")
        holder = self.start("lock", "lock", "--ttl", f"{LOCK_TTL_S}s", held.name, "--", "sh", "-c",
                            f"touch {held}; while [ -e {held} ]; do sleep 0.5; done")
        wait_for("the lock", held.exists)
        return lambda: held.unlink() or holder.failure(REQUEST_TIMEOUT_S)

    def start_commands(self):
        """Starts a command of each kind. They need the key that `put` writes, and a record in the log."""
        commands = ["kv put other value", "kv get small", "kv watch small --from 1 --count 1",
                    f"append {write_input(RECORD_BYTES)}", "tail --count 1", f"lock {unique('lock')} -- true",
                    "member list", "status", "check"]
        return [self.start(words[0], "--request-timeout", f"{REQUEST_TIMEOUT_S}s", *words)
                for words in map(str.split, commands)]


class Etcd(Cluster):
    PORT = 2379
    PEER_PORT = 2380

    def start_server(self, host):
        def peer_url(peer):
            return f"http://{peer.name}:{self.PEER_PORT}"

        self.servers[host] = host.start(
            f"etcd-{host.number}", "etcd", "--name", host.name, "--data-dir", SCRATCH / f"etcd-{host.number}",
            "--listen-peer-urls", f"http://0.0.0.0:{self.PEER_PORT}", "--initial-advertise-peer-urls", peer_url(host),
            "--listen-client-urls", f"http://0.0.0.0:{self.PORT}",
            "--advertise-client-urls", f"http://{host.name}:{self.PORT}",
            "--initial-cluster", ",".join(f"{peer.name}={peer_url(peer)}" for peer in self.hosts))

    def is_ready(self, host):
        return host.request(f"127.0.0.1:{self.PORT}", "/health")

    def state(self, host):
        text = host.request(f"127.0.0.1:{self.PORT}", "/v3/maintenance/status", {}, seconds=2)
        if not text:
            return None
        status = json.loads(text)
        return {"term": int(status["raftTerm"]), "is_leader": status.get("leader") == status["header"]["member_id"],
                "applied": int(status.get("raftAppliedIndex", 0))}

    def client(self, host, addresses=None):
        """Like `Sequor.client`, but uses only the first address. The default is the leader, which is etcd's best."""
        return EtcdClient(host, addresses[0] if addresses else f"{self.leader().ip}:{self.PORT}")


class EtcdClient:
    def __init__(self, host, address):
        self.host, self.address = host, address

    def start(self, *arguments):
        return self.host.start(unique(arguments[0]), "etcdctl", "--endpoints", self.address,
                               "--dial-timeout", f"{REQUEST_TIMEOUT_S}s", *arguments)

    def put(self):
        return self.host.request(self.address, "/v3/kv/put", PUT, REQUEST_TIMEOUT_S) is not None

    connect = put

    def start_import(self, path):
        """Writes as many keys as the file has lines, in transactions of about the size of sequor's batches."""
        return self.host.start(unique("import"), "etcd-client", "fill", "--endpoints", self.address, "--in-flight", 16,
                               "--keys", path.stat().st_size // RECORD_BYTES, "--size", RECORD_BYTES)

    def hold_lock(self):
        # Without a command, etcdctl prints the key of the lock, and exits when its lease expires.
        holder = self.start("lock", "--ttl", LOCK_TTL_S, "held")
        wait_for("the lock", holder.log.read_text)
        return lambda: holder.stop() if holder.poll() is None else holder.failure(0)

    def start_commands(self):
        commands = ["put other value", "get small", f"lock {unique('lock')} true", "member list", "endpoint status"]
        return [self.start(*command.split()) for command in commands]


class SmallWriter(threading.Thread):
    """Writes one small value after the other, and measures the longest time between two successes."""

    def __init__(self, client):
        super().__init__(daemon=True)
        self.client, self.is_stopped, self.successes = client, threading.Event(), [time.monotonic()]
        self.start()

    def run(self):
        while not self.is_stopped.wait(0.02):
            if self.client.put():
                self.successes.append(time.monotonic())

    def stop(self):
        """Returns the longest wait in seconds."""
        self.is_stopped.set()
        self.join()
        return max(later - earlier for earlier, later in itertools.pairwise([*self.successes, time.monotonic()]))
