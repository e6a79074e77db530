"""The logic of `consume`, shared by both clients. The native `GroupMember` decides what becomes of each record."""

import logging
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from . import _native
from ._active import ActiveWork
from ._connection import ProcessConnection, process_name
from ._steps import DeferredResult, Steps, UserFunction
from .errors import Closed, Error, NotWritten
from .values import ConsumeResult, Data, Duration, Record, TailRecord

Results = Data | Record | Sequence[Data | Record] | None
"""What a handler returns: the records to append with the commit."""

_logger = logging.getLogger("pysequor")


def _describe(error: Exception) -> str:
    with suppress(Exception):
        return f"{type(error).__name__}: {error}".encode(errors="replace").decode()
    return type(error).__name__


class ConsumeCall(NamedTuple):
    name: str
    handler: Callable[[TailRecord], object]
    filter: tuple[str | None, Data | None, str | None]
    follow: bool
    partitions: int | None
    max_attempts: int | None
    max_consecutive_dead_letters: int
    backoff: Duration
    max_backoff: Duration
    ttl: Duration
    skip_trimmed: bool

    def steps(self, connection: ProcessConnection) -> Steps[ConsumeResult]:
        counts = Counter[str]()
        member = yield connection.native.consume(self.name, self.filter, self, self.ttl, process_name())
        try:
            while (delivery := (yield member.next())) is not None:
                work = ActiveWork()
                try:
                    connection.work.begin(work)
                    counts[(yield from self._handle(member, TailRecord(*delivery[0]), delivery[1]))] += 1
                finally:
                    connection.work.end(work)
        except Closed:
            # Closing the client is the way to stop a consumer from another thread.
            if not self.follow or not (connection.work.is_draining or connection.closing):
                raise
        finally:
            # No need to wait here: closing the client waits for the release.
            with suppress(Error):
                member.close()
        return ConsumeResult(counts["committed"], counts["dead letter"])

    def _handle(self, member: _native.GroupMember, record: TailRecord, validity: _native.LeaseValidity) -> Steps[str]:
        """Runs the handler on one record. Returns what became of the record."""
        error: Exception | None = None
        try:
            results = yield UserFunction(partial(self.handler, record), validity)
        except DeferredResult:
            raise
        except Exception as raised:
            error = raised
        else:
            results = [] if results is None else list(results) if isinstance(results, list | tuple) else [results]
            try:
                # A result of the wrong type raises `TypeError` here: a bug in the handler must not create dead letters.
                finishing = member.finish(results, None)
            except UnicodeEncodeError as raised:
                error = raised
        disposition = yield finishing if error is None else member.finish([], _describe(error))
        if disposition is None:
            _logger.warning("%s: offset %d may be delivered again: its commit failed", self.name, record.offset)
            return "unknown"
        what: str = disposition[0]
        if what == "stopped":
            if error is not None and self.max_attempts is None:
                raise error
            raise NotWritten(disposition[1]) from error
        if what != "committed":
            _logger.warning("%s", disposition[1], exc_info=error)
        return what
