"""One call of `once`, shared by both clients. It follows the actions that the Rust library decides on."""

import inspect
import logging
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import Any, Generic, Literal, TypedDict, TypeVar

from . import _codec, _native
from ._active import ActiveWork, enclosing_work
from ._connection import ClientBase, process_name
from ._handles import to_datetime
from ._steps import Steps, UserFunction, check_callable
from ._work_digest import digest_work, flatten
from .errors import Error, LockLost, NoResult, UnknownOutcome
from .values import Duration

T = TypeVar("T", covariant=True)

MISSING: Any = object()
"""Stands for a value that was not given, where None is a valid value."""

_logger = logging.getLogger("pysequor")


class OnceOptions(TypedDict, total=False):
    """The options that both forms of `once` accept."""

    retry_on: type[Exception] | tuple[type[Exception], ...] | Literal["any"]
    """The exceptions after which the work has had no effect. `"any"` also covers a crash, for idempotent work."""
    grace: Duration
    """How long after the end of a failed attempt its effect can still arrive. Default: 30 s."""
    wait: Duration | None
    """How long the call may wait for another caller and for the grace period. Default: no limit."""
    ttl: Duration
    """How long other callers wait if this process dies: 0.5 s to an hour. Default: 10 s."""
    retention: Duration
    """How long the result is kept. Default: 30 days."""
    expire_after: Duration | None
    """How long after its end the task is forgotten, unless its outcome is unknown. Default: never."""
    ignore_result: bool
    """Whether a call that finds the task done gets None, and never `NoResult`."""
    ignore: Collection[str]
    """The parameters and captured variables that may differ between calls, such as a connection or `self`."""
    work_name: str
    """The name that identifies the work, for a function that was renamed. Default: the function's name."""


@dataclass(frozen=True)
class Done(Generic[T]):
    """The answer of a check that has found the work's effect, with the result that the work would have returned."""

    result: T


CheckAnswer = bool | Done[T]


class OnceResult(Generic[T]):
    """The result of `once`."""

    def __init__(self, name: str, finished_earlier: datetime | None, value: Any, problem: str | None) -> None:
        self.name = name
        self.finished_earlier = finished_earlier
        """When an earlier call or an operator recorded the work as done. None if this call did."""
        self._value, self._problem = value, problem

    @property
    def result(self) -> T:
        """The work's return value.

        Raises `NoResult` if a check or an operator reported the work as done without a result, or if the stored result
        cannot be decoded.
        """
        if self._value is MISSING:
            problem = self._problem or "has no result: a check or an operator reported it as done without one"
            raise NoResult(f"{self.name} is done, but {problem}")
        return self._value  # type: ignore[no-any-return]

    def __repr__(self) -> str:
        return f"<pysequor.OnceResult of {self.name!r}>"


def token() -> int:
    """Inside `once`, returns the attempt's fencing token. It exceeds that of every earlier attempt with that name.

    The token is a context variable, so a thread of a pool sees it only through `contextvars.copy_context().run`.
    """
    for work in reversed(enclosing_work()):
        if work.token is not None:
            return work.token
    raise RuntimeError("token() is available only inside the `work` or `check` function of `once`")


def encode_result(result: object) -> bytes:
    # An empty result needs no storage, so it never expires.
    return b"" if result is None else _codec.encode(result)


def to_resolution(outcome: str, result: object) -> tuple[bool, bytes | None]:
    if outcome != "done" and (outcome != "again" or result is not MISSING):
        raise ValueError('resolve a task as "done", with an optional result, or as "again"')
    return outcome == "done", None if result is MISSING else encode_result(result)


def check_options(options: OnceOptions) -> None:
    if unknown := options.keys() - OnceOptions.__optional_keys__:
        raise TypeError(f"once() got an unexpected keyword argument {min(unknown)!r}")
    if isinstance(options.get("ignore"), str):
        raise TypeError("`ignore` must be a list of parameter names, not a string")
    if (retry_on := options.get("retry_on", ())) != "any":
        for safe in retry_on if isinstance(retry_on, tuple) else [retry_on]:
            if not (isinstance(safe, type) and issubclass(safe, Exception)):
                raise TypeError(f'`retry_on` must be an exception class, a tuple of them, or "any": got {retry_on!r}')


def return_annotation(function: Callable[..., object]) -> Any:
    """Returns a function's return annotation, or `Any` if it has none that can be evaluated."""
    with suppress(Exception):
        annotation = function.__annotations__["return"]
        return eval(annotation, _namespace(function)) if isinstance(annotation, str) else annotation
    return Any


def _namespace(function: Callable[..., object]) -> dict[str, Any]:
    return getattr(inspect.unwrap(function), "__globals__", {})


class OnceCall:
    """One call. The constructor raises for every mistake that can be found before the work starts."""

    def __init__(
        self, name: str, work: Any, check: Any, arguments: object, options: OnceOptions, *, allow_async: bool
    ) -> None:
        check_options(options)
        if not isinstance(name, str):
            raise TypeError(f"the name of a task must be a str, not {type(name).__name__}")
        check_callable(work, allow_async=allow_async)
        if check is not None:
            check_callable(check, allow_async=allow_async)
        self.name, self.work, self.check, self.options = name, work, check, options
        self.function = (bound := flatten(work)).func
        self._current_digest: Callable[[], bytes] = partial(digest_work, bound, options.get("ignore", ()))
        if arguments is not MISSING:
            self._current_digest = partial(_codec.digest, arguments)
        self.digest = self._current_digest()
        try:
            if not options.get("ignore_result"):
                _codec.check_annotation(return_annotation(self.function))
        except TypeError as error:
            advice = "Return another type, or pass `ignore_result=True`"
            raise TypeError(f"`once` cannot store the result of {name}: {error}. {advice}") from None
        self.has_started = False
        self._value: Any = MISSING
        self._work_error: Exception | None = None
        self._check_error: Exception | None = None

    def steps(self, client: ClientBase) -> Steps[OnceResult[Any]]:
        # This frame keeps the client alive: dropping the client would release the lock.
        connection = client._connection
        if any(work.task == self.name for work in enclosing_work()):
            raise RuntimeError(f"once({self.name!r}) was called inside its own work, and would deadlock")
        attempt = yield connection.native.once(self.name, self._native_options())
        if isinstance(attempt, dict):
            return self._result(attempt)
        active = ActiveWork(self.name, attempt.token)
        try:
            connection.work.begin(active)
            return (yield from self._follow_actions(attempt))
        except UnknownOutcome as unknown:
            if self._work_error is None or isinstance(self._work_error, LockLost):
                raise unknown from self._work_error or self._check_error
            note = str(unknown)
        finally:
            # No need to wait here: closing the client waits for the release.
            with suppress(Error):
                attempt.release(self.has_started)
            connection.work.end(active)
        # This is `add_note`, which Python 3.10 lacks. It also works for an exception that is a frozen dataclass.
        vars(self._work_error).setdefault("__notes__", []).append(note)
        raise self._work_error

    def _native_options(self) -> dict[str, object]:
        qualified: str = getattr(self.function, "__qualname__", type(self.function).__qualname__)
        return {
            **dict.fromkeys(["ttl", "wait", "grace", "retention", "expire_after"]),
            "ignore_result": False,
            "work_name": qualified.rpartition("<locals>.")[2],
            **self.options,
            "digest": self.digest,
            "worker": process_name(),
            "has_check": self.check is not None,
            "retry_on_any": self.options.get("retry_on") == "any",
        }

    def _follow_actions(self, attempt: _native.OnceAttempt) -> Steps[OnceResult[Any]]:
        step = yield attempt.next_action()
        while step["action"] != "return":
            if step["action"] == "check":
                step = yield from self._run_check(attempt)
            elif step["action"] == "wait":
                _logger.info("%s: waiting %.1f s for a late effect of the last attempt", self.name, step["seconds"])
                yield attempt.sleep(step["seconds"])
                step = yield attempt.next_action()
            elif step["action"] == "work":
                step = yield from self._run_work(attempt)
            else:
                assert self._work_error is not None, "only work that has raised an exception fails safely"
                raise self._work_error
        return self._result(step)

    def _run_work(self, attempt: _native.OnceAttempt) -> Steps[Any]:
        if attempt.validity.is_lost():
            raise LockLost(f"{self.name} was not started, because its lock was lost: repeat the call")
        self.has_started = True
        try:
            self._value = yield UserFunction(self.work, attempt.validity, must_finish=True)
        except Exception as error:
            self._work_error = error
        else:
            return (yield attempt.work_returned(self._encode_value()))
        retry_on = self.options.get("retry_on", ())
        is_safe = retry_on != "any" and isinstance(self._work_error, retry_on) and not attempt.validity.is_lost()
        # Store only the exception's type: its message may contain secrets.
        return (yield attempt.work_failed(f"it raised {type(self._work_error).__name__}", is_safe))

    def _run_check(self, attempt: _native.OnceAttempt) -> Steps[Any]:
        try:
            # The check shares the work's arguments. With changed ones, it would answer another question.
            if self.has_started and self._current_digest() != self.digest:
                raise RuntimeError("the work has changed its arguments: repeat the call with the original ones")
            answer = yield UserFunction(self.check, attempt.validity)
            if not isinstance(answer, bool | Done):
                # Otherwise a check with a missing `return` would mean "not done".
                raise TypeError(f"a check must return True, False or Done(result), not {type(answer).__name__}")
        except Exception as error:
            self._check_error = error
            return (yield attempt.check_failed(repr(error)))
        if isinstance(answer, bool):
            return (yield attempt.check_answered(answer))
        self._value = answer.result
        return (yield attempt.check_found(self._encode_value()))

    def _encode_value(self) -> bytes | None:
        try:
            return encode_result(self._value)
        except Exception as error:
            if not self.options.get("ignore_result"):
                _logger.warning("%s is done, but its result is not stored: %s", self.name, error)
            return None

    def _result(self, done: dict[str, Any]) -> OnceResult[Any]:
        value, problem, finished_ms = self._value, None, done["finished_earlier_ms"]
        if value is MISSING and (done["result"] == b"" or self.options.get("ignore_result")):
            value = None
        elif value is MISSING and done["result"] is not None:
            try:
                value = _codec.decode(done["result"], _namespace(self.function))
            except Exception as error:
                problem = f"its result cannot be decoded: {error!r}"
        elif value is MISSING and return_annotation(self.function) is None:
            value = None
        return OnceResult(self.name, None if finished_ms is None else to_datetime(finished_ms), value, problem)
