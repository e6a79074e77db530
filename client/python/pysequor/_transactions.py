"""The part of a staged transaction that both clients share, and the description of a listed one."""

from collections.abc import Iterable
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

from . import _native
from ._connection import ClientBase
from ._handles import Handle, to_list
from .errors import NotWritten
from .values import Data, Record


@dataclass(frozen=True, slots=True)
class TransactionSummary:
    """A transaction that is open, or that has failed and that its owner has not ended yet."""

    id: int
    producer: str | None
    """The producer that owns it: a name, or `#` followed by a number."""
    key: bytes | None
    """The key that owns it instead, as for a Kafka producer."""
    failure: str | None
    """Why it can no longer be committed, or None if it is open."""
    age: timedelta
    timeout: timedelta
    records: int
    size: int
    """The stored size of its batches in bytes."""
    topics: list[str]
    """Up to 128 of the topics that it has records for."""


def to_transactions(rows: list[dict[str, Any]]) -> list[TransactionSummary]:
    for row in rows:
        row.update(age=timedelta(milliseconds=row["age"]), timeout=timedelta(milliseconds=row["timeout"]))
    return [TransactionSummary(**row) for row in rows]


class TransactionBase(Handle):
    def __init__(self, client: ClientBase, name: str, native: _native.Transaction) -> None:
        super().__init__(client, name)
        self._open: _native.Transaction | None = native
        self._unsent: BaseException | None = None
        """The exception of an append that failed before it was queued. The Rust library does not know of it."""

    @property
    def _inner(self) -> _native.Transaction:
        if self._open is None:
            # `Closed` is a `NotWritten`, which would be wrong for a repeated commit.
            raise RuntimeError("commit() or abort() was already called: begin a new transaction")
        if self._unsent is not None:
            raise NotWritten("nothing was written: an earlier append to the transaction has failed") from self._unsent
        self._connection.check_not_redirected(self)
        return self._open

    def _extend(self, records: Iterable[Data | Record]) -> _native.Call:
        try:
            return self._inner.extend(to_list(records))
        except BaseException as error:
            self._unsent = self._unsent or error
            raise

    def _commit(self) -> _native.Call:
        try:
            return self._inner.commit()
        finally:
            # If the commit was not queued, dropping the native transaction aborts it.
            self._open = None

    def _abort(self) -> _native.Call | None:
        native, self._open = self._open, None
        return native.abort() if native is not None and self._can_close else None
