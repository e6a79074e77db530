"""What stays open, as far as it is the same for both clients: nothing here waits for the cluster."""

import json
import os
import time
from collections.abc import Callable, ItemsView, Iterable, Iterator, Mapping, ValuesView
from dataclasses import dataclass, field
from typing import Any, Generic, TypeVar

from . import _native
from ._link import Linked
from ._wait import wait
from .errors import Closed, Conflict, Error, LockLost, Superseded
from .values import Data, Item, Logged, Record, Row

R = TypeVar("R")
"""What a commit returns: None, or something to await."""

_UNCHANGED: Any = object()
BATCH = 1024
"""How many records a reader takes from its connection at once."""


def item(found: tuple[bytes, bytes, int] | None) -> Item | None:
    return None if found is None else Item(*found)


def listed(records: Iterable[Data | Record]) -> list[Data | Record]:
    if isinstance(records, str | bytes):
        raise TypeError("expected several records, and got one value: put it into a list")
    return list(records)


def swapped(key: Data, answer: tuple[int | None, tuple[bytes, bytes, int] | None]) -> int:
    revision, found = answer
    if revision is not None:
        return revision
    conflict = Conflict(f"{key!r} was not written: " + (f"revision {found[2]} has put it" if found else "it is gone"))
    conflict.found = item(found)
    raise conflict


class Handle:
    """It keeps its client alive, and belongs to the process that has opened it."""

    def __init__(self, client: Linked, name: str) -> None:
        self.name = name
        self._client, self._link = client, client._link

    @property
    def _can_close(self) -> bool:
        """Else it is the parent's, or has been closed with its client."""
        return self._link.is_own and self._link.closing is None

    def __repr__(self) -> str:
        return f"<{type(self).__module__}.{type(self).__name__} {self.name!r}>"


class ProducerBase(Handle):
    def __init__(self, client: Linked, name: str, native: _native.Producer) -> None:
        super().__init__(client, name)
        self._open: _native.Producer | None = native
        self._link.producers.add(native)

    @property
    def _inner(self) -> _native.Producer:
        if self._open is None:
            raise Closed(f"the producer {self.name} is closed")
        return self._open

    def _extend(self, records: Iterable[Data | Record]) -> _native.Call:
        return self._inner.extend(listed(records), time.time_ns() // 1_000_000)

    def _close(self) -> _native.Producer | None:
        """The producer to flush, if there is one."""
        native, self._open = self._open, None
        return native if self._can_close else None

    def _closed(self, native: _native.Producer) -> None:
        self._link.producers.discard(native)
        native.check()


class LockBase(Handle):
    def __init__(self, client: Linked, name: str, native: _native.Lock) -> None:
        super().__init__(client, name)
        self._inner = native
        self._link.held.add(self)
        self._is_entered = self._is_released = False
        self.token = native.token
        """Higher than that of every earlier holder. Another system can refuse lower ones."""

    @property
    def lost(self) -> bool:
        """Whether somebody else may have the lock. Also true once it is released, and in the child of a fork."""
        return self._inner.tenure.is_lost()

    def _enter(self) -> None:
        if self._is_entered or self._is_released:
            raise RuntimeError(f"this was one turn at the lock {self.name}: call `client.lock` for each block")
        self._is_entered = True

    def _release(self) -> tuple[_native.Call | None, LockLost | None]:
        """The call to wait for, and what to raise then."""
        if self._is_released or not self._link.is_own:
            return None, None
        self._is_released = True
        self._link.held.discard(self)
        was_lost, releasing = self.lost, self._inner.release() if self._can_close else None
        # Then the cluster may be away.
        return (None, lost(self.name)) if was_lost else (releasing, None)


def lost(name: str) -> LockLost:
    return LockLost(f"the lock of {name} was lost: somebody else may have had it meanwhile")


@dataclass(slots=True)
class Task(Logged, Generic[R]):
    """A record that a group has to process."""

    _commit: Callable[[int, Iterable[Data | Record], Any], R] = field(repr=False, compare=False)

    def done(self, *results: Data | Record, state: Any = _UNCHANGED) -> R:
        """Appends the results, moves the group on, and sets its state to a JSON value: all of it, or nothing."""
        return self._commit(self.offset + 1, results, state)


class Batch(list[Logged], Generic[R]):
    """Records that a group has to process. One commit for many is many times faster."""

    def __init__(self, records: list[Logged], commit: Callable[[int, Iterable[Data | Record], Any], R]) -> None:
        super().__init__(records)
        self._end, self._commit = records[-1].offset + 1, commit

    def done(self, results: Iterable[Data | Record] = (), *, state: Any = _UNCHANGED) -> R:
        """As `Task.done`, for all of them."""
        return self._commit(self._end, results, state)


class ReaderBase(Handle):
    def __init__(self, client: Linked, name: str, native: _native.Reader, follows: bool) -> None:
        super().__init__(client, name)
        self._inner, self._follows = native, follows
        self._is_closed = False

    def _take(self, most: int) -> list[Row]:
        """The records that are there without a wait."""
        if most < 1:
            raise ValueError(f"a batch has at least one record, not {most}")
        if self._is_closed or self._link.closing is not None:
            raise Closed(f"{self.name} is closed")
        return self._inner.take(most)

    def _close(self) -> _native.Call | None:
        self._is_closed = True
        self._link.held.discard(self)
        return self._inner.close() if self._can_close else None


class GroupBase(ReaderBase):
    def __init__(
        self, client: Linked, name: str, joined: tuple[_native.Reader, bytes | None], follows: bool, state: Any
    ) -> None:
        super().__init__(client, name, joined[0], follows)
        self._link.held.add(self)
        self._state = json.dumps(state).encode() if joined[1] is None else joined[1]
        self._given: int | None = None
        """The end of the records that the program has, and has not begun to commit."""
        self._is_committing = False

    @property
    def state(self) -> Any:
        """What the last `done` has set. It always matches the position of the group."""
        return json.loads(self._state)

    def _take(self, most: int) -> list[Row]:
        if self._is_committing:
            raise Superseded(f"the last done() of {self.name} has failed, or was not awaited: join the group again")
        if self._given is not None and not self._is_closed:
            raise RuntimeError(f"{self.name}: call done() for offset {self._given - 1} before you take the next record")
        rows = super()._take(most)
        if rows:
            self._given = rows[-1][3] + 1
            if self._inner.tenure is not None and self._inner.tenure.is_lost():
                raise Superseded(f"this member is not the active one of {self.name} any more: join the group again")
        return rows

    def _begin_commit(self, end: int, results: Iterable[Data | Record], state: Any) -> tuple[_native.Call, bytes]:
        if end != self._given:
            raise RuntimeError(f"{self.name}: done() was called for offset {end - 1} before")
        encoded = None if state is _UNCHANGED else json.dumps(state).encode()
        call = self._inner.commit(end, listed(results), encoded)
        self._given, self._is_committing = None, True
        return call, encoded or self._state

    def _committed(self, state: bytes) -> None:
        self._state, self._is_committing = state, False


class SettingsBase(Mapping[str, str]):
    def __init__(self, client: Linked, prefix: str) -> None:
        self._client, self._prefix = client, prefix
        self._followed: dict[int, _native.Settings] = {}
        self._known: tuple[int, dict[str, str]] = (0, {})
        self._told = 0
        """The revision that the last `changed` has seen."""

    @property
    def _inner(self) -> _native.Settings:
        process = os.getpid()
        if (native := self._followed.get(process)) is None:
            native = self._client._link.native.follow(self._prefix)
            if self._told:
                # After a fork or a failure. What is known may be as old as the parent.
                wait(read := native.until_newer_than(0))
                read.result()
            native = self._followed.setdefault(process, native)
        return native

    def _now(self) -> tuple[int, dict[str, str]]:
        known = self._known
        try:
            newer = self._inner.newer_than(known[0])
        except Error:
            # The next look tries again.
            self._followed.pop(os.getpid(), None)
            raise
        if newer is not None:
            skipped = len(self._prefix.encode())
            known = self._known = newer[0], {_text(key[skipped:]): _text(value) for key, value in newer[1].items()}
        return known

    def _note_change(self) -> None:
        self._told = self._now()[0]

    def copy(self) -> dict[str, str]:
        """All of them as they were in one revision."""
        return dict(self._now()[1])

    def __getitem__(self, key: str) -> str:
        return self._now()[1][key]

    def __iter__(self) -> Iterator[str]:
        return iter(self._now()[1])

    def __len__(self) -> int:
        return len(self._now()[1])

    def items(self) -> ItemsView[str, str]:
        return self._now()[1].items()

    def values(self) -> ValuesView[str]:
        return self._now()[1].values()

    def __repr__(self) -> str:
        return f"<settings below {self._prefix!r}: {self._now()[1]}>"


def _text(data: bytes) -> str:
    return data.decode(errors="surrogateescape")
