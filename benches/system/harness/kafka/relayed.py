"""Clusters of sequor and of Kafka whose clients connect through relays."""
import secrets, struct

from .. import TIMEOUT_S, Cluster, Processes, free_addresses, require, wait_for
from ..ports import connect
from .install import install_kafka
from .programs import start_node
from .wire import frames, send, string

GATEWAYS = ["gateway-1", "gateway-2"]
KAFKA_NODES = ["kafka-1", "kafka-2", "kafka-3"]
KAFKA_SETTINGS = """default.replication.factor=3 offsets.topic.num.partitions=3 transaction.state.log.num.partitions=3
    group.initial.rebalance.delay.ms=0 log.cleaner.dedupe.buffer.size=2000000""".split()
# The user that creates the topics.
OPERATOR = "operator"

METADATA = 3
SASL_HANDSHAKE = 17
CREATE_TOPICS = 19
SASL_AUTHENTICATE = 36


class Servers(Processes):
    """The processes of a cluster. Those in `listeners` serve Kafka's protocol.

    `relay(name, address)` returns the address that a server advertises. If there are `users`, clients must log in with
    SASL PLAIN and one of `passwords`.
    """

    def __init__(self, directory, listeners, relay, users, **options):
        super().__init__(directory, **options)
        self.passwords = {user: secrets.token_hex() for user in [OPERATOR, *users]} if users else {}
        self.addresses = dict(zip(listeners, free_addresses(len(listeners))))
        self.advertised = {name: relay(name, address) for name, address in self.addresses.items()}
        self.bootstrap = ",".join(self.advertised.values())

    def operator_settings(self):
        """Returns the settings with which librdkafka logs in as `OPERATOR`."""
        return {"bootstrap.servers": self.bootstrap, "security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "PLAIN",
                "sasl.username": OPERATOR, "sasl.password": self.passwords[OPERATOR]}

    def request(self, server, *request):
        """Sends an API key, a version and a body directly to a server. Returns the body of the response."""
        login = []
        if self.passwords:
            token = string(f"\0{OPERATOR}\0{self.passwords[OPERATOR]}", ">i")
            login = [(SASL_HANDSHAKE, 1, string("PLAIN")), (SASL_AUTHENTICATE, 0, token)]
        with connect(self.addresses[server], TIMEOUT_S) as connection:
            for api, version, body in *login, request:
                send(connection, struct.pack(">hhih", api, version, 0, 0) + body)
                response = next(frames(connection), b"")
        return response[4:]

    def create_topic(self, name, partitions):
        topic = string(name) + struct.pack(">ihii", partitions, -1, 0, 0)
        body = struct.pack(">i", 1) + topic + struct.pack(">i?", TIMEOUT_S * 1000, False)
        response = self.request(min(self.addresses), CREATE_TOPICS, 4, body)
        require(response[8:].startswith(string(name) + b"\0\0"), f"the topic {name} was not created: {response}")

    def is_ready(self):
        """Returns whether each listener lists all of them as Kafka brokers."""
        count = struct.pack(">i", len(self.addresses))
        return all(self.request(name, METADATA, 1, struct.pack(">i", 0)).startswith(count) for name in self.addresses)


class Sequor(Servers, Cluster):
    """Three brokers and two gateways."""

    def __init__(self, directory, programs, relay, users=()):
        super().__init__(directory, GATEWAYS, relay, users, programs=programs)

    def set_up(self):
        super().set_up()
        flags = self.set_up_users() if self.passwords else []
        for name in GATEWAYS:
            self.start_gateway(name, *flags, "--kafka-advertise", self.advertised[name], kafka=self.addresses[name])
        wait_for("the gateways", self.is_ready)

    def set_up_users(self):
        """Returns the options of a gateway that has only the ACL rules which docs/kafka.md lists."""
        self.sequor("certs", "add-client", "cluster", "gateway")
        tokens = self.append("tokens.txt", map(" ".join, self.passwords.items()))
        self.grant("gateway", "gateway *", "read state", "manage group kafka/*", "append producer:kafka/*",
                   "transaction kafka/*", *(f"impersonate {user}" for user in self.passwords))
        self.grant(OPERATOR, "manage topic:*")
        return ["--context", "cluster/gateway.toml", "--bearer-tokens", tokens]


class Kafka(Servers):
    """Three nodes of Kafka, without ACLs. Each has a replica of each partition."""

    def __init__(self, directory, relay, users=()):
        install_kafka()
        super().__init__(directory, KAFKA_NODES, relay, users)

    def set_up(self):
        controllers = free_addresses(len(KAFKA_NODES))
        voters = ",".join(f"{number}@{address}" for number, address in enumerate(controllers, 1))
        protocol = "SASL_PLAINTEXT" if self.passwords else "PLAINTEXT"
        users = " ".join(f'user_{user}="{password}"' for user, password in self.passwords.items())
        login = f"org.apache.kafka.common.security.plain.PlainLoginModule required {users};"
        for number, (name, controller) in enumerate(zip(KAFKA_NODES, controllers), 1):
            internal, = free_addresses(1)
            start_node(self, name, [
                f"node.id={number}", f"controller.quorum.voters={voters}", *KAFKA_SETTINGS,
                f"listeners=CLIENT://{self.addresses[name]},INTERNAL://{internal},CONTROLLER://{controller}",
                f"advertised.listeners=CLIENT://{self.advertised[name]},INTERNAL://{internal}",
                f"listener.security.protocol.map=CLIENT:{protocol},INTERNAL:PLAINTEXT,CONTROLLER:PLAINTEXT",
                "inter.broker.listener.name=INTERNAL", "sasl.enabled.mechanisms=PLAIN",
                f"listener.name.client.plain.sasl.jaas.config={login}",
            ])
        wait_for("Kafka", self.is_ready)
