"""The logic of `elected_producer`, shared by both clients. It follows `ElectedProducerBuilder::run` in Rust."""

import logging
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from . import _native
from ._connection import ClientBase, process_name
from ._handles import ProducerBase
from ._steps import Steps, UserFunction
from .errors import Error, Superseded
from .values import Data, Duration

_BACKOFF_INITIAL_S = 0.1
_BACKOFF_MAX_S = 5.0
_STABLE_TERM_S = 30
"""A term that lasts this long resets the backoff."""


class ElectedProducerBase(ProducerBase):
    def __init__(self, client: ClientBase, name: str, term: _native.Term) -> None:
        super().__init__(client, name, term.producer)
        self._term = term
        self._unsent: BaseException | None = None
        """The exception of the first write that failed before it was queued. The Rust library cannot report it."""
        self.token = term.token
        """The fencing token. It exceeds that of every earlier term, so external systems can reject lower ones."""

    @property
    def deposed(self) -> bool:
        """Whether the term has ended: a write has failed, or another candidate may be the leader.

        Also true after the task has returned, and in a forked child.
        """
        return self._open is None or self._term.validity.is_lost()

    def _submit(self, write: Callable[[_native.Producer], _native.Call]) -> _native.Call:
        # Otherwise the write itself raises `Closed` or `Forked`.
        if self._open is not None and self._can_close and self.deposed:
            raise Superseded(f"this term of {self.name} has ended: a write has failed, or the lock is lost")
        try:
            return super()._submit(write)
        except BaseException as error:
            # A later record would get the sequence number of this one.
            self._unsent = self._unsent or error
            self._term.end()
            raise

    def _begin(self, timeout: Duration, create_key: Data | None) -> _native.Call:
        raise TypeError("an elected producer has no transactions, because `next` would count aborted records")

    def _check_errors(self, native: _native.Producer) -> None:
        if self._unsent is not None:
            raise self._unsent
        self._term.check_errors()


class ElectionCall(NamedTuple):
    name: str
    task: Callable[[Any, int], object]
    ttl: Duration
    value: str | None

    def steps(self, client: ClientBase, producer_class: type[ElectedProducerBase]) -> Steps[Any]:
        if not callable(self.task):
            raise TypeError(f"pass `elected_producer` the function, not its result: got {type(self.task).__name__}")
        connection, value = client._connection, process_name() if self.value is None else self.value
        backoff = 0.0
        while True:
            term = yield connection.native.campaign(self.name, value, self.ttl, backoff)
            started_at = time.monotonic()
            producer, result, error = producer_class(client, self.name, term), None, None
            native = producer._inner
            try:
                result = yield UserFunction(partial(self.task, producer, term.next_sequence), term.validity)
            except Exception as raised:
                error = raised
            except BaseException:
                # Ctrl-C and cancellation do not wait. Closing the client does, and reports the writes that failed.
                with suppress(Error):
                    term.resign()
                raise
            finally:
                producer._close()

            cause = None
            if connection.is_own:
                # A task that outlives its term may have stopped early, so its result does not count.
                if term.validity.is_lost():
                    cause = "the lock is lost"
                # The task's own requests to the cluster also fail in an outage that is shorter than the TTL.
                elif error is not None and not term.is_cluster_available():
                    cause = "the cluster is unavailable"
                # The flush reports on all writes, so closing the client must not report them again.
                try:
                    cause = (yield term.resign()) or cause
                except Error:
                    connection.producers.discard(native)
                    raise
                connection.producers.discard(native)
            if producer._unsent is not None:
                raise producer._unsent
            if cause is None:
                if error is not None:
                    raise error
                return result
            logging.getLogger("pysequor").warning("no longer the leader of %s; campaigning again: %s", self.name, cause)
            is_stable = time.monotonic() - started_at >= _STABLE_TERM_S
            backoff = _BACKOFF_INITIAL_S if is_stable or not backoff else min(2 * backoff, _BACKOFF_MAX_S)
