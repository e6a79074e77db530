"""The framing and the primitive types of Kafka's protocol, and the listener of a relay."""
import contextlib, io, socket, struct

from ..ports import connect
from ..processes import spawn


def frames(connection):
    """Yields each request or response that arrives, without its length prefix."""
    with connection.makefile("rb") as stream:
        while len(prefix := stream.read(4)) == 4:
            if len(frame := stream.read(size := int.from_bytes(prefix, "big"))) == size:
                yield bytearray(frame)


def send(connection, frame):
    connection.sendall(struct.pack(">i", len(frame)) + frame)


def string(text, length_format=">h"):
    return struct.pack(length_format, len(text)) + text.encode()


def shut_down(*connections):
    for each in connections:
        with contextlib.suppress(OSError):
            each.shutdown(socket.SHUT_RDWR)


def start_relay(upstream, on_connection):
    """Listens at the returned address. Calls `on_connection` with each client's socket and a new one to `upstream`."""
    listener = socket.create_server(("127.0.0.1", 0))

    def accept():
        while True:
            client = listener.accept()[0]
            try:
                server = connect(upstream)
            except OSError:
                client.close()
                continue
            for each in client, server:
                each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            on_connection(client, server)

    spawn(accept)
    return f"127.0.0.1:{listener.getsockname()[1]}"


class Reader(io.BytesIO):
    """Reads a frame from `start` on. The flexible versions of an API have compact lengths and tagged fields."""

    def __init__(self, frame, start, flexible):
        super().__init__(frame)
        self.seek(start)
        self.flexible = flexible

    def integer(self, size):
        return int.from_bytes(self.read(size), "big", signed=True)

    def varint(self):
        byte = self.read(1)[0]
        return byte if byte < 128 else byte - 128 + 128 * self.varint()

    def length(self, size):
        return max(0, self.varint() - 1 if self.flexible else self.integer(size))

    def skip_tagged_fields(self):
        for _ in range(self.varint() if self.flexible else 0):
            self.varint()
            self.read(self.varint())
