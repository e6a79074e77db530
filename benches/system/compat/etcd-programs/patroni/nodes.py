"""Two Patroni nodes, each with its own PostgreSQL. Shared by `start.py` and `kills.py`."""
import contextlib, json, os, shutil, signal, subprocess, sys, tempfile

import psutil, psycopg2

from harness import free_ports, poll

# The shortest ttl that Patroni allows.
SETTINGS = {"ttl": 20, "loop_wait": 2, "retry_timeout": 9, "postgresql": {"use_pg_rewind": True}}
# PostgreSQL does not run as root.
OWNER = "postgres" if os.geteuid() == 0 else None


class Node:
    def __init__(self, directory, name, endpoints):
        self.name = name
        self.config = f"{directory}/{name}.yml"
        self.port, api_port = free_ports(2)
        api = f"127.0.0.1:{api_port}"
        address = f"127.0.0.1:{self.port}"
        with open(self.config, "w") as config:
            json.dump({
                "scope": "patroni", "name": name, "etcd3": {"hosts": endpoints},
                "restapi": {"listen": api, "connect_address": api},
                "bootstrap": {"dcs": SETTINGS, "initdb": ["data-checksums", "no-sync", {"locale": "C"}]},
                "postgresql": {
                    "listen": address, "connect_address": address, "data_dir": f"{directory}/{name}",
                    "bin_dir": "/usr/lib/postgresql/15/bin", "pgpass": f"{directory}/{name}.pgpass",
                    "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "copy"}},
                    "parameters": {"unix_socket_directories": directory, "fsync": "off"},
                    "basebackup": {"checkpoint": "fast"},
                },
            }, config)
        self.directory = directory

    def start(self, log=sys.stderr):
        command = ["/usr/bin/python3", "-m", "patroni", self.config]
        environment = {"PATH": os.defpath, "PYTHONPATH": f"{self.directory}/packages"}
        self.patroni = subprocess.Popen(
            command, cwd=self.directory, env=environment, user=OWNER, stdin=subprocess.DEVNULL, stdout=log, stderr=log
        )

    def kill(self):
        """Kills Patroni and PostgreSQL. PostgreSQL is not its child, so it is found by its working directory."""
        self.patroni.kill()
        self.patroni.wait()
        for process in psutil.process_iter(["cwd", "name"]):
            if process.info["name"] == "postgres" and process.info["cwd"] == f"{self.directory}/{self.name}":
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.kill()

    def sql(self, statement, *values):
        """Returns the first value of the result, or None if there is none."""
        with contextlib.suppress(psycopg2.Error):
            address = f"host=127.0.0.1 port={self.port} user=postgres connect_timeout=2"
            with contextlib.closing(psycopg2.connect(address)) as connection:
                connection.autocommit, cursor = True, connection.cursor()
                cursor.execute(statement, values)
                return (cursor.fetchone() or [None])[0]

    def writable(self):
        return self.sql("select not pg_is_in_recovery()")


def settled(nodes):
    """Returns the leader and its replica, once the replica is streaming."""
    for leader, replica in nodes, nodes[::-1]:
        if leader.writable() and leader.sql("select true from pg_stat_replication where state = 'streaming'"):
            return replica.writable() is False and (leader, replica)


def replicates(leader, replica, text):
    leader.sql("create table if not exists notes (note text)")
    leader.sql("insert into notes values (%s)", text)
    return poll(lambda: replica.sql("select true from notes where note = %s", text), 20)


@contextlib.contextmanager
def two_nodes(endpoints, log=sys.stderr):
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    with tempfile.TemporaryDirectory(prefix="patroni-") as directory, contextlib.ExitStack() as stack:
        # Uses a copy, because OWNER may not be able to read the original.
        shutil.copytree(os.path.dirname(psutil.__path__[0]), f"{directory}/packages")
        shutil.chown(directory, OWNER or os.geteuid())
        nodes = [Node(directory, name, endpoints) for name in ("one", "two")]
        for node in nodes:
            node.start(log)
            stack.callback(node.kill)
        yield nodes
