"""The compares, operations and results of `transact`, and the conditional append that is built on it."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from itertools import groupby
from typing import Any, Literal

from . import _native
from ._handles import to_item, to_list
from ._topics import LoadedTopic, Topic
from .errors import Conflict, NoResult
from .values import Data, Item, Record

Branch = tuple[list[tuple[str, Data, Data]], list[Data | Record]]
"""The key operations of a branch, and its records."""

_UNAVAILABLE: Any = object()


@dataclass(frozen=True, slots=True)
class Compare:
    """A condition of `transact`. Create it with one of the static methods."""

    kind: Literal["value", "version", "revision", "topic"]
    subject: Data
    operator: str = "=="
    data: Data = b""
    number: int = 0
    topic_id: int | None = None

    @staticmethod
    def absent(key: Data) -> "Compare":
        """Holds if the key does not exist."""
        return Compare("version", key)

    @staticmethod
    def exists(key: Data) -> "Compare":
        """Holds if the key exists."""
        return Compare("version", key, ">")

    @staticmethod
    def value(key: Data, operator: Literal["==", "!=", "<", ">"], value: Data) -> "Compare":
        """Compares the key's value byte by byte, so "10" is less than "9". Never holds if the key does not exist."""
        return Compare("value", key, operator, value)

    @staticmethod
    def unchanged(read: Item | LoadedTopic | Topic) -> "Compare":
        """Holds if a key or a topic was neither written nor deleted since it was read. A trim is not a change.

        A topic that had the end offset 0 is unchanged whenever it is missing or has that end offset.
        """
        if isinstance(read, Item):
            return Compare("revision", read.key, number=read.revision)
        if isinstance(read, LoadedTopic | Topic):
            return Compare("topic", read.name, number=read.end, topic_id=read.id)
        raise TypeError(f"expected an Item, a LoadedTopic or a Topic, not {read!r}")


@dataclass(frozen=True, slots=True)
class Op:
    """An operation of `transact`. Create it with one of the static methods."""

    kind: Literal["put", "delete", "get", "append"]
    key: Data = b""
    value: Data = b""
    record: Data | Record = b""

    @staticmethod
    def put(key: Data, value: Data) -> "Op":
        """Sets a key. Its result is None."""
        return Op("put", key, value)

    @staticmethod
    def delete(key: Data) -> "Op":
        """Deletes a key. Its result is whether the key existed."""
        return Op("delete", key)

    @staticmethod
    def get(key: Data) -> "Op":
        """Reads a key after the preceding operations. Its result is an `Item`, or None."""
        return Op("get", key)

    @staticmethod
    def append(record: Data | Record) -> "Op":
        """Appends a record. Its result is the offset: in the record's topic, or else in the log."""
        return Op("append", record=record)


class TransactResult:
    """The result of `transact`. It is true if all compares held, so that `then` was executed."""

    def __init__(self, failed_compare: int | None, revision: int, results: list[Any]) -> None:
        self.failed_compare = failed_compare
        """The index of the first compare that did not hold, or None."""
        self.revision = revision
        """The revision after the transaction."""
        self._results = results

    def __bool__(self) -> bool:
        return self.failed_compare is None

    @property
    def results(self) -> list[Any]:
        """The result of each operation of the executed branch.

        Raises `NoResult` if the values that were read exceed 1 MiB, or if the first response was lost and the brokers
        can no longer repeat it. The branch was executed in both cases.
        """
        if any(result is _UNAVAILABLE for result in self._results):
            raise NoResult("the transaction was executed, but its results were lost or did not fit into the response")
        return self._results

    def __repr__(self) -> str:
        return f"<pysequor.TransactResult failed_compare={self.failed_compare} revision={self.revision}>"


class TransactCall:
    """One call of `transact`. The constructor starts it."""

    def __init__(
        self, native: _native.Connection, when: Iterable[Compare], then: Iterable[Op], otherwise: Iterable[Op]
    ) -> None:
        self._then, self._otherwise = list(then), list(otherwise)
        self.call = native.transact(list(when), _to_branch(self._then), _to_branch(self._otherwise))

    def to_result(self, response: tuple[int | None, int, list[Any], int | None, list[int]]) -> TransactResult:
        failed_compare, revision, key_results, log_offset, topic_offsets = response
        ops = self._then if failed_compare is None else self._otherwise
        offsets = _record_offsets(_to_branch(ops)[1], log_offset or 0, topic_offsets)
        found = iter(key_results)
        results = [next(offsets) if op.kind == "append" else _to_op_result(op, next(found)) for op in ops]
        return TransactResult(failed_compare, revision, results)


def _to_branch(ops: list[Op]) -> Branch:
    records = [op.record for op in ops if op.kind == "append"]
    return [(op.kind, op.key, op.value) for op in ops if op.kind != "append"], records


def _to_op_result(op: Op, found: tuple[bool, tuple[bytes, bytes, int] | None] | None) -> Any:
    if found is None:
        return _UNAVAILABLE
    return found[0] if op.kind == "delete" else to_item(found[1])


def _record_offsets(records: list[Data | Record], log_offset: int, topic_offsets: list[int]) -> Iterator[Any]:
    """Yields the offset of each record. Consecutive records with the same topic form one batch."""
    batch_starts = iter(topic_offsets)
    for topic, batch in groupby(records, lambda record: record.topic if isinstance(record, Record) else None):
        count = len(list(batch))
        first = log_offset if topic is None else next(batch_starts, None)
        yield from [_UNAVAILABLE] * count if first is None else range(first, first + count)
        log_offset += count


class ConditionalAppendCall(TransactCall):
    """One call of `append_if_unchanged`. The constructor starts it."""

    def __init__(
        self, native: _native.Connection, topic: LoadedTopic | Topic, records: Iterable[Data | Record]
    ) -> None:
        unchanged = Compare.unchanged(topic)
        appends = [Op.append(_in_topic(record, topic.name.removesuffix("#0"))) for record in to_list(records)]
        self._name, self._offsets = topic.name, range(topic.end, topic.end + len(appends))
        super().__init__(native, [unchanged], appends, [])

    def to_offsets(self, response: Any) -> range:
        failed_compare = response[0]
        if failed_compare is not None:
            raise Conflict(f"nothing was appended: the topic {self._name} has changed or was deleted since it was read")
        return self._offsets


def _in_topic(record: Data | Record, topic: str) -> Record:
    if isinstance(record, str | bytes):
        return Record(record, topic=topic)
    if not isinstance(record, Record):
        raise TypeError(f"expected str, bytes or a Record, not {type(record).__name__}")
    if record.topic not in (None, topic):
        raise ValueError(f"a record has the topic {record.topic}, not {topic}: use `transact` for several topics")
    return replace(record, topic=topic)
