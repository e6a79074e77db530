"""The per-process connection, and its handling of forks and interpreter exit."""

import atexit
import logging
import os
import socket
import sys
import threading
import weakref
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from . import _native
from ._active import WorkRegistry
from ._wait import wait
from .errors import Closed, Error, LockHeld, LockLost
from .values import Duration

_logger = logging.getLogger("pysequor")

_connections: set["ProcessConnection"] = set()
"""Connections that may have pending writes or unreported errors. After a fork, includes those of the parent."""

test_contexts: set[Path] = set()
"""The context files of all test clusters. `redirect` does not affect the clients that name one of them."""
_redirections: list[Path] = []


class ProcessConnection:
    """A lazily established connection, and the handles that are open on it."""

    def __init__(self, context: Path, request_timeout: Duration) -> None:
        self.process, self.context = os.getpid(), context
        self.native, lines = _native.Connection.start(context, request_timeout)
        self.appender = self.native.anonymous_producer()
        self.producers = {self.appender}
        self.held: set[object] = set()
        """Locks and groups. This reference keeps them held even if the program drops its own."""
        self.work = WorkRegistry()
        self.closing: _native.Call | None = None
        # Threads cannot be started during interpreter shutdown.
        with suppress(RuntimeError):
            threading.Thread(target=_forward_logs, args=[lines], name="pysequor-log", daemon=True).start()
        _reap_closed()
        _connections.add(self)
        _register_multiprocessing_finalizer()

    @property
    def is_own(self) -> bool:
        return self.process == os.getpid()

    def close(self) -> _native.Call:
        """Starts closing. The call completes when all writes have an outcome and all locks are released."""
        if self.closing is None:
            self.closing = self.native.close()
        return self.closing

    def check_not_redirected(self, handle: object) -> None:
        if _redirections and self.context not in test_contexts:
            raise Closed(f"{handle!r} would write to {self.context} during a test: open it inside the test")

    def abandon(self) -> None:
        if self.is_own:
            self.close()

    def finish(self) -> None:
        """Raises the first write error that was never retrieved. Call it after `close` has completed."""
        _connections.discard(self)
        self.held.clear()
        failures = []
        for producer in list(self.producers):
            try:
                producer.check_errors()
            except Error as failure:
                failures.append(failure)
        self.producers.clear()
        for other in failures[1:]:
            _logger.error("%s", other)
        if failures:
            raise failures[0]


class ClientBase:
    """The base of the blocking and the asyncio client: the context file, and one connection per process."""

    def __init__(self, context: str | os.PathLike[str] | None = None, *, request_timeout: Duration = 30) -> None:
        """Creates a client that connects on its first call.

        Without `context`, that call finds the context file as the `sequor` command does, or raises `ConnectError`.
        `request_timeout` is the maximum time to wait for one response, including leader failovers.
        """
        self._named = Path(context).absolute() if context else None
        self._located: Path | None = None
        self.request_timeout = request_timeout
        self._connections: dict[tuple[int, Path], ProcessConnection] = {}

    @property
    def context(self) -> Path:
        """The path of the context file. Raises `ConnectError` if there is none."""
        if _redirections:
            return self._named if self._named is not None and self._named in test_contexts else _redirections[-1]
        if self._located is None:
            self._located = _native.locate(self._named or os.environ.get("SEQUOR_CONTEXT") or None)
        return self._located

    @property
    def _connection(self) -> ProcessConnection:
        # No mutex is used here, because another thread could hold it during a fork.
        key = os.getpid(), self.context
        if (connection := self._connections.get(key)) is None:
            created = ProcessConnection(key[1], self.request_timeout)
            weakref.finalize(self, created.abandon).atexit = False
            connection = self._connections.setdefault(key, created)
        return connection

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.context,), {"request_timeout": self.request_timeout}

    def __repr__(self) -> str:
        return f"<{type(self).__module__}.Client of {self._located or self._named or 'the default context'}>"


@contextmanager
def redirect(context: Path) -> Iterator[None]:
    """Makes the clients of this process use `context`, except those that name another test cluster."""
    _redirections.append(context)
    try:
        yield
    finally:
        _redirections.remove(context)


def close_all(context: Path) -> None:
    """Closes this process's connections to a cluster, and raises their unretrieved write errors."""
    for connection in list(_connections):
        if connection.is_own and connection.context == context:
            wait(connection.close())
            connection.finish()


def process_name() -> str:
    """Returns the description of this process that other clients see as a holder, member or worker."""
    program = os.path.basename(sys.argv[0]) if sys.argv else ""
    return f"{socket.gethostname()}, process {os.getpid()} ({program or 'python'})"


def with_self_hint(held: LockHeld) -> LockHeld:
    """Adds a hint if this process is the holder, as happens when a notebook cell is run again."""
    return LockHeld(f"{held}: the holder is this process") if process_name() in held._holders else held


def _forward_logs(descriptor: int) -> None:
    with socket.socket(fileno=descriptor) as source, source.makefile(errors="replace") as lines:
        for line in lines:
            level, _, text = line.rstrip().partition(" ")
            _logger.log(int(level), "%s", text)


_failed_processes = set[int]()
"""Ids of the processes in which a write failed and no exception could be raised."""


def _finish(connection: ProcessConnection) -> None:
    try:
        wait(connection.close())
        connection.finish()
    except BaseException as failure:  # Includes `sys.exit` in a signal handler.
        _failed_processes.add(os.getpid())
        reason = failure if isinstance(failure, Error) else "the wait was interrupted"
        print(f"pysequor: some writes may not have been applied: {reason}", file=sys.stderr)


def _reap_closed() -> None:
    for connection in list(_connections):
        if connection.is_own and connection.closing is not None and connection.closing.is_done():
            _finish(connection)


def _finish_all() -> bool:
    """Closes all clients of this process. Returns False if a write may not have been applied."""
    own = [connection for connection in list(_connections) if connection.is_own]
    for connection in own:
        connection.close()
    for connection in own:
        _finish(connection)
    return os.getpid() not in _failed_processes


@atexit.register
def _at_exit() -> None:
    # Only daemon threads are left. Suppress the exceptions that closing their client causes.
    report = threading.excepthook
    threading.excepthook = lambda ended: None if isinstance(ended.exc_value, Closed | LockLost) else report(ended)
    if not _finish_all():
        _native.fail_at_exit()


_hooked_processes = set[int]()


def _register_multiprocessing_finalizer() -> None:
    """Closes the clients when a `multiprocessing` child exits: it calls `os._exit`, which may skip `atexit` hooks."""
    if "multiprocessing.util" not in sys.modules or os.getpid() in _hooked_processes:
        return
    import multiprocessing.util

    def finish() -> None:
        # Before Python 3.13, the child waits for its threads only after this.
        threading._shutdown()  # type: ignore[attr-defined]
        if not _finish_all():
            sys.stdout.flush()
            os._exit(4)

    if multiprocessing.parent_process() is not None:
        _hooked_processes.add(os.getpid())
        # The finalizer with the lowest priority runs last.
        multiprocessing.util.Finalize(None, finish, exitpriority=-1000)
