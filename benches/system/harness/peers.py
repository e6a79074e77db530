"""Runs the scripts in benches/peers. lib.bash there describes their interface."""
import contextlib, json, os
from subprocess import PIPE

from .checks import Failure
from .ports import free_ports
from .processes import Process
from .script import REPOSITORY

PEERS = REPOSITORY / "benches/peers"


@contextlib.contextmanager
def peer_cluster(system, directory):
    """Runs three nodes. Yields their addresses for clients, and what the script reports about them."""
    ports = {name: free_ports(3) for name in ("CLIENT", "PEER", "PEER2")}
    environment = os.environ | {name: " ".join(map(str, each)) for name, each in ports.items()}
    command = [PEERS / f"{system}.sh", "start", directory]
    with Process(command, f"{directory}/{system}.log", env=environment, stdin=PIPE, stdout=PIPE) as nodes:
        if not (line := nodes.stdout.readline()):
            raise Failure(f"the nodes did not start: {nodes.failure()}")
        yield ",".join(f"127.0.0.1:{port}" for port in ports["CLIENT"]), json.loads(line)
