"""The exceptions. A failed write raises `NotWritten`, `PartlyWritten` or `Unknown`."""

from .values import Item


class Error(Exception):
    """The base class of this package's exceptions. The message includes the whole chain of causes."""


class NotWritten(Error):
    """The write was definitely not applied, and never will be."""


class PartlyWritten(Error):
    """Some of the records may be written. The others never will be."""

    written: int | None = None
    """For `extend`: the number of records that are written. `append_once` does not set it: retry that call."""


class Unknown(Error):
    """The write may be applied, now or later. A retry may duplicate it, so this is not a `TimeoutError`."""


class Conflict(NotWritten):
    """The key, producer, topic, id sequence or `once` name has a different value, records, work or state."""

    current: Item | None = None
    """For `create` and `update`: the key's current item, or None if the key does not exist."""


class Superseded(NotWritten):
    """Another client has opened this producer, or is the active member of this group. Reopen it to continue.

    An `ElectedProducer` raises it once its term has ended. `elected_producer` then campaigns again.
    """


class ConnectError(NotWritten):
    """There is no context file, or no broker accepts the connection."""


class Forked(NotWritten):
    """This producer, group, tail or lock belongs to the parent process."""


class Closed(NotWritten):
    """The client or the handle is closed."""


class Timeout(Error, TimeoutError):
    """A read got no response within the request timeout, or a reader's `timeout` has passed. It is safe to retry."""


class LockHeld(Error):
    """Another client holds the lock or is running the `once` task, and `wait` has expired."""

    _holders: "tuple[str, ...] | list[str]" = ()


class LockLost(Error):
    """The lock was lost: another client may have held it in the meantime."""


class UnknownOutcome(Unknown):
    """The work of `once` has started, and may or may not have taken effect. It is safe to repeat the call."""

    name: str
    worker: str
    """The process that started the last attempt."""
    reason: str
    """How the last attempt ended, such as the type of its exception."""
    retry_after: float | None
    """If the check said "not done" too early: the rest of the grace period, in seconds."""


class NoResult(Error, LookupError):
    """The work of `once` is done or a transaction was executed, but the result is not available."""
