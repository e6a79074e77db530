"""The description of a topic and of its retention, and their conversion from and to the native module."""

import math
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Literal

from ._handles import to_datetime

Limits = tuple[int | None, int | None] | None
TopicRow = tuple[str, int, int, Limits, int, int | None]


@dataclass(frozen=True, slots=True)
class Retention:
    """A topic's own limits. With both, the topic keeps what both keep. Raises `ValueError` unless they are positive."""

    age: timedelta | None = None
    """The topic keeps at least the records of this age."""
    bytes: int | None = None
    """The topic keeps at least this many bytes of its newest batches."""

    def __post_init__(self) -> None:
        if (self.age is not None and self.age <= timedelta(0)) or (self.bytes is not None and self.bytes <= 0):
            raise ValueError(f"the limits of a retention must be positive: {self}")


TopicRetention = Retention | Literal["log", "forever"]


@dataclass(frozen=True, slots=True)
class Topic:
    """The state of a topic. Its readable records have the offsets from `first` up to, but not including, `end`."""

    name: str
    """For a topic with several partitions, this is one of them: `NAME#0`, `NAME#1` and so on."""
    first: int
    end: int
    retention: TopicRetention
    bytes: int
    """The stored size of the readable batches. After a trim, it can include up to 256 KiB of trimmed ones."""
    last_write: datetime | None


def to_limits(retention: TopicRetention) -> Limits:
    if isinstance(retention, Retention):
        return None if retention.age is None else math.ceil(retention.age / timedelta(milliseconds=1)), retention.bytes
    if retention not in ("log", "forever"):
        raise ValueError(f"a retention is 'log', 'forever' or a Retention, not {retention!r}")
    return None if retention == "log" else (None, None)


def _to_retention(limits: Limits) -> TopicRetention:
    if limits is None:
        return "log"
    age_ms, size = limits
    age = None if age_ms is None else timedelta(milliseconds=age_ms)
    return "forever" if limits == (None, None) else Retention(age, size)


def to_topic(row: TopicRow) -> Topic:
    name, first, end, limits, size, written = row
    return Topic(name, first, end, _to_retention(limits), size, None if written is None else to_datetime(written))


def to_optional_topic(row: TopicRow | None) -> Topic | None:
    return None if row is None else to_topic(row)


def to_topics(rows: list[TopicRow]) -> list[Topic]:
    return [to_topic(row) for row in rows]
