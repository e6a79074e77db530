"""The value types of the API: items and records."""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, Literal, NamedTuple

Data = str | bytes
"""Text is stored as UTF-8."""

Duration = float | timedelta
"""A number is in seconds."""

Row = tuple[bytes | None, bytes | None, list[tuple[bytes, bytes | None]], int, str, int, str | None, int]
"""The fields of a `TailRecord`."""


@dataclass(frozen=True, slots=True)
class Item:
    """A key and its value."""

    key: bytes
    value: bytes
    revision: int
    """The revision at which the key was last modified."""

    @property
    def text(self) -> str:
        return self.value.decode()

    def json(self) -> Any:
        return json.loads(self.value)


@dataclass(slots=True)
class Record:
    """A record with a key, headers or a topic. For a record with only a value, pass `str` or `bytes` instead."""

    value: Data | None
    """None is a tombstone."""
    key: Data | None = None
    headers: Sequence[tuple[Data, Data | None]] = ()
    topic: str | None = None
    """The first record creates the topic. An append then returns the record's offset in the topic."""


@dataclass(slots=True)
class TailRecord:
    """A record that was read from the log."""

    value: bytes | None
    """None is a tombstone."""
    key: bytes | None
    headers: list[tuple[bytes, bytes | None]]
    offset: int
    """The offset in what was read: in the topic for a reader of a topic, and otherwise in the log."""
    producer: str
    """The producer's name. For a record from `Client.append`: `#` followed by a number."""
    timestamp: int
    """Milliseconds since the Unix epoch, by the producer's clock."""
    topic: str | None
    log_offset: int

    @property
    def text(self) -> str:
        if self.value is None:
            raise ValueError(f"the record at offset {self.offset} is a tombstone: it has no value")
        return self.value.decode()

    def json(self) -> Any:
        return json.loads(self.text)


@dataclass(frozen=True, slots=True)
class DeadLetter:
    """A record that a consumer group skipped after repeated failures."""

    group: str
    """The name of the group, or of its partition, such as `billing/3`."""
    record: TailRecord
    reason: str
    """The type and the message of the handler's last exception."""
    created: datetime
    is_retry_pending: bool


@dataclass(frozen=True, slots=True)
class TaskSummary:
    """A task of `once`."""

    name: str
    state: Literal["running", "unknown", "failed", "done"]
    """A task that has `failed` may run again. One whose outcome is `unknown` needs a check or an operator."""
    reason: str | None
    """How the last attempt ended, unless it succeeded or is running."""
    worker: str
    changed: datetime
    expires: datetime | None


class ConsumeResult(NamedTuple):
    """The result of `consume`: the numbers of records that this call committed, and that it made dead letters."""

    processed: int
    dead_letters: int


class AppendOnceResult(NamedTuple):
    """The result of `append_once`: the numbers of records that were already written, and that are new."""

    already: int
    new: int
