"""The connection of one process, and what becomes of it at a fork and at the end of the program."""

import atexit
import logging
import os
import socket
import sys
import threading
import weakref
from contextlib import suppress
from pathlib import Path
from typing import Any

from . import _native
from ._wait import wait
from .errors import Closed, Error, LockHeld, LockLost

_logger = logging.getLogger("pysequor")

_links: set["Link"] = set()
"""Those that may have something to write, or a failure to tell. After a fork, also those of the parent."""


class Link:
    """A connection, and all that is open on it. It connects when a call needs that."""

    def __init__(self, context: Path, deadline: float) -> None:
        self.process = os.getpid()
        self.native, lines = _native.Connection.start(context, deadline)
        self.appender = self.native.nameless_producer()
        self.producers = {self.appender}
        self.held: set[object] = set()
        """Locks and groups. They stay held though the program has no variable for them."""
        self.closing: _native.Call | None = None
        # No thread can be started while the interpreter ends.
        with suppress(RuntimeError):
            threading.Thread(target=_log, args=[lines], name="pysequor-log", daemon=True).start()
        _forget_closed()
        _links.add(self)
        _finish_in_child_of_multiprocessing()

    @property
    def is_own(self) -> bool:
        return self.process == os.getpid()

    def close(self) -> _native.Call:
        """Begins to close. The call ends when all writes have their outcome, and all locks are free."""
        if self.closing is None:
            self.closing = self.native.close()
        return self.closing

    def abandon(self) -> None:
        if self.is_own:
            self.close()

    def finish(self) -> None:
        """After the call of `close`: raises what has failed unseen."""
        _links.discard(self)
        self.held.clear()
        failures = []
        for producer in list(self.producers):
            try:
                producer.check()
            except Error as failure:
                failures.append(failure)
        self.producers.clear()
        for other in failures[1:]:
            _logger.error("%s", other)
        if failures:
            raise failures[0]


class Linked:
    """What both clients share: where the cluster is, and a link for each process."""

    def __init__(self, context: str | os.PathLike[str] | None = None, *, deadline: float = 30) -> None:
        """Finds the context file as the command `sequor` does, unless one is named. The first call connects.

        `deadline` is the longest wait for one answer, in seconds. Changes of leader are a part of it.
        """
        self.context = _native.locate(context or os.environ.get("SEQUOR_CONTEXT") or None)
        self.deadline = deadline
        self._links: dict[int, Link] = {}

    @property
    def _link(self) -> Link:
        # There is no mutex here: another thread could hold it at a fork.
        process = os.getpid()
        if (link := self._links.get(process)) is None:
            made = Link(self.context, self.deadline)
            weakref.finalize(self, made.abandon).atexit = False
            link = self._links.setdefault(process, made)
        return link

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.context,), {"deadline": self.deadline}

    def __repr__(self) -> str:
        return f"<{type(self).__module__}.Client of {self.context}>"


def own_name() -> str:
    """What others are told of this process."""
    program = os.path.basename(sys.argv[0]) if sys.argv else ""
    return f"{socket.gethostname()}, process {os.getpid()} ({program or 'python'})"


def explained(held: LockHeld) -> LockHeld:
    """In a notebook, a cell that runs again meets its own lock."""
    return LockHeld(f"{held}: that is this process") if own_name() in str(held) else held


def _log(descriptor: int) -> None:
    with socket.socket(fileno=descriptor) as source, source.makefile(errors="replace") as lines:
        for line in lines:
            level, _, text = line.rstrip().partition(" ")
            _logger.log(int(level), "%s", text)


_has_lost = set[int]()
"""The processes in which a write has failed that nobody could be told of."""


def _finish(link: Link) -> None:
    try:
        wait(link.close())
        link.finish()
    except BaseException as failure:  # Also the `sys.exit` of a handler for signals.
        _has_lost.add(os.getpid())
        reason = failure if isinstance(failure, Error) else "the wait was interrupted"
        print(f"pysequor: not all is known to be written: {reason}", file=sys.stderr)


def _forget_closed() -> None:
    for link in list(_links):
        if link.is_own and link.closing is not None and link.closing.is_done():
            _finish(link)


def _finish_all() -> bool:
    """Closes all clients of this process. False if something is not written."""
    own = [link for link in list(_links) if link.is_own]
    for link in own:
        link.close()
    for link in own:
        _finish(link)
    return os.getpid() not in _has_lost


@atexit.register
def _at_exit() -> None:
    # Only daemon threads are left. That their client is closed is no news.
    report = threading.excepthook
    threading.excepthook = lambda ended: None if isinstance(ended.exc_value, Closed | LockLost) else report(ended)
    if not _finish_all():
        _native.fail_at_exit()


_hooked = set[int]()


def _finish_in_child_of_multiprocessing() -> None:
    """Such a child ends with `os._exit`, and may run no hooks of `atexit`."""
    if "multiprocessing.util" not in sys.modules or os.getpid() in _hooked:
        return
    import multiprocessing.util

    def finish() -> None:
        # Before Python 3.13, the child waits for its threads only after this.
        threading._shutdown()  # type: ignore[attr-defined]
        if not _finish_all():
            sys.stdout.flush()
            os._exit(4)

    if multiprocessing.parent_process() is not None:
        _hooked.add(os.getpid())
        # The lowest priority comes last.
        multiprocessing.util.Finalize(None, finish, exitpriority=-1000)
