"""The asyncio client. It has the same API as `pysequor.Client`.

A call starts its work immediately, and only the outcome is awaited. A producer therefore appends records in call order,
and cancelling a write does not stop it.
"""

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Generator, Iterable
from contextlib import AbstractAsyncContextManager, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Generic, Literal, TypeVar, cast, overload

from . import _handles, _native
from ._active import ActiveWork
from ._connection import ClientBase, process_name, with_self_hint
from ._consume import ConsumeCall, Results
from ._decorator import AsyncDecorator, Key, decorate, is_decorator_form
from ._election import ElectedProducerBase, ElectionCall
from ._handles import READ_BATCH_RECORDS, Batch, GroupRecord
from ._key_transactions import Compare, ConditionalAppendCall, Op, TransactCall, TransactResult
from ._loop import (
    CancelOnLoss,
    discard,
    drive,
    drive_once,
    identity,
    run_on_loop,
    run_to_end,
    wait_or_raise,
    wait_with_timeout,
)
from ._loop import wait as _wait
from ._once import MISSING, CheckAnswer, OnceCall, OnceOptions, OnceResult, to_resolution
from ._steps import check_callable
from ._threads import ThreadScope
from ._topics import (
    DeletionEstimate,
    LoadedTopic,
    Topic,
    TopicRetention,
    to_estimates,
    to_limits,
    to_loaded_topic,
    to_optional_topic,
    to_rule_prefix,
    to_rules,
    to_topic,
    to_topics,
)
from ._transactions import TransactionBase, TransactionSummary, to_transactions
from .errors import Closed, LockHeld, NotWritten
from .values import (
    AppendOnceResult,
    ConsumeResult,
    Data,
    DeadLetter,
    Duration,
    Item,
    Record,
    Row,
    TailRecord,
    TaskSummary,
)

if TYPE_CHECKING:
    from typing_extensions import Unpack

__all__ = [
    "Acknowledgement",
    "AwaitableContext",
    "Client",
    "ElectedProducer",
    "Group",
    "Lock",
    "Producer",
    "Settings",
    "Tail",
    "Transaction",
    "connect",
]

T = TypeVar("T")
Self = TypeVar("Self", bound="_Closeable")
Pending = Coroutine[Any, Any, T]


class _Closeable:
    async def close(self) -> None:
        raise NotImplementedError

    async def __aenter__(self: Self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


class AwaitableContext(Generic[T]):
    """Opens a resource, with `async with` or `await`. After `await`, the caller must close or release the resource."""

    def __init__(self, opening: Callable[[], Awaitable[T]]) -> None:
        self._opening, self._is_used = opening, False

    def __await__(self) -> Generator[Any, None, T]:
        if self._is_used:
            raise RuntimeError("this object can be awaited only once: call the client again for each block")
        self._is_used = True
        return self._opening().__await__()

    async def __aenter__(self) -> T:
        opened = await self
        self._open = cast(AbstractAsyncContextManager[T], opened)
        return await self._open.__aenter__()

    async def __aexit__(self, *exception: Any) -> None:
        await self._open.__aexit__(*exception)


def connect(
    context: str | os.PathLike[str] | None = None, *, request_timeout: Duration = 30
) -> AwaitableContext["Client"]:
    """Creates a `Client` and connects it. Use it with `async with` or `await`. Raises `ConnectError` on failure."""
    client = Client(context, request_timeout=request_timeout)
    return AwaitableContext(lambda: _wait(client._connection.native.connect(), lambda _: client))


class Client(ClientBase, _Closeable):
    """An asyncio client. It is not bound to an event loop: several loops can use it, even concurrently.

    A duration is a `timedelta` or a number of seconds. A key is limited to 4 KiB, and a value or a record to slightly
    less than 1 MiB.
    """

    def get(self, key: Data) -> Pending[Item | None]:
        """Returns a key's item, or None. The read is linearizable: it sees every write acknowledged before."""
        return _wait(self._connection.native.get(key), _handles.to_item, self)

    def items(self, prefix: Data) -> Pending[list[Item]]:
        """Returns all items whose key starts with `prefix`, sorted by key and read at one revision."""
        return _wait(self._connection.native.items(prefix), lambda items: [Item(*found) for found in items], self)

    def put(self, key: Data, value: Data, *, ttl: Duration | None = None) -> Pending[int]:
        """Sets a key, and returns the new revision. With `ttl`, the key expires unless it is put again in time."""
        return _wait(self._connection.native.put(key, value, ttl), int)

    def create(self, key: Data, value: Data) -> Pending[int]:
        """Like `put`, but raises `Conflict` if the key exists."""
        return _wait(
            self._connection.native.compare_and_set(key, value, None),
            lambda response: _handles.cas_revision(key, response),
        )

    def update(self, item: Item, value: Data) -> Pending[int]:
        """Compare-and-set: like `put`, but raises `Conflict` if the key has changed since `item` was read."""
        call = self._connection.native.compare_and_set(item.key, value, item.revision)
        return _wait(call, lambda response: _handles.cas_revision(item.key, response))

    def delete(self, key: Data) -> Pending[bool]:
        """Deletes a key. Returns whether it existed."""
        return _wait(self._connection.native.delete(key), bool)

    def add(self, key: Data, by: int = 1) -> Pending[int]:
        """Atomically adds to a counter, which starts at 0. Returns the new value."""
        return _wait(self._connection.native.add(key, by), int)

    def transact(
        self, *, when: Iterable[Compare] = (), then: Iterable[Op] = (), otherwise: Iterable[Op] = ()
    ) -> Pending[TransactResult]:
        """Atomically executes `then` if all compares hold, and else `otherwise`. A failed compare is not an error.

        The result is true if all compares held. A transaction has at most 960 KiB, and writes each key at most once:
        any other raises `NotWritten`. After `Unknown`, one of the branches may be executed.
        """
        transaction = TransactCall(self._connection.native, when, then, otherwise)
        return _wait(transaction.call, transaction.to_result)

    def allocate_ids(
        self, name: str, count: int = 1, *, start: int = 0, must_exist: bool = False, idempotency_key: str | None = None
    ) -> Pending[range]:
        """Allocates `count` consecutive ids (1 to 2**40) from a sequence, none below `start`. No other call gets them.

        A new sequence starts at 1.

        The first call creates the sequence, unless `must_exist` is set. Calls with the same `idempotency_key` return
        the same range, for at least 24 hours. Raises `Conflict` if too few ids are left, the sequence must exist and
        does not, or the key was used with another count. A retry after any exception can only leave a gap.
        """
        call = self._connection.native.allocate_ids(name, count, start, must_exist, idempotency_key)
        return _wait(call, lambda bounds: range(*bounds))

    async def follow(self, prefix: str) -> "Settings":
        """Returns the keys under `prefix` as a mapping that a watch keeps up to date. Its keys omit the prefix."""
        settings = Settings(self, prefix)
        await settings.changed()
        return settings

    def append(self, record: Data | Record) -> Pending[int]:
        """Appends a record with an anonymous producer, and returns its offset. Any number of processes can do so."""
        return _wait(_with_capacity(self._connection.appender).send(record), int)

    def load_topic(self, name: str) -> Pending[LoadedTopic]:
        """Reads all records of a topic, from offset 0 to its current end. A topic that does not exist has none.

        Raises `Error` if the topic's first records are removed, and `ValueError` if the name is invalid or has a `*`.
        """
        return _wait(self._connection.native.load_topic(name), to_loaded_topic, self)

    def append_if_unchanged(self, topic: LoadedTopic | Topic, records: Iterable[Data | Record]) -> Pending[range]:
        """Appends up to 960 KiB atomically to the topic that `load_topic` or `topic` returned. Returns their offsets.

        Raises `Conflict` if the topic has got another record since then, or if it was deleted with its records.
        """
        append = ConditionalAppendCall(self._connection.native, topic, records)
        return _wait(append.call, append.to_offsets)

    def append_once(self, name: str, records: Iterable[Data | Record]) -> Pending[AppendOnceResult]:
        """Appends records idempotently: repeated calls write each record once. After any exception, retry the call.

        Pass the same records in the same order each time; new ones may follow at the end. Only the last record that is
        already written is compared, and `Conflict` is raised if it differs.
        """
        return _wait(self._connection.native.append_once(name, _handles.to_list(records)), AppendOnceResult._make)

    def producer(
        self, name: str, *, compression: Literal["none", "lz4", "zstd"] = "none"
    ) -> AwaitableContext["Producer"]:
        """Opens a named producer. This fences its previous writer, which gets `Superseded`."""
        return AwaitableContext(
            lambda: _wait(
                self._connection.native.producer(name, compression), lambda native: Producer(self, name, native)
            )
        )

    async def elected_producer(
        self,
        name: str,
        task: Callable[["ElectedProducer", int], Awaitable[T]],
        *,
        ttl: Duration = 10,
        value: str | None = None,
    ) -> T:
        """Campaigns for a producer name, and awaits `task(producer, next)` whenever this process becomes the leader.

        `next` is the number of records that all earlier terms have written. The task must continue there, and not at
        a counter of its own. Once the task has returned and all its records are durable, this call resigns and returns
        the task's value. An exception of the task is raised at the same point.

        If the leader is deposed or a write times out, the term ends: all later writes raise an exception, the task is
        cancelled, and this call campaigns again. If a write fails for another reason, such as an invalid
        record, no later record is written, and this call raises that error even if the task has caught it.

        The election uses the lock `name`, so `ttl` and `value` are as in `elect`. From the first election on, the
        brokers reject all other writers of the name. Raises `Conflict` if a failed write of such a writer has left a
        gap in the sequence numbers.
        """
        steps = ElectionCall(name, task, ttl, value).steps(self, ElectedProducer)
        result: T = await drive(steps, partial(run_on_loop, name))
        return result

    def begin(
        self,
        *,
        timeout: Duration = 3600,
        create_key: Data | None = None,
        compression: Literal["none", "lz4", "zstd"] = "none",
    ) -> AwaitableContext["Transaction"]:
        """Begins a transaction with its own anonymous producer.

        It expires `timeout` after its first batch. Raises `ValueError` unless that is from 1 ms to two hours. With
        `create_key`, the commit also creates that key, and raises `Conflict` if it exists. That makes it safe to repeat
        the transaction, even after `Unknown`.
        """
        return AwaitableContext(
            lambda: _wait(
                self._connection.native.begin(timeout, create_key, compression), partial(Transaction, self, "anonymous")
            )
        )

    def transactions(self) -> Pending[list[TransactionSummary]]:
        """Returns the transactions of all clients that have sent a batch and have not ended, oldest first."""
        return _wait(self._connection.native.transactions(), to_transactions, self)

    def abort_transaction(self, id: int) -> Pending[bool]:
        """Discards the records of a listed transaction. Returns False if it has ended, possibly with a commit."""
        return _wait(self._connection.native.abort_transaction(id), bool)

    def end(self, topic: str | None = None) -> Pending[int]:
        """Returns the end offset of the log or of a topic: the offset that the next committed record will get."""
        return _wait(self._connection.native.end(topic), int, self)

    def create_topic(self, name: str, retention: TopicRetention = "inherit") -> Pending[Topic]:
        """Creates a topic, unless it exists with this retention. Raises `Conflict` if it has another one.

        A name has 1 to 255 bytes, without spaces, control characters or `*`: any other raises `ValueError`. Raises
        `NotWritten` if the cluster has 250,000 topics.
        """
        return _wait(self._connection.native.create_topic(name, to_limits(retention)), to_topic)

    def alter_topic(self, name: str, retention: TopicRetention, *, shorten: bool = False) -> Pending[Topic]:
        """Replaces a topic's retention. The empty name selects the records without a topic.

        Raises `Conflict` if the topic does not exist, or if its retention would become shorter without `shorten=True`.
        Records that the new retention does not keep are removed, even if a consumer group has not processed them.
        """
        return _wait(self._connection.native.alter_topic(name, to_limits(retention), shorten), to_topic)

    def set_retention_rule(self, pattern: str, retention: TopicRetention, *, shorten: bool = False) -> Pending[None]:
        """Sets the retention that topics such as "account/*" inherit. "*" is the default, and "inherit" removes a rule.

        Raises `Conflict` if the retention would become shorter without `shorten=True`, `ValueError` for an invalid
        pattern, and `NotWritten` if the cluster has 200 other rules.
        """
        call = self._connection.native.set_retention_rule(to_rule_prefix(pattern), to_limits(retention), shorten)
        return _wait(call, discard)

    def retention_rules(self) -> Pending[dict[str, TopicRetention]]:
        """Returns the retention of each pattern that has a rule. "*" is the cluster's default."""
        return _wait(self._connection.native.retention_rules(), to_rules, self)

    def preview_retention(self, pattern: str, retention: TopicRetention) -> Pending[list[DeletionEstimate]]:
        """Estimates what a new retention of a topic, or of a pattern such as "account/*", would delete now.

        Raises `Conflict` if the topic does not exist, and `ValueError` if the name is invalid.
        """
        return _wait(self._connection.native.preview_retention(pattern, to_limits(retention)), to_estimates, self)

    def topic(self, name: str) -> Pending[Topic | None]:
        """Describes a topic, or returns None if it does not exist. Raises `ValueError` if the name is invalid."""
        return _wait(self._connection.native.topic(name), to_optional_topic, self)

    def topics(self, prefix: str = "") -> Pending[list[Topic]]:
        """Returns the topics whose names start with `prefix`, sorted by name. A long list is not a snapshot."""
        return _wait(self._connection.native.topics(prefix), to_topics, self)

    def trim_topic(
        self, name: str, before: int, *, unprocessed: Literal["reject", "keep", "delete"] = "reject"
    ) -> Pending[int]:
        """Removes a topic's records before one of its offsets, and returns its first readable offset.

        If a consumer group has not processed some of them, "reject" raises `Conflict`, "keep" trims only up to them,
        and "delete" removes them. Also raises `Conflict` if the topic does not exist, or ends before `before`.
        """
        return _wait(self._connection.native.trim_topic(name, before, unprocessed), int)

    def delete_topic(self, name: str) -> Pending[bool]:
        """Deletes a topic. Returns whether it existed. Raises `Conflict` while a consumer group reads it."""
        return _wait(self._connection.native.delete_topic(name), bool)

    def tail(
        self,
        start: int | None = None,
        *,
        topic: str | None = None,
        producer: str | None = None,
        keys: Data | None = None,
        follow: bool = True,
        skip_trimmed: bool = False,
        timeout: Duration | None = None,
    ) -> "_TailContext":
        """Reads the log from the offset `start`, or from its first record.

        With `topic`, it reads that topic instead, and all offsets are the topic's own.

        `producer` selects the records of one producer, or of a name prefix if it ends with `*`. `keys` selects the
        records whose key has this prefix. With `follow=False`, iteration stops at the current end offset.

        A tail fails if records are removed before it has read them. With `skip_trimmed`, a tail of the log or of a
        prefix such as `account/*` continues with the remaining records.

        Iteration raises `Timeout` if no record arrives within `timeout`, which must be above 0. It can then continue.
        """
        seconds = _handles.to_timeout(timeout)

        async def opening() -> Tail:
            call = self._connection.native.tail(start, (producer, keys, topic), follow, skip_trimmed)
            native = await _wait(call, identity)
            return Tail(self, "the tail", native, follow, seconds)

        return _TailContext(opening)

    def group(
        self,
        name: str,
        *,
        topic: str | None = None,
        producer: str | None = None,
        keys: Data | None = None,
        follow: bool = True,
        state: Any = None,
        skip_trimmed: bool = False,
        ttl: Duration = 10,
        timeout: Duration | None = None,
        join_timeout: Duration | None = None,
    ) -> AwaitableContext["Group"]:
        """Joins a consumer group, which processes each record once. Waits until this process is the active member.

        Raises `Timeout` if that takes longer than `join_timeout`. The filters, `follow` and `timeout` are as in `tail`.
        `state` is the initial state, until a `commit` sets one. For retries, dead letters and partitions, use
        `consume`.

        If records are trimmed before the group has processed them, it raises `Error`. With `skip_trimmed`, it logs a
        warning with their offsets, and continues.
        """
        seconds, join_seconds = _handles.to_timeout(timeout), _handles.to_timeout(join_timeout)

        async def opening() -> Group:
            joined = await wait_or_raise(
                self._connection.native.group(name, (producer, keys, topic), follow, skip_trimmed, ttl, process_name()),
                join_seconds,
                partial(_handles.join_timed_out, name, join_seconds),
            )
            return Group(self, name, joined, follow, seconds, state)

        return AwaitableContext(opening)

    async def consume(
        self,
        name: str,
        handler: Callable[[TailRecord], Results | Awaitable[Results]],
        *,
        topic: str | None = None,
        producer: str | None = None,
        keys: Data | None = None,
        follow: bool = True,
        partitions: int | None = None,
        max_attempts: int | None = None,
        max_consecutive_dead_letters: int = 10,
        backoff: Duration = 0.5,
        max_backoff: Duration = 60,
        skip_trimmed: bool = False,
        ttl: Duration = 10,
    ) -> ConsumeResult:
        """Joins a consumer group, and calls `handler(record)` for each of its records, one at a time.

        The handler returns None, a record or a list of records, which are appended atomically with the commit. Its side
        effects happen at least once, so wrap them in `once`. After an outage, this call rejoins the group. It returns
        when the client is closed or, with `follow=False`, at the current end offset. The filters are as in
        `tail`. If this process dies, another member takes over after `ttl`. `skip_trimmed` is as in `group`.

        With `partitions` (at most 60), the members divide the records by key hash. Otherwise one member is active.

        Without `max_attempts`, an exception of the handler is raised here, and the next member gets the record again.
        With it, the record is retried after `backoff`, which doubles up to `max_backoff`, and becomes a dead letter
        after `max_attempts` failures. After `max_consecutive_dead_letters`, the records are probably not the cause: the
        next one is retried until it succeeds, or with `follow=False` this call raises `NotWritten`.

        A plain handler runs in a thread. A coroutine is cancelled if this member loses the record's partition.
        """
        options = follow, partitions, max_attempts, max_consecutive_dead_letters, backoff, max_backoff, ttl
        check_callable(handler, None, allow_async=True)
        call = ConsumeCall(name, handler, (producer, keys, topic), *options, skip_trimmed)
        return await drive(call.steps(self._connection), partial(run_to_end, name))

    def dead_letters(self, group: str) -> Pending[list[DeadLetter]]:
        """Returns the dead letters of a group and of all its partitions, sorted by offset."""
        return _wait(self._connection.native.dead_letters(group), _handles.to_dead_letters, self)

    def retry_dead_letter(self, letter: DeadLetter) -> Pending[bool]:
        """Queues a dead letter, which `consume` then retries within seconds. Returns False if it no longer exists."""
        return _wait(self._connection.native.retry_dead_letter(letter.group, letter.record.offset), bool)

    def delete_dead_letter(self, letter: DeadLetter) -> Pending[bool]:
        """Deletes a dead letter. Returns whether it existed."""
        return _wait(self._connection.native.delete_dead_letter(letter.group, letter.record.offset), bool)

    def lock(
        self, name: str, *, wait: Duration | None = None, ttl: Duration = 10, fence: Data | None = None, slots: int = 1
    ) -> AwaitableContext["Lock"]:
        """Acquires a lock at `async with` or `await`. Raises `LockHeld` if that takes longer than `wait`.

        If this process dies, the lock expires after `ttl`, which must be between 0.5 s and an hour. `fence` is a key
        prefix to which the brokers accept writes only from the holder's client. `slots` is the maximum number of
        concurrent holders.
        """
        return AwaitableContext(lambda: self._lock(name, process_name(), (ttl, wait), fence, slots))

    def elect(
        self, name: str, value: str | None = None, *, wait: Duration | None = None, ttl: Duration = 10
    ) -> AwaitableContext["Lock"]:
        """Waits until this process wins an election: a lock whose holder publishes a value, such as its address."""
        return AwaitableContext(
            lambda: self._lock(name, process_name() if value is None else value, (ttl, wait), None, 1)
        )

    async def _lock(
        self, name: str, value: str, times: tuple[Duration, Duration | None], fence: Data | None, slots: int
    ) -> "Lock":
        try:
            return Lock(
                self, name, await _wait(self._connection.native.lock(name, value, times, fence, slots), identity)
            )
        except LockHeld as held:
            raise with_self_hint(held) from None

    def leader(self, name: str) -> Pending[str | None]:
        """Returns the value of an election's leader or a lock's holder, or None if there is none."""
        return _wait(self._connection.native.holders(name), lambda holders: next(iter(holders), None), self)

    @overload
    def once(
        self,
        name: str,
        work: Callable[[], Awaitable[T]],
        *,
        check: Callable[[], CheckAnswer[T] | Awaitable[CheckAnswer[T]]] | None = None,
        arguments: object = ...,
        **options: "Unpack[OnceOptions]",
    ) -> Pending[OnceResult[T]]: ...
    @overload
    def once(
        self,
        name: str,
        work: Callable[[], T],
        *,
        check: Callable[[], CheckAnswer[T] | Awaitable[CheckAnswer[T]]] | None = None,
        arguments: object = ...,
        **options: "Unpack[OnceOptions]",
    ) -> Pending[OnceResult[T]]: ...
    @overload
    def once(
        self,
        *,
        key: Key,
        check: Callable[..., CheckAnswer[Any] | Awaitable[CheckAnswer[Any]]] | None = None,
        **options: "Unpack[OnceOptions]",
    ) -> AsyncDecorator: ...
    def once(
        self,
        name: Any = None,
        work: Any = MISSING,
        *,
        key: Any = None,
        check: Any = None,
        arguments: object = MISSING,
        **options: "Unpack[OnceOptions]",
    ) -> Any:
        """Runs work unless it is already done under its name. Waits while another caller is running it.

            @client.once(key="charge/{order.id}", check=find_charge)
            async def charge(order: Order) -> Receipt: ...

        `key` gives each call its name: a format string over the parameters, or a function of them. A name has at most
        249 bytes. Later calls return the stored result. `client.once(name, work)` runs a function without parameters,
        and returns a `OnceResult`. Its arguments are those of a `partial`, or `arguments`, which a lambda requires.

        If the work raises an exception or its process dies, its outcome is unknown. It runs again only if `check`
        returns False after the `grace` period, if `retry_on` declares the failure safe, or after `resolve_task`.
        `check` gets the arguments of the work, and returns `Done(result)` or True if the work has taken effect.
        `OnceOptions` describes all options.

        A plain function runs in a thread, and is awaited like a coroutine function. If the caller is cancelled after
        the work has started, the work continues under its lock, and its outcome is recorded. The lock also outlasts
        the work's `asyncio.to_thread` calls. A coroutine is cancelled only if the lock is lost or the loop ends.

        Raises the work's exception, and:

        - `UnknownOutcome` if the outcome of an earlier attempt is unknown.
        - `Conflict` if the name was used for another function, or other arguments or captured variables.
        - `LockHeld` if another caller is still running the work after `wait`.
        - `NoResult` if the work is done, but its result is not stored.
        - `LockLost` if the lock was lost, and `Unknown` if the work is done but that may not be recorded.
        """
        if is_decorator_form(name, work, key, arguments):
            return partial(decorate, self, key, check, options, True)
        return drive_once(OnceCall(name, work, check, arguments, options, allow_async=True), self)

    def tasks(self, prefix: str = "", *, only_unknown: bool = False) -> Pending[list[TaskSummary]]:
        """Returns the tasks of `once` whose names start with `prefix`. `only_unknown` does not read the others."""
        return _wait(self._connection.native.tasks(prefix, only_unknown), _handles.to_tasks, self)

    def resolve_task(self, name: str, outcome: Literal["done", "again"], result: object = MISSING) -> Pending[None]:
        """Records that a task's work has taken effect, with an optional result, or that it may run again.

        Raises `Conflict` if the task does not exist, is running, or is done with another outcome or result.
        """
        return _wait(self._connection.native.resolve_task(name, *to_resolution(outcome, result)), discard)

    def delete_task(self, name: str) -> Pending[bool]:
        """Forgets a task, so that the next call runs its work. Returns whether it existed.

        Raises `Conflict` if the task is running or its outcome is unknown.
        """
        return _wait(self._connection.native.delete_task(name), bool)

    def delete_tasks(self, prefix: str) -> Pending[int]:
        """Deletes the tasks with a non-empty name prefix, except running and unknown ones. Returns their number."""
        return _wait(self._connection.native.delete_tasks(prefix), int)

    async def close(self) -> None:
        """Waits for all writes, `once` calls and handlers, and releases all locks. Raises unretrieved write errors."""
        connection = self._connection
        while active := connection.work.drain():
            await asyncio.gather(*(asyncio.wrap_future(work.ended) for work in active))
        await _wait(connection.close(), discard)
        connection.finish()


def _with_capacity(producer: _native.Producer) -> _native.Producer:
    if not producer.has_capacity():
        raise NotWritten("the limit of 64 MiB in flight is reached: await some of the pending writes first")
    return producer


class Acknowledgement:
    """The pending acknowledgement of a record in flight. Awaiting it returns the record's offset."""

    __slots__ = ("_call",)

    def __init__(self, call: _native.Call) -> None:
        self._call = call

    def done(self) -> bool:
        """Returns whether the write has an outcome, without waiting."""
        return self._call.is_done()

    def __await__(self) -> Generator[Any, None, int]:
        return _wait(self._call, int).__await__()


class Producer(_handles.ProducerBase, _Closeable):
    """A named producer. With 64 MiB in flight, it raises `NotWritten` where the blocking producer would wait."""

    def append(self, record: Data | Record) -> Pending[int]:
        """Appends a record, waits until it is committed, and returns its offset."""
        return _wait(self._submit(lambda native: _with_capacity(native).send(record)), int)

    def append_batch(self, records: Iterable[Data | Record]) -> Pending[range]:
        """Appends records as one atomic batch, waits until it is committed, and returns their consecutive offsets.

        Raises `NotWritten` if the batch exceeds 65,536 records or 1,088 KiB. Without records, the range is empty.
        """
        call = self._submit(lambda native: _with_capacity(native).append_batch(_handles.to_list(records)))
        return _wait(call, lambda offsets: range(*offsets))

    def send(self, record: Data | Record) -> Acknowledgement:
        """Sends a record. Awaiting the acknowledgement is optional."""
        self._check_errors(self._inner)
        return Acknowledgement(self._submit(lambda native: _with_capacity(native).send(record)))

    def extend(self, records: Iterable[Data | Record]) -> Pending[None]:
        """Appends any number of records, and waits until all are committed. This has the highest throughput.

        It splits the records into batches, so it is not atomic, and can raise `PartlyWritten`.
        """
        return _wait(self._submit(lambda native: _with_capacity(native).extend(_handles.to_list(records))), discard)

    def begin(self, *, timeout: Duration = 3600, create_key: Data | None = None) -> AwaitableContext["Transaction"]:
        """Flushes, and begins a transaction like `Client.begin`. It is aborted if the producer is opened again.

        The producer's other writes are not part of it. Waits for the end of the producer's previous transaction, and
        raises `NotWritten` after the request timeout. An elected producer raises `TypeError`.
        """

        async def opening() -> Transaction:
            await self.flush()
            return Transaction(self._client, self.name, await _wait(self._begin(timeout, create_key), identity))

        return AwaitableContext(opening)

    def flush(self) -> Pending[None]:
        """Waits for all records in flight, and raises unretrieved write errors."""
        native = self._inner
        return _wait(native.flush(), lambda _: self._check_errors(native))

    async def close(self) -> None:
        """Flushes and closes the producer. Its name is not retired, and can be opened again."""
        if (native := self._close()) is not None:
            await _wait(native.flush(), discard)
            self._closed(native)


class ElectedProducer(ElectedProducerBase, Producer):
    """The producer of an elected leader, for one term. Exceeding 64 MiB in flight counts as an invalid write."""


class Transaction(TransactionBase):
    """Up to 256 MiB of records for any topics, of which readers get all or none.

    Its `async with` block commits it, or aborts it after an exception. After any failed call, the commit raises
    `NotWritten`, so a program that ignores an error cannot commit a part of its records.
    """

    def append(self, record: Data | Record) -> Pending[None]:
        """Adds a record. Waits only for backpressure, so it may be a later call that raises the record's error."""
        return _wait(self._extend([record]), discard)

    def extend(self, records: Iterable[Data | Record]) -> Pending[None]:
        """Like `append`, for any number of records."""
        return _wait(self._extend(records), discard)

    def flush(self) -> Pending[None]:
        """Waits until a quorum has stored the records, which stay invisible. Raises `NotWritten` like `commit`."""
        return _wait(self._inner.flush(), discard)

    def commit(self) -> Pending[range]:
        """Makes the records visible, grouped by topic, and returns their offsets in the log.

        Raises `NotWritten` if a record was rejected, or if the transaction is too large, has expired or was aborted by
        an operator. After `Unknown`, all records are written or none.
        """
        return _wait(self._commit(), lambda offsets: range(*offsets))

    def abort(self) -> Pending[None]:
        """Discards the records. Does nothing after `commit` or `abort`, or in a forked child."""
        aborting = self._abort()
        return asyncio.sleep(0) if aborting is None else _wait(aborting, discard)

    async def __aenter__(self) -> "Transaction":
        return self

    async def __aexit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if error is not None:
            # An unreachable cluster must not delay the exception.
            self._abort()
        elif self._open is not None:
            await self.commit()


class Lock(_handles.LockBase):
    """A lock. If it is lost, its `async with` block is cancelled and raises `LockLost`; the task continues.

    If the block ends while one of its `asyncio.to_thread` calls is still running, the lock is held until that returns.
    """

    _held: CancelOnLoss | None = None
    _threads: ThreadScope | None = None

    def put(self, key: Data, value: Data) -> Pending[int]:
        """Like `Client.put`, but if the lock is lost, the brokers reject the write and this raises `LockLost`."""
        return _wait(self._inner.write(key, value), int)

    def delete(self, key: Data) -> Pending[None]:
        """Deletes a key if the lock is still held. Otherwise raises `LockLost`."""
        return _wait(self._inner.write(key, None), discard)

    async def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Waits up to `timeout` for the lock to be lost. Returns whether it is lost."""
        with suppress(Closed):
            if not self.lost:
                await wait_with_timeout(self._inner.validity.until_lost(), timeout)
        return self.lost

    async def release(self) -> None:
        """Releases the lock. Raises `LockLost` if it was lost. Does nothing in a forked child."""
        await self.__aexit__(None, None, None)

    async def __aenter__(self) -> "Lock":
        self._enter()
        self._held, self._threads = CancelOnLoss(self._inner.validity), ThreadScope()
        return self

    async def __aexit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        is_own = self._held is not None and self._held.end(error)
        if self._threads is not None and (running := self._threads.close()) is not None and not self.lost:
            self._connection.work.active.add(work := ActiveWork())
            running.add_done_callback(lambda _: self._release())
            running.add_done_callback(lambda _: self._connection.work.end(work))
            return
        releasing, lost = self._release()
        if releasing is not None:
            await _wait(releasing, discard)
        if is_own:
            raise _handles.lock_lost(self.name) from None
        if lost is not None and (error is None or isinstance(error, Exception)):
            raise lost


class _Reader(_handles.ReaderBase, _Closeable):
    async def _rows(self, max_records: int) -> list[Row]:
        try:
            while not (rows := self._take(max_records)):
                filling = self._inner.fill(max(max_records, READ_BATCH_RECORDS))
                if not await wait_or_raise(filling, self._timeout, self._timed_out):
                    raise StopAsyncIteration
        except Closed:
            if self._follows:
                raise StopAsyncIteration from None
            raise
        return rows

    async def close(self) -> None:
        """Closes the reader, which ends iteration in all tasks. A group's next member takes over immediately."""
        if (closing := self._close()) is not None:
            await _wait(closing, discard)


class _BatchIterator(AsyncIterator[T]):
    """An async iterator that, unlike a generator, remains usable after a wait is cancelled."""

    def __init__(self, reader: _Reader, max_records: int, convert: Callable[[list[Row]], T]) -> None:
        self.reader, self.max_records, self.convert = reader, max_records, convert

    async def __anext__(self) -> T:
        return self.convert(await self.reader._rows(self.max_records))


class Tail(_Reader):
    """An iterator over the log. It yields each record once, in order."""

    def __aiter__(self) -> AsyncIterator[TailRecord]:
        return self

    async def __anext__(self) -> TailRecord:
        return TailRecord(*(await self._rows(1))[0])

    def batches(self, max_records: int = READ_BATCH_RECORDS) -> AsyncIterator[list[TailRecord]]:
        """Yields lists of up to `max_records` records. Waits only for the first record of each list."""
        return _BatchIterator(self, max_records, lambda rows: [TailRecord(*row) for row in rows])


class _TailContext(AwaitableContext[Tail]):
    """Also supports `async for` directly."""

    _records: AsyncIterator[TailRecord] | None = None

    def __aiter__(self) -> AsyncIterator[TailRecord]:
        return self

    async def __anext__(self) -> TailRecord:
        if self._records is None:
            self._records = aiter(await self._opening())
        return await anext(self._records)


class Group(_handles.GroupBase, _Reader):
    """The active member of a consumer group. Await `commit()` on each record or batch before reading the next.

    Uncommitted records are redelivered to the next member. After a `pysequor.Error`, join the group again.
    """

    def __aiter__(self) -> AsyncIterator[GroupRecord[Pending[None]]]:
        return self

    async def __anext__(self) -> GroupRecord[Pending[None]]:
        return GroupRecord(*(await self._rows(1))[0], self._commit)

    def batches(self, max_records: int = 500) -> AsyncIterator[Batch[Pending[None]]]:
        """Yields batches of up to `max_records` records. Waits only for the first record of each batch."""
        return _BatchIterator(self, max_records, lambda rows: Batch([TailRecord(*row) for row in rows], self._commit))

    def _commit(self, last: int, results: Iterable[Data | Record], state: Any) -> Pending[None]:
        call, state = self._begin_commit(last, results, state)
        return _wait(call, lambda _: self._committed(state))


class Settings(_handles.SettingsBase):
    """A local cache of keys and values, as text. Reads send no request. An outage leaves the last known values."""

    async def changed(self, timeout: Duration | None = None) -> bool:
        """Waits up to `timeout` for a change since the last call. Returns whether there was one."""
        has_changed = self._snapshot()[0] > self._seen_revision or await wait_with_timeout(
            self._inner.until_newer_than(self._seen_revision), timeout
        )
        if has_changed:
            self._mark_seen()
        return has_changed
