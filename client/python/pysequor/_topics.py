"""The description of a topic and of its retention, and their conversion from and to the native module."""

import math
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Literal

from ._handles import to_datetime
from .values import Row, TailRecord

Limits = tuple[int | None, int | None] | None
TopicRow = tuple[str, int, int, Limits, int, int | None, Limits, str | None, int]


@dataclass(frozen=True, slots=True)
class Retention:
    """A topic's limits. With both, the topic keeps what both keep. Raises `ValueError` unless they are positive."""

    age: timedelta | None = None
    """The topic keeps at least the records of this age."""
    bytes: int | None = None
    """The topic keeps at least this many bytes of its newest batches."""

    def __post_init__(self) -> None:
        if (self.age is not None and self.age <= timedelta(0)) or (self.bytes is not None and self.bytes <= 0):
            raise ValueError(f"the limits of a retention must be positive: {self}")


TopicRetention = Retention | Literal["inherit", "forever"]


@dataclass(frozen=True, slots=True)
class Topic:
    """The state of a topic. Its readable records have the offsets from `first` up to, but not including, `end`."""

    name: str
    """For a topic with several partitions, this is one of them: `NAME#0`, `NAME#1` and so on."""
    first: int
    end: int
    retention: TopicRetention
    """The topic's own setting."""
    bytes: int
    """The stored size of the readable batches. After a trim, it can include up to 256 KiB of trimmed ones."""
    last_write: datetime | None
    effective_retention: TopicRetention
    """The retention that applies. It is never "inherit"."""
    retention_rule: str | None
    """The pattern of the rule that the topic inherits, or None if it has its own retention."""
    id: int
    """A topic that is deleted and created again has another id."""


@dataclass(frozen=True, slots=True)
class LoadedTopic:
    """All records of a topic at one point in time, such as the events of an entity."""

    name: str
    id: int | None
    """None if the topic did not exist."""
    end: int
    """The offset of the next record."""
    records: list[TailRecord]


@dataclass(frozen=True, slots=True)
class DeletionEstimate:
    """An upper estimate of what a topic would lose. `topic` is empty for the records without a topic."""

    topic: str
    records: int
    bytes: int


def to_rule_prefix(pattern: str) -> str:
    if not pattern.endswith("*"):
        raise ValueError(f"the pattern {pattern!r} must end with '*'. To change one topic, call alter_topic")
    return pattern[:-1]


def to_rules(rows: list[tuple[str, Limits]]) -> dict[str, TopicRetention]:
    return {f"{prefix}*": _to_retention(limits) for prefix, limits in rows}


def to_estimates(rows: list[tuple[str, int, int]]) -> list[DeletionEstimate]:
    return [DeletionEstimate(*row) for row in rows]


def to_limits(retention: TopicRetention) -> Limits:
    if isinstance(retention, Retention):
        return None if retention.age is None else math.ceil(retention.age / timedelta(milliseconds=1)), retention.bytes
    if retention not in ("inherit", "forever"):
        raise ValueError(f"a retention is 'inherit', 'forever' or a Retention, not {retention!r}")
    return None if retention == "inherit" else (None, None)


def _to_retention(limits: Limits) -> TopicRetention:
    if limits is None:
        return "inherit"
    age_ms, size = limits
    age = None if age_ms is None else timedelta(milliseconds=age_ms)
    return "forever" if limits == (None, None) else Retention(age, size)


def to_topic(row: TopicRow) -> Topic:
    name, first, end, own, size, written, effective, rule, id = row
    last_write = None if written is None else to_datetime(written)
    return Topic(name, first, end, _to_retention(own), size, last_write, _to_retention(effective), rule, id)


def to_optional_topic(row: TopicRow | None) -> Topic | None:
    return None if row is None else to_topic(row)


def to_topics(rows: list[TopicRow]) -> list[Topic]:
    return [to_topic(row) for row in rows]


def to_loaded_topic(row: tuple[str, int | None, int, list[Row]]) -> LoadedTopic:
    name, id, end, records = row
    return LoadedTopic(name, id, end, [TailRecord(*record) for record in records])
