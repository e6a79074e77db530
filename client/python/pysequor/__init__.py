"""The Python client for sequor: locks, consumer groups and exactly-once writes.

    import pysequor as sequor

    with sequor.connect() as client:
        client.once("invoices/2026-12", close_month)

`pysequor.aio` is the same API for asyncio. `pysequor.testing` starts a cluster for tests.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from . import _native
from ._handles import Batch, GroupRecord
from ._key_transactions import Compare, Op, TransactResult
from ._once import Done, OnceOptions, OnceResult, token
from ._topics import DeletionEstimate, LoadedTopic, Retention, Topic
from ._transactions import TransactionSummary
from .client import (
    Acknowledgement,
    Client,
    ElectedProducer,
    Group,
    Lock,
    Producer,
    Settings,
    Tail,
    Transaction,
    connect,
)
from .errors import (
    Closed,
    Conflict,
    ConnectError,
    Error,
    Forked,
    LockHeld,
    LockLost,
    NoResult,
    NotWritten,
    PartlyWritten,
    Superseded,
    Timeout,
    Unknown,
    UnknownOutcome,
)
from .values import AppendOnceResult, ConsumeResult, DeadLetter, Item, Record, TailRecord, TaskSummary

__version__: str = _native.VERSION

__all__ = [
    "Acknowledgement",
    "AppendOnceResult",
    "Batch",
    "Client",
    "Closed",
    "Compare",
    "Conflict",
    "ConnectError",
    "ConsumeResult",
    "DeadLetter",
    "DeletionEstimate",
    "Done",
    "ElectedProducer",
    "Error",
    "Forked",
    "Group",
    "GroupRecord",
    "Item",
    "LoadedTopic",
    "Lock",
    "LockHeld",
    "LockLost",
    "NoResult",
    "NotWritten",
    "OnceOptions",
    "OnceResult",
    "Op",
    "PartlyWritten",
    "Producer",
    "Record",
    "Retention",
    "Settings",
    "Superseded",
    "Tail",
    "TailRecord",
    "TaskSummary",
    "Timeout",
    "Topic",
    "TransactResult",
    "Transaction",
    "TransactionSummary",
    "Unknown",
    "UnknownOutcome",
    "connect",
    "token",
]

if TYPE_CHECKING:
    from . import aio as aio
else:

    def __getattr__(name):
        # Imported lazily: asyncio takes longer to import than the rest of this package.
        if name == "aio":
            return import_module(".aio", __name__)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
