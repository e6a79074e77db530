"""Clusters of sequor and of etcd that serve etcd's API."""
import json, subprocess, time, urllib.request

from .cluster import Cluster
from .ports import free_addresses
from .processes import Processes
from .script import CACHE, REPOSITORY
from .waiting import wait_for

DOWNTIME_S = 1


def post(endpoint, path, **request):
    with urllib.request.urlopen(f"http://{endpoint}/v3/{path}", json.dumps(request).encode(), 10) as response:
        return json.load(response)


class Servers(Processes):
    """`frontends` names the processes that listen for clients on `endpoints`."""

    def interrupt(self, *names):
        self.kill(*names)
        time.sleep(DOWNTIME_S)
        self.restart(*names)
        self.wait()

    def wait(self):
        for endpoint in self.endpoints:
            wait_for(endpoint, lambda: post(endpoint, "kv/range", key="YQ=="))

    def compact(self):
        # Two writes, so that idle watches fall behind the compaction.
        revision = [post(self.endpoints[0], "kv/put", key="YQ==") for _ in range(2)][-1]["header"]["revision"]
        post(self.endpoints[0], "kv/compaction", revision=revision)


class Sequor(Servers, Cluster):
    def __init__(self, directory, programs, frontends=("gateway-1", "gateway-2")):
        super().__init__(directory, programs)
        self.frontends = frontends

    def set_up(self):
        super().set_up()
        self.endpoints = [self.start_gateway(name, "--etcd").http for name in self.frontends]
        self.wait()


class Etcd(Servers):
    frontends = "member-1", "member-2", "member-3"

    def set_up(self):
        subprocess.run([REPOSITORY / "benches/peers/etcd-latest.sh", "install"], check=True)
        self.endpoints = free_addresses(3)
        peers = [f"http://{address}" for address in free_addresses(3)]
        members = ",".join(map("=".join, zip(self.frontends, peers)))
        for name, endpoint, peer in zip(self.frontends, self.endpoints, peers):
            self.start(name, [
                CACHE / "etcd", "--name", name, "--data-dir", name, "--initial-cluster", members,
                "--listen-client-urls", f"http://{endpoint}", "--advertise-client-urls", f"http://{endpoint}",
                "--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer,
            ])
        self.wait()

    def leader(self):
        def leaders():
            statuses = (post(endpoint, "maintenance/status") for endpoint in self.endpoints)
            return [name for name, it in zip(self.frontends, statuses) if it.get("leader") == it["header"]["member_id"]]

        return wait_for("a leader", leaders)[0]
