"""A relay that follows Kafka's transactions, and lets a test hold their requests and responses back."""
import collections, contextlib, enum, logging, queue, struct, sys, threading

from .. import TIMEOUT_S, poll, require, spawn, wait_for
from .wire import Reader, frames, send, shut_down, start_relay

log = logging.getLogger("relay")


class Api(enum.IntEnum):
    """The requests that start with a transactional id."""

    Produce = 0
    InitProducerId = 22
    AddPartitionsToTxn = 24
    AddOffsetsToTxn = 25
    EndTxn = 26
    TxnOffsetCommit = 28


FIRST_FLEXIBLE_VERSION = dict.fromkeys(Api, 3) | {Api.Produce: 9, Api.InitProducerId: 2}
FIRST_VERSION_WITH_TOPIC_IDS = {Api.Produce: 13, Api.TxnOffsetCommit: 6}
UNKNOWN_PRODUCER_ID = 59


class Request:
    """A request and its outcome.

    - `kind` is the name of the API, but "commit" or "abort" for EndTxn.
    - `transaction` numbers the transactions of `producer`.
    - `error` is None until the response arrives, and then its error code, or that of its first partition.
    """

    def __init__(self, connection, frame):
        key, self.version, self.correlation_id, client_id_length = struct.unpack_from(">hhih", frame)
        self.connection = connection
        self.api = Api(key)
        self.kind = self.api.name
        self.producer = self.transaction = self.error = None
        self.released = threading.Event()
        header_end = 10 + max(0, client_id_length)
        self.client_id = frame[10:header_end].decode()
        body = self.reader(frame, header_end)
        self.transactional_id = body.read(body.length(2)).decode()
        if self.api == Api.EndTxn:
            body.read(10)  # The producer id and the epoch.
            self.kind = "commit" if body.integer(1) else "abort"

    def __str__(self):
        return f"{self.transactional_id} #{self.transaction} {self.kind} v{self.version} {self.connection}"

    def reader(self, frame, start):
        reader = Reader(frame, start, self.version >= FIRST_FLEXIBLE_VERSION[self.api])
        reader.skip_tagged_fields()
        return reader

    def read_response(self, frame):
        body = self.reader(frame, 4)
        if self.api != Api.Produce:
            body.read(4)  # The throttle time.
        if self.api in (Api.Produce, Api.AddPartitionsToTxn, Api.TxnOffsetCommit) and body.length(4):
            has_id = self.version >= FIRST_VERSION_WITH_TOPIC_IDS.get(self.api, sys.maxsize)
            body.read(16 if has_id else body.length(2))
            body.length(4)
            body.read(4)  # The index of the partition.
        self.error = body.integer(2)

    def has_succeeded(self):
        # A gateway makes librdkafka start a new epoch after each abort.
        return self.error == 0 or (self.kind == "abort" and self.error == UNKNOWN_PRODUCER_ID)

    def release(self):
        """Forwards the request or the response that is being held."""
        self.released.set()

    def wait_for_response(self):
        wait_for(f"the response to {self}", lambda: self.error is not None or self.connection.closed)


class Connection:
    """A client's connection to the server of the name `server`."""

    def __init__(self, relay, server, downstream, upstream):
        self.relay = relay
        self.server = server
        self.downstream = downstream
        self.upstream = upstream
        self.port = upstream.getsockname()[1]
        self.in_flight = {}
        self.abandoned = self.closed = False
        spawn(self.forward_requests)
        spawn(self.forward_responses)

    def __str__(self):
        return f"{self.server}/{self.port}" + (" (abandoned)" if self.abandoned else "")

    def abandon(self):
        """Disconnects the client. The server does not notice that before it has responded to what the client sent."""
        self.abandoned = True
        shut_down(self.downstream)

    def forward_requests(self):
        with contextlib.suppress(OSError):
            for frame in frames(self.downstream):
                has_id = int.from_bytes(frame[:2], "big") in FIRST_FLEXIBLE_VERSION
                if has_id and (request := Request(self, frame)).transactional_id:
                    self.in_flight[request.correlation_id] = request
                    self.relay.on_request(request)
                    log.debug("> %s", request)
                send(self.upstream, frame)
        if self.abandoned:
            poll(lambda: self.closed or not self.in_flight)
        shut_down(self.downstream, self.upstream)

    def forward_responses(self):
        with contextlib.suppress(OSError):
            for frame in frames(self.upstream):
                if request := self.in_flight.pop(int.from_bytes(frame[:4], "big", signed=True), None):
                    request.read_response(frame)
                    log.debug("< %s: %s", request, request.error)
                    self.relay.on_response(request)
                with contextlib.suppress(OSError):
                    send(self.downstream, frame)
        self.closed = True
        shut_down(self.downstream, self.upstream)


class Relay:
    """Relays the connections to all servers of a cluster.

    A program that changes its transactional ids needs `producer_of`, which maps them to a lasting name.
    `responses` counts the responses by kind and error code.
    """

    def __init__(self, producer_of=lambda transactional_id: transactional_id):
        self.producer_of = producer_of
        self.responses = collections.Counter()
        self.lock = threading.Lock()
        self.transactions = collections.Counter()
        self.in_transaction = {}
        self.breakpoints = {}

    def listen(self, server, address):
        """Returns the address that the server must advertise."""
        return start_relay(address, lambda *sockets: Connection(self, server, *sockets))

    def on_request(self, request):
        producer = request.producer = self.producer_of(request.transactional_id)
        if request.connection.abandoned:
            return
        with self.lock:
            is_open = request.api not in (Api.EndTxn, Api.InitProducerId)
            self.transactions[producer] += is_open and not self.in_transaction.get(producer)
            self.in_transaction[producer] = is_open
            request.transaction = self.transactions[producer]
        self.stop_at_breakpoint(request)

    def on_response(self, request):
        if not request.connection.abandoned:
            with self.lock:
                self.responses[request.kind, request.error] += 1
            self.stop_at_breakpoint(request)

    def stop_at_breakpoint(self, request):
        with self.lock:
            if not (condition := next((each for each in self.breakpoints if each(request)), None)):
                return
            released = request.released = threading.Event()
            self.breakpoints.pop(condition).put(request)
        released.wait()

    @contextlib.contextmanager
    def hold(self, condition, timeout_s):
        """Holds the next request or response that meets the condition, and yields it. Yields None after the timeout."""
        hits = queue.SimpleQueue()
        with self.lock:
            self.breakpoints[condition] = hits
        try:
            request = hits.get(timeout=timeout_s)
        except queue.Empty:
            with self.lock:
                request = None if self.breakpoints.pop(condition, None) else hits.get()
        try:
            yield request
        finally:
            if request:
                request.release()

    @contextlib.contextmanager
    def expect(self, what, condition):
        """Like `hold`, but fails after the timeout."""
        with self.hold(condition, TIMEOUT_S) as request:
            require(request, f"timed out waiting for {what}")
            log.debug("holding %s", request)
            yield request

    def request(self, kind):
        """Holds the next request of this kind."""
        return self.expect(f"a request: {kind}", lambda it: it.kind == kind and it.error is None)

    def response(self, kind):
        """Holds the next successful response to a request of this kind."""
        return self.expect(f"a successful {kind}", lambda it: it.kind == kind and it.has_succeeded())
