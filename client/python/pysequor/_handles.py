"""Base classes of the handles that the blocking and the asyncio client share: producers, locks, readers, settings."""

import json
from collections.abc import Callable, ItemsView, Iterable, Iterator, Mapping, ValuesView
from dataclasses import dataclass, field
from datetime import datetime, timezone
from typing import Any, Generic, TypeVar

from . import _native
from ._connection import ClientBase, ProcessConnection
from ._wait import to_seconds, wait
from .errors import Closed, Conflict, Error, LockLost, Superseded, Timeout
from .values import Data, DeadLetter, Duration, Item, Record, Row, TailRecord, TaskSummary

R = TypeVar("R")
"""The return type of a commit: None, or an awaitable."""

_UNCHANGED: Any = object()
READ_BATCH_RECORDS = 1024
"""Maximum number of records that a reader fetches from its connection at once."""


def to_item(found: tuple[bytes, bytes, int] | None) -> Item | None:
    return None if found is None else Item(*found)


def to_datetime(milliseconds: int) -> datetime:
    return datetime.fromtimestamp(milliseconds / 1000, timezone.utc)


def to_dead_letters(found: list[tuple[str, Row, str, int, bool]]) -> list[DeadLetter]:
    letters = (DeadLetter(group, TailRecord(*row), why, to_datetime(at), retry) for group, row, why, at, retry in found)
    return sorted(letters, key=lambda letter: letter.record.offset)


def to_tasks(found: list[tuple[str, Any, str | None, str, int, int | None]]) -> list[TaskSummary]:
    return [
        TaskSummary(name, state, reason, worker, to_datetime(changed), to_datetime(expires) if expires else None)
        for name, state, reason, worker, changed, expires in found
    ]


def to_list(records: Iterable[Data | Record]) -> list[Data | Record]:
    if isinstance(records, str | bytes):
        raise TypeError("expected an iterable of records, but got a single value: wrap it in a list")
    return list(records)


def cas_revision(key: Data, response: tuple[int | None, tuple[bytes, bytes, int] | None]) -> int:
    revision, found = response
    if revision is not None:
        return revision
    reason = f"it was last modified at revision {found[2]}" if found else "it does not exist"
    conflict = Conflict(f"{key!r} was not written: {reason}")
    conflict.current = to_item(found)
    raise conflict


class Handle:
    """An open resource. It keeps its client alive, and belongs to the process that opened it."""

    def __init__(self, client: ClientBase, name: str) -> None:
        self.name = name
        self._client, self._connection = client, client._connection

    @property
    def _can_close(self) -> bool:
        """False if the handle belongs to the parent process, or its client is closed."""
        return self._connection.is_own and self._connection.closing is None

    def __repr__(self) -> str:
        return f"<{type(self).__module__}.{type(self).__name__} {self.name!r}>"


class ProducerBase(Handle):
    def __init__(self, client: ClientBase, name: str, native: _native.Producer) -> None:
        super().__init__(client, name)
        self._open: _native.Producer | None = native
        self._connection.producers.add(native)

    @property
    def _inner(self) -> _native.Producer:
        if self._open is None:
            raise Closed(f"the producer {self.name} is closed")
        return self._open

    def _submit(self, write: Callable[[_native.Producer], _native.Call]) -> _native.Call:
        """Starts a write. Everything that can fail before the records are queued belongs in `write`."""
        self._connection.check_not_redirected(self)
        return write(self._inner)

    def _begin(self, timeout: Duration, create_key: Data | None) -> _native.Call:
        return self._inner.begin(timeout, create_key)

    def _check_errors(self, native: _native.Producer) -> None:
        native.check_errors()

    def _close(self) -> _native.Producer | None:
        """Marks the producer as closed. Returns the native producer if it has to be flushed."""
        native, self._open = self._open, None
        return native if self._can_close else None

    def _closed(self, native: _native.Producer) -> None:
        self._connection.producers.discard(native)
        self._check_errors(native)


class LockBase(Handle):
    def __init__(self, client: ClientBase, name: str, native: _native.Lock) -> None:
        super().__init__(client, name)
        self._inner = native
        self._connection.held.add(self)
        self._is_entered = self._is_released = False
        self.token = native.token
        """The fencing token. It exceeds that of every earlier holder, so external systems can reject lower ones."""

    @property
    def lost(self) -> bool:
        """Whether another client may hold the lock. Also true after a release, and in a forked child."""
        return self._inner.validity.is_lost()

    def _enter(self) -> None:
        if self._is_entered or self._is_released:
            raise RuntimeError(
                f"this handle of the lock {self.name} was already used: call `client.lock` for each block"
            )
        self._is_entered = True

    def _release(self) -> tuple[_native.Call | None, LockLost | None]:
        """Starts the release. Returns the call to wait for, and the exception to raise afterwards."""
        if self._is_released or not self._connection.is_own:
            return None, None
        self._is_released = True
        self._connection.held.discard(self)
        was_lost, releasing = self.lost, self._inner.release() if self._can_close else None
        # Do not wait for the release of a lost lock: the cluster may be unreachable.
        return (None, lock_lost(self.name)) if was_lost else (releasing, None)


def lock_lost(name: str) -> LockLost:
    return LockLost(f"the lock {name} was lost: another client may have held it in the meantime")


@dataclass(slots=True)
class GroupRecord(TailRecord, Generic[R]):
    """A record that a consumer group has to process. The type argument is what `commit` returns, such as None."""

    _commit: Callable[[int, Iterable[Data | Record], Any], R] = field(repr=False, compare=False)

    def commit(self, *results: Data | Record, state: Any = _UNCHANGED) -> R:
        """Atomically appends the results, commits the group's offset, and sets its state to a JSON value.

        Results of more than 959 KiB are staged in a transaction, which takes up to 256 MiB and groups them by topic.
        """
        return self._commit(self.offset, results, state)


class Batch(list[TailRecord], Generic[R]):
    """Records that a consumer group has to process. One commit per batch is much faster than one per record."""

    def __init__(self, records: list[TailRecord], commit: Callable[[int, Iterable[Data | Record], Any], R]) -> None:
        super().__init__(records)
        self._last, self._commit = records[-1].offset, commit

    def commit(self, results: Iterable[Data | Record] = (), *, state: Any = _UNCHANGED) -> R:
        """Like `GroupRecord.commit`, for all records of the batch."""
        return self._commit(self._last, results, state)


def to_timeout(timeout: Duration | None) -> float | None:
    """Converts a reader's timeout to seconds. Another thread reads the records, so no read could succeed in 0 s."""
    if (seconds := to_seconds(timeout)) is not None and not seconds > 0:
        raise ValueError(f"a timeout must be None or more than 0 seconds, not {seconds}")
    return seconds


def join_timed_out(name: str, seconds: float | None) -> Timeout:
    return Timeout(f"this process did not become the active member of the group {name} within {seconds} s")


class ReaderBase(Handle):
    def __init__(
        self, client: ClientBase, name: str, native: _native.Reader, follows: bool, timeout: float | None
    ) -> None:
        super().__init__(client, name)
        self._inner, self._follows, self._timeout = native, follows, timeout
        self._is_closed = False

    def _timed_out(self) -> Timeout:
        return Timeout(f"{self.name} got no record within {self._timeout} s")

    def _take(self, max_records: int) -> list[Row]:
        """Returns the buffered records without waiting."""
        if max_records < 1:
            raise ValueError(f"max_records must be at least 1, not {max_records}")
        if self._is_closed or self._connection.closing is not None:
            raise Closed(f"{self.name} is closed")
        return self._inner.take(max_records)

    def _close(self) -> _native.Call | None:
        self._is_closed = True
        self._connection.held.discard(self)
        return self._inner.close() if self._can_close else None


class GroupBase(ReaderBase):
    def __init__(
        self,
        client: ClientBase,
        name: str,
        joined: tuple[_native.Reader, bytes | None],
        follows: bool,
        timeout: float | None,
        state: Any,
    ) -> None:
        super().__init__(client, name, joined[0], follows, timeout)
        self._connection.held.add(self)
        self._state = json.dumps(state).encode() if joined[1] is None else joined[1]
        self._first_uncommitted = 0
        self._last_uncommitted: int | None = None
        """The offset of the last record that was delivered to the caller, until its commit starts."""
        self._is_committing = False

    @property
    def state(self) -> Any:
        """The state that the last `commit` set. It is always consistent with the group's committed offset."""
        return json.loads(self._state)

    def _take(self, max_records: int) -> list[Row]:
        if self._is_committing:
            raise Superseded(f"the last commit() of {self.name} failed or was not awaited: join the group again")
        if (offset := self._last_uncommitted) is not None and not self._is_closed:
            raise RuntimeError(f"{self.name}: call commit() for offset {offset} before reading the next record")
        rows = super()._take(max_records)
        if rows:
            self._first_uncommitted, self._last_uncommitted = rows[0][3], rows[-1][3]
            if self._inner.validity is not None and self._inner.validity.is_lost():
                raise Superseded(f"this is no longer the active member of {self.name}: join the group again")
        return rows

    def _begin_commit(self, last: int, results: Iterable[Data | Record], state: Any) -> tuple[_native.Call, bytes]:
        if last != self._last_uncommitted:
            raise RuntimeError(f"{self.name}: commit() was already called for offset {last}")
        encoded = None if state is _UNCHANGED else json.dumps(state).encode()
        call = self._inner.commit(self._first_uncommitted, last, to_list(results), encoded)
        self._last_uncommitted, self._is_committing = None, True
        return call, encoded or self._state

    def _committed(self, state: bytes) -> None:
        self._state, self._is_committing = state, False


class SettingsBase(Mapping[str, str]):
    def __init__(self, client: ClientBase, prefix: str) -> None:
        self._client, self._prefix = client, prefix
        self._caches: dict[ProcessConnection, _native.Settings] = {}
        self._context = client.context
        self._cached: tuple[int, dict[str, str]] = (0, {})
        self._seen_revision = 0
        """The revision that the last call of `changed` saw."""
        self._has_snapshot = False

    @property
    def _inner(self) -> _native.Settings:
        connection = self._client._connection
        if connection.context != self._context:
            # A test has redirected the client, and the revisions of two clusters are not comparable.
            self._context, self._cached, self._seen_revision = connection.context, (0, {}), 0
        if (native := self._caches.get(connection)) is None:
            native = connection.native.follow(self._prefix)
            if self._has_snapshot:
                # After a fork, an error or a redirection, the cached values may be stale: wait for a new snapshot.
                wait(read := native.until_newer_than(0))
                read.result()
            native = self._caches.setdefault(connection, native)
        return native

    def _snapshot(self) -> tuple[int, dict[str, str]]:
        native, known = self._inner, self._cached
        try:
            newer = native.newer_than(known[0])
        except Error:
            # The next read starts a new watch.
            self._caches.pop(self._client._connection, None)
            raise
        if newer is not None:
            skipped = len(self._prefix.encode())
            known = self._cached = newer[0], {_text(key[skipped:]): _text(value) for key, value in newer[1].items()}
        return known

    def _mark_seen(self) -> None:
        self._seen_revision, self._has_snapshot = self._snapshot()[0], True

    def copy(self) -> dict[str, str]:
        """Returns a snapshot of all settings at one revision."""
        return dict(self._snapshot()[1])

    def __getitem__(self, key: str) -> str:
        return self._snapshot()[1][key]

    def __iter__(self) -> Iterator[str]:
        return iter(self._snapshot()[1])

    def __len__(self) -> int:
        return len(self._snapshot()[1])

    def items(self) -> ItemsView[str, str]:
        return self._snapshot()[1].items()

    def values(self) -> ValuesView[str]:
        return self._snapshot()[1].values()

    def __repr__(self) -> str:
        return f"<settings under {self._prefix!r}: {self._snapshot()[1]}>"


def _text(data: bytes) -> str:
    return data.decode(errors="surrogateescape")
