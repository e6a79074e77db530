"""Logic that both clients share is a generator, which yields whatever the client's `drive` has to wait for."""

import inspect
import sys
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple, TypeVar

from . import _native

T = TypeVar("T")


class UserFunction(NamedTuple):
    """A function of the caller, and the validity of the lock under which it runs."""

    function: Callable[[], object]
    validity: _native.LeaseValidity
    must_finish: bool = False
    """Whether a function that runs in a thread returns its outcome even if the event loop shuts down meanwhile."""


Steps = Generator[_native.Call | UserFunction, Any, T]
"""The generator receives the result or the `Exception` of each step. Ctrl-C and cancellation close it."""


def signature(function: Callable[..., object], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Like `inspect.signature`, but accepts annotations that name something which only a type checker imports."""
    if sys.version_info >= (3, 14):
        from annotationlib import Format

        return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF)
    return inspect.signature(function, follow_wrapped=follow_wrapped)


def is_async(function: Callable[..., object]) -> bool:
    """Returns whether a function, a `partial` or a callable object is defined with `async def`."""
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(type(function).__call__)


class DeferredResult(TypeError):
    """A function of the caller has returned before its work had run, which is a bug in that function."""


def reject_deferred(result: object) -> object:
    """Returns a function's result. Raises `DeferredResult` if the result stands for work that may not have run yet."""
    # Other iterators, such as files and database cursors, are not lazy in that sense.
    is_lazy = isinstance(result, (Generator, AsyncGenerator, Awaitable, map, filter))
    if is_lazy or hasattr(type(result), "add_done_callback"):
        raise DeferredResult(
            f"the function returned a {type(result).__name__}, so its work may not have run. Consume an iterator or a "
            "generator inside the function, and wait for a future there"
        )
    return result


def check_callable(function: Callable[..., object], /, *args: object, allow_async: bool) -> None:
    """Raises `TypeError` if `function(*args)` cannot work. Such a mistake must not count as a failed attempt."""
    if not callable(function):
        raise TypeError(f"pass the function, not its result: got {type(function).__name__}")
    # Behind a decorator such as `contextmanager`, a call returns before the generator has run.
    inner = inspect.unwrap(partial(function).func)
    if any(inspect.isgeneratorfunction(it) or inspect.isasyncgenfunction(it) for it in (function, inner)):
        raise TypeError(f"cannot run the generator {function!r}: pass a function")
    if is_async(function) and not allow_async:
        raise TypeError(f"the blocking client cannot await {function!r}: pass a plain function, or use `pysequor.aio`")
    # Some built-in functions have no signature.
    with suppress(ValueError):
        signature(function, follow_wrapped=False).bind(*args)
