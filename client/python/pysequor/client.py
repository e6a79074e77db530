"""The client whose calls wait. Threads can share it; Ctrl-C ends a wait, and no write."""

import inspect
import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import Any, TypeVar

from . import _handles, _native
from ._handles import BATCH, Batch, Task
from ._link import Linked, explained, own_name
from ._once import KEEP, Done, Once, Work
from ._wait import wait
from .errors import Closed, LockHeld, Unknown
from .values import Appended, Data, Item, Logged, Record, Row

Self = TypeVar("Self", bound="_Closing")


def _wait(call: _native.Call) -> Any:
    try:
        wait(call)
    except BaseException:
        call.cancel()
        raise
    return call.result()


def _comes(call: _native.Call, timeout: float | None) -> bool:
    """Whether what a call waits for comes in time."""
    try:
        if has_come := wait(call, timeout):
            call.result()
        return has_come
    finally:
        call.cancel()


class _Closing:
    def close(self) -> None:
        raise NotImplementedError

    def __enter__(self: Self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def connect(context: str | os.PathLike[str] | None = None, *, deadline: float = 30) -> "Client":
    """A `Client` that is connected."""
    client = Client(context, deadline=deadline)
    _wait(client._link.native.connect())
    return client


class Client(Linked, _Closing):
    """A client of a cluster. One is enough for a program. After a fork, or a way through pickle, it connects anew.

    Times are in seconds. A key has 4 KiB at most, a value or a record a little less than 1 MiB.
    """

    def get(self, key: Data) -> Item | None:
        """Sees every write that was acknowledged before."""
        return _handles.item(_wait(self._link.native.get(key)))

    def items(self, prefix: Data) -> list[Item]:
        """All keys with this beginning, in order, as they were in one revision."""
        return [Item(*found) for found in _wait(self._link.native.items(prefix))]

    def put(self, key: Data, value: Data, *, ttl: float | None = None) -> int:
        """Returns the new revision. With `ttl`, the key goes after that time, unless it is put again."""
        return int(_wait(self._link.native.put(key, value, ttl)))

    def create(self, key: Data, value: Data) -> int:
        """As `put`. Raises `Conflict` if the key is there."""
        return _handles.swapped(key, _wait(self._link.native.swap(key, value, None)))

    def update(self, found: Item, value: Data) -> int:
        """As `put`. Raises `Conflict` if somebody has changed the key since it was found."""
        return _handles.swapped(found.key, _wait(self._link.native.swap(found.key, value, found.revision)))

    def delete(self, key: Data) -> bool:
        """Returns whether the key was there."""
        return bool(_wait(self._link.native.delete(key)))

    def add(self, key: Data, by: int = 1) -> int:
        """Adds to a counter, which begins with 0. Returns the sum."""
        return int(_wait(self._link.native.add(key, by)))

    def follow(self, prefix: str) -> "Settings":
        """The keys with this beginning, as a dict that stays fresh. Its keys are without the beginning."""
        settings = Settings(self, prefix)
        settings.changed()
        return settings

    def append(self, record: Data | Record) -> int:
        """Writes a new record without a producer's name. Returns its offset. Any number of processes can do that."""
        return int(_wait(_with_room(self._link.appender).send(record)))

    def append_once(self, name: str, records: Iterable[Data | Record]) -> Appended:
        """Writes each record once, however often this is called. After any exception, call it again.

        Give the same records each time, in the same order; there can be more at the end. It compares the last one that
        is there, and raises `Conflict` if that is another one.
        """
        return Appended(*_wait(self._link.native.append_once(name, _handles.listed(records))))

    def producer(self, name: str) -> "Producer":
        """Opens a name for new records. Whoever had it before gets `Superseded`."""
        return Producer(self, name, _wait(self._link.native.producer(name)))

    def end(self) -> int:
        """The offset of the next record."""
        return int(_wait(self._link.native.end()))

    def tail(
        self, start: int | None = None, *, producer: str | None = None, keys: Data | None = None, follow: bool = True
    ) -> "Tail":
        """Reads the log from an offset on; by default, from its first record.

        `producer` takes only the records of this name, or of all with this beginning if it ends with `*`. `keys` takes
        only those whose key begins so. Without `follow`, it ends where the log ends now.
        """
        return Tail(self, "the tail", _wait(self._link.native.tail(start, producer, keys, follow)), follow)

    def group(
        self,
        name: str,
        *,
        producer: str | None = None,
        keys: Data | None = None,
        follow: bool = True,
        state: Any = None,
        ttl: float = 10,
    ) -> "Group":
        """Waits until this process is the active member of a group, which processes each record once.

        `producer`, `keys` and `follow` are as in `tail`. `state` counts until a `done` sets another one.
        """
        joined = _wait(self._link.native.group(name, (producer, keys), follow, ttl, own_name()))
        return Group(self, name, joined, follow, state)

    def lock(
        self, name: str, *, wait: float | None = None, ttl: float = 10, guard: Data | None = None, slots: int = 1
    ) -> "Lock":
        """Takes a lock. Raises `LockHeld` if that takes longer than `wait`.

        If this process dies, others wait for `ttl`: 0.5 s to an hour. The brokers let only the holder's client write
        keys that begin with `guard`. `slots` says how many can hold it at once.
        """
        return self._lock(name, own_name(), (ttl, wait), guard, slots)

    def elect(self, name: str, value: str | None = None, *, wait: float | None = None, ttl: float = 10) -> "Lock":
        """Waits until this process leads: a lock whose holder tells others a value, such as its address."""
        return self._lock(name, own_name() if value is None else value, (ttl, wait), None, 1)

    def _lock(self, name: str, value: str, times: tuple[float, float | None], guard: Data | None, slots: int) -> "Lock":
        try:
            return Lock(self, name, _wait(self._link.native.lock(name, value, times, guard, slots)))
        except LockHeld as held:
            raise explained(held) from None

    def leader(self, name: str) -> str | None:
        """The value of whoever leads an election or holds a lock."""
        return next(iter(_wait(self._link.native.holders(name))), None)

    def once(
        self,
        name: str,
        work: Callable[[], object],
        *,
        check: Callable[[], bool] | None = None,
        repeatable: bool = False,
        harmless: tuple[type[Exception], ...] = (),
        ttl: float = 10,
        keep: float = KEEP,
    ) -> Done:
        """Calls `work` unless it is done under this name, and waits while somebody else does it. Keeps its result.

        If `work` raises an exception or its process dies, nobody knows what it has done, and later calls raise
        `BrokenOff`. They call it again instead if `check` says False, if it is `repeatable`, or if the exception is one
        of those that are `harmless`. If `check` says True, it is done.

        The result is kept as JSON, for `keep` at least. That the work is done is kept for ever.
        """
        steps = Once(name, work, check, repeatable, harmless, ttl, keep).steps(self._link)
        try:
            step = next(steps)
            while True:
                try:
                    answer = _run(step.function) if isinstance(step, Work) else _wait(step)
                except Exception as error:
                    step = steps.throw(error)
                else:
                    step = steps.send(answer)
        except StopIteration as end:
            return end.value  # type: ignore[no-any-return]
        finally:
            steps.close()

    def close(self) -> None:
        """Waits for all writes, and frees all locks. Raises what has failed unseen. The program's end does it, too."""
        link = self._link
        wait(link.close())
        link.finish()


def _run(function: Callable[[], object]) -> object:
    result = function()
    if inspect.iscoroutine(result) or inspect.isgenerator(result):
        result.close()
        raise TypeError("a coroutine or a generator does nothing when it is called: take `pysequor.aio`, or a function")
    return result


def _with_room(producer: _native.Producer) -> _native.Producer:
    if not producer.has_room():
        _wait(producer.until_room())
    return producer


class Sent:
    """A record on its way."""

    __slots__ = ("_call",)

    def __init__(self, call: _native.Call) -> None:
        self._call = call

    def done(self) -> bool:
        return self._call.is_done()

    def result(self, timeout: float | None = None) -> int:
        """Waits until it is written. Returns its offset."""
        if not wait(self._call, timeout):
            raise Unknown("the record is still on its way: ask again, and do not send it again")
        return int(self._call.result())


class Producer(_handles.ProducerBase, _Closing):
    """Its records are in the log in the order of the calls. After `Unknown` it writes no more: open it again."""

    def append(self, record: Data | Record) -> int:
        """Waits until the record is written. Returns its offset."""
        return int(_wait(_with_room(self._inner).send(record)))

    def send(self, record: Data | Record) -> Sent:
        """Waits only while 64 MiB are on their way. If an earlier record has failed unseen, it raises that instead."""
        native = _with_room(self._inner)
        native.check()
        return Sent(native.send(record))

    def extend(self, records: Iterable[Data | Record]) -> None:
        """Waits until all are written. This is the fastest way."""
        _with_room(self._inner)
        _wait(self._extend(records))

    def flush(self) -> None:
        """Waits for all that was sent, and raises what has failed unseen."""
        _wait(self._inner.flush())
        self._inner.check()

    def close(self) -> None:
        """As `flush`. The name stays."""
        if (native := self._close()) is not None:
            _wait(native.flush())
            self._closed(native)


class Lock(_handles.LockBase):
    """It is held until it is released or lost. The end of its `with` block releases it."""

    def put(self, key: Data, value: Data) -> int:
        """As `Client.put`. If the lock is lost, the brokers write nothing, and this raises `LockLost`."""
        return int(_wait(self._inner.write(key, value)))

    def delete(self, key: Data) -> None:
        """Deletes a key, under the same condition."""
        _wait(self._inner.write(key, None))

    def wait_lost(self, timeout: float | None = None) -> bool:
        """Sleeps until the lock is lost, for `timeout` at most. Returns whether it is."""
        with suppress(Closed):
            if not self.lost:
                _comes(self._inner.tenure.until_lost(), timeout)
        return self.lost

    def release(self) -> None:
        """Raises `LockLost` if it was lost. In the child of a fork it does nothing: the parent has the lock."""
        releasing, lost = self._release()
        if releasing is not None:
            _wait(releasing)
        if lost is not None:
            raise lost

    def __enter__(self) -> "Lock":
        self._enter()
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if error is None or isinstance(error, Exception):
            self.release()
        elif (releasing := self._release()[0]) is not None:
            # Ctrl-C and `sys.exit` have to stay what they are.
            _wait(releasing)


class _Reader(_handles.ReaderBase, _Closing):
    def _rows(self, most: int) -> Iterator[list[Row]]:
        try:
            while True:
                if rows := self._take(most):
                    yield rows
                elif not _wait(self._inner.fill(max(most, BATCH))):
                    return
        except Closed:
            # Who reads up to an end has to hear that it was not reached.
            if not self._follows:
                raise

    def close(self) -> None:
        """The loop over it ends, also in another thread. The next member of a group goes on at once."""
        if (closing := self._close()) is not None:
            _wait(closing)


class Tail(_Reader):
    """The records of the log, each once and in order."""

    def __iter__(self) -> Iterator[Logged]:
        return (Logged(*row) for (row,) in self._rows(1))

    def batches(self, most: int = BATCH) -> Iterator[list[Logged]]:
        """Waits for a record, and adds those that have come with it."""
        return ([Logged(*row) for row in rows] for rows in self._rows(most))


class Group(_handles.GroupBase, _Reader):
    """The active member of a group. Each record or batch needs its `done()` before the next one comes.

    What has no `done()` comes again, to the next member. After an exception of this package, join again.
    """

    def __iter__(self) -> Iterator[Task[None]]:
        return (Task(*row, self._commit) for (row,) in self._rows(1))

    def batches(self, most: int = 500) -> Iterator[Batch[None]]:
        """Waits for a record, and adds those that have come with it."""
        return (Batch([Logged(*row) for row in rows], self._commit) for rows in self._rows(most))

    def _commit(self, end: int, results: Iterable[Data | Record], state: Any) -> None:
        call, state = self._begin_commit(end, results, state)
        _wait(call)
        self._committed(state)


class Settings(_handles.SettingsBase):
    """Keys and values as text. To read them asks nobody. While the cluster is away, they stay as they were."""

    def changed(self, timeout: float | None = None) -> bool:
        """Waits for a change since the last call, for `timeout` at most. Returns whether there is one."""
        has_changed = self._now()[0] > self._told or _comes(self._inner.until_newer_than(self._told), timeout)
        if has_changed:
            self._note_change()
        return has_changed
