"""Reserves ports on the loopback interface."""
import itertools, random, socket

from .waiting import wait_for

# The blocks lie above Linux's ephemeral range, so no outgoing connection takes the port of a server that restarts.
# sequor and its Rust tests choose ports below that range.
BLOCKS = range(61_008, 65_536, 16)
# A listener on the first port of a block keeps other scripts out of that block.
_reservations = []


def free_ports(count):
    """Returns consecutive ports that are free for TCP and UDP. They stay reserved until this process exits."""
    def reserve():
        block = random.SystemRandom().choice(BLOCKS)
        _reservations.append(socket.create_server(("127.0.0.1", block)))
        ports = range(block + 1, block + 1 + count)
        for port, kind in itertools.product(ports, [socket.SOCK_STREAM, socket.SOCK_DGRAM]):
            with socket.socket(type=kind) as probe:
                probe.bind(("127.0.0.1", port))
        return ports

    assert 0 < count < BLOCKS.step, f"a block does not have {count} ports"
    return wait_for("free ports", reserve)


def free_addresses(count):
    return [f"127.0.0.1:{port}" for port in free_ports(count)]


def connect(address, timeout_s=None):
    return socket.create_connection(address.split(":"), timeout_s)


def is_listening(address):
    try:
        with connect(address):
            return True
    except ConnectionError:
        return False
