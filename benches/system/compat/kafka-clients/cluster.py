"""Clusters of sequor and of Kafka whose clients connect through relays."""
import contextlib, json, os, secrets, socket, struct, subprocess, sys, time
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "kafka-programs"))
import common
from common import Failed, free_addresses, wait_for
from wire import connect, frames, send, string

BROKERS = ["broker-1", "broker-2", "broker-3"]
GATEWAYS = ["gateway-1", "gateway-2"]
# The user that creates the topics.
OPERATOR = "operator"
TIMEOUT_S = 120

METADATA = 3
SASL_HANDSHAKE = 17
CREATE_TOPICS = 19
SASL_AUTHENTICATE = 36


def poll(condition, timeout_s=TIMEOUT_S):
    """Returns the first true value of `condition`, or None after the timeout."""
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError):
            if found := condition():
                return found
        time.sleep(0.05)


class Servers:
    """The processes of a cluster, which run within a `with` statement and keep their files in `directory`.

    `relay(name, address)` returns the address that a server advertises. If there are `users`, clients must log in with
    SASL PLAIN and one of `passwords`.
    """

    def __init__(self, directory, listeners, relay, users):
        self.directory = directory
        self.commands = {}
        self.running = {}
        self.passwords = {user: secrets.token_hex() for user in [OPERATOR, *users]} if users else {}
        self.addresses = dict(zip(listeners, free_addresses(len(listeners))))
        self.advertised = {name: relay(name, address) for name, address in self.addresses.items()}
        self.bootstrap = ",".join(self.advertised.values())

    def __enter__(self):
        with contextlib.ExitStack() as on_failure:
            on_failure.push(self)
            self.set_up()
            on_failure.pop_all()
        return self

    def __exit__(self, *_):
        self.kill(*self.running)

    def start(self, *names):
        for name in names:
            with open(f"{self.directory}/{name}.log", "ab") as log:
                self.running[name] = subprocess.Popen(self.commands[name], stdout=log, stderr=log)

    def kill(self, *names):
        for process in [self.running.pop(name) for name in names]:
            process.kill()
            process.wait()

    def request(self, server, *request):
        """Sends an API key, a version and a body directly to a server. Returns the body of the response."""
        login = []
        if self.passwords:
            token = string(f"\0{OPERATOR}\0{self.passwords[OPERATOR]}", ">i")
            login = [(SASL_HANDSHAKE, 1, string("PLAIN")), (SASL_AUTHENTICATE, 0, token)]
        with connect(self.addresses[server]) as connection:
            connection.settimeout(TIMEOUT_S)
            for api, version, body in *login, request:
                send(connection, struct.pack(">hhih", api, version, 0, 0) + body)
                response = next(frames(connection), b"")
        return response[4:]

    def create_topic(self, name, partitions):
        topic = string(name) + struct.pack(">ihii", partitions, -1, 0, 0)
        body = struct.pack(">i", 1) + topic + struct.pack(">i?", TIMEOUT_S * 1000, False)
        response = self.request(min(self.addresses), CREATE_TOPICS, 4, body)
        if not response[8:].startswith(string(name) + b"\0\0"):
            raise Failed(f"the topic {name} was not created: {response}")

    def is_ready(self):
        """Returns whether each listener lists all of them as Kafka brokers."""
        count = struct.pack(">i", len(self.addresses))
        return all(self.request(name, METADATA, 1, struct.pack(">i", 0)).startswith(count) for name in self.addresses)


class Sequor(Servers):
    """Three brokers and two gateways."""

    def __init__(self, directory, programs, relay, users=()):
        super().__init__(directory, GATEWAYS, relay, users)
        self.program = os.path.realpath(f"{programs}/sequor")
        self.context = f"{directory}/cluster/context.toml"

    def set_up(self):
        files = f"{self.directory}/cluster"
        listen = ",".join(free_addresses(len(BROKERS), socket.SOCK_DGRAM))
        subprocess.run([self.program, "certs", "init", files, "--listen", listen], check=True, capture_output=True)
        for name in BROKERS:
            self.commands[name] = [self.program, "serve", "--config", f"{files}/{name}.toml"]
        self.start(*BROKERS)
        wait_for("a leader", self.leader)
        options = self.set_up_users(files) if self.passwords else ["--context", self.context]
        for name, http in zip(GATEWAYS, free_addresses(len(GATEWAYS))):
            self.commands[name] = [self.program, "gateway", *options, "--listen", http,
                                   "--kafka-listen", self.addresses[name], "--kafka-advertise", self.advertised[name]]
        self.start(*GATEWAYS)
        wait_for("the gateways", self.is_ready)

    def set_up_users(self, files):
        """Returns the options of a gateway that has only the ACL rules which docs/kafka.md lists."""
        subprocess.run([self.program, "certs", "add-client", files, "gateway"], check=True, capture_output=True)
        with open(f"{self.directory}/tokens.txt", "w") as tokens:
            tokens.writelines(f"{user} {password}\n" for user, password in self.passwords.items())
        self.grant("gateway", "gateway *", "read state", "topic-group kafka/*", "append producer:kafka/*",
                   "transaction kafka/*", *(f"impersonate {user}" for user in self.passwords))
        self.grant(OPERATOR, "manage topic:*")
        return ["--context", f"{files}/gateway.toml", "--bearer-tokens", tokens.name]

    def command(self, *arguments, check=True):
        command = [self.program, "--context", self.context, *arguments]
        errors = None if check else subprocess.DEVNULL
        return subprocess.run(command, stdout=subprocess.PIPE, stderr=errors, text=True, check=check).stdout

    def grant(self, user, *rules):
        self.command("access", "grant", user, ", ".join(rules))

    def leader(self):
        status = json.loads(self.command("status", "-o", "json", check=False) or "{}")
        leaders = (f"broker-{each['id']}" for each in status.get("brokers", []) if each.get("role") == "leader")
        return next(leaders, None)


class Kafka(Servers):
    """One node of Kafka, without ACLs."""

    def __init__(self, directory, relay, users=()):
        common.install()
        super().__init__(directory, ["kafka"], relay, users)

    def set_up(self):
        internal, controller = free_addresses(2)
        protocol = "SASL_PLAINTEXT" if self.passwords else "PLAINTEXT"
        users = " ".join(f'user_{user}="{password}"' for user, password in self.passwords.items())
        login = f"org.apache.kafka.common.security.plain.PlainLoginModule required {users};"
        file = Path(self.directory, "kafka.properties")
        file.write_text("\n".join([
            "node.id=1", "process.roles=broker,controller", f"log.dirs={self.directory}/kafka",
            f"controller.quorum.voters=1@{controller}", "controller.listener.names=CONTROLLER",
            f"listeners=CLIENT://{self.addresses['kafka']},INTERNAL://{internal},CONTROLLER://{controller}",
            f"advertised.listeners=CLIENT://{self.bootstrap},INTERNAL://{internal}",
            f"listener.security.protocol.map=CLIENT:{protocol},INTERNAL:PLAINTEXT,CONTROLLER:PLAINTEXT",
            "inter.broker.listener.name=INTERNAL", "sasl.enabled.mechanisms=PLAIN",
            f"listener.name.client.plain.sasl.jaas.config={login}",
            "group.initial.rebalance.delay.ms=0", "log.cleaner.dedupe.buffer.size=2000000",
            "offsets.topic.replication.factor=1", "offsets.topic.num.partitions=1",
            *(f"transaction.state.log.{each}=1" for each in ["replication.factor", "min.isr", "num.partitions"]),
        ]))
        storage_tool = common.small_java("kafka.tools.StorageTool", "format", "-t", "A" * 22, "-c", file)
        subprocess.run(storage_tool, check=True, capture_output=True)
        self.commands["kafka"] = common.small_java("kafka.Kafka", file)
        self.start("kafka")
        wait_for("Kafka", self.is_ready)
