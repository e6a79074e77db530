"""Blocks a thread until a call has an outcome.

The connection's thread never takes the GIL. It wakes a waiting thread through a socket pair, a `Waker`. The first
threads get one waker each. All further threads share one, so that a large thread pool does not run out of file
descriptors.
"""

import inspect
import os
import select
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from typing import Any, TypeVar

from . import _native
from ._steps import DeferredResult, Steps, UserFunction, reject_deferred
from .values import Duration

T = TypeVar("T")

_DEDICATED_WAKERS_MAX = 32
"""Maximum number of dedicated wakers, not counting those of the main thread. Each uses two file descriptors."""


class _WakerPool:
    """The wakers of one process."""

    def __init__(self) -> None:
        self.idle: list[_native.Waker] = []
        self.count, self.mutex = 0, threading.Lock()
        self.shared: _native.Waker | None = None
        self.events: dict[int, threading.Event] = {}
        """The event of each thread that waits on the shared waker, by thread id."""

    def take(self) -> _native.Waker:
        with suppress(IndexError):
            return self.idle.pop()
        # A signal handler can interrupt the main thread anywhere, and wait for another call.
        if threading.current_thread() is threading.main_thread():
            return _native.Waker()
        with self.mutex:
            if self.shared is not None:
                return self.shared
            waker = _native.Waker()
            self.count += 1
            if self.count > _DEDICATED_WAKERS_MAX:
                # Threads cannot be started during interpreter shutdown.
                with suppress(RuntimeError):
                    threading.Thread(target=self.relay, args=[waker], name="pysequor-waker", daemon=True).start()
                    self.shared = waker
            return waker

    def relay(self, waker: _native.Waker) -> None:
        while True:
            for thread in _poll_waker(waker, None):
                if (event := self.events.get(thread)) is not None:
                    event.set()


_pools: dict[int, _WakerPool] = {}
"""Pools by process id: a forked child must not use the wakers or the mutex of its parent."""


def to_seconds(duration: Duration | None) -> float | None:
    return duration.total_seconds() if isinstance(duration, timedelta) else duration


def wait(call: _native.Call, timeout: Duration | None = None) -> bool:
    """Waits up to `timeout` for a call to complete. Returns whether it did."""
    if call.is_done():
        return True
    pool = _pools.get(os.getpid()) or _pools.setdefault(os.getpid(), _WakerPool())
    waker, thread = pool.take(), threading.get_ident()
    if waker is not pool.shared:
        call.add_waker(waker, 0)
        _until_done(call, to_seconds(timeout), lambda seconds: _poll_waker(waker, seconds))
        pool.idle.append(waker)
    else:
        event = pool.events[thread] = threading.Event()
        call.add_waker(waker, thread)
        _until_done(call, to_seconds(timeout), lambda seconds: _wait_event(event, seconds))
        pool.events.pop(thread, None)
    return call.is_done()


def _until_done(call: _native.Call, timeout: float | None, pause: Callable[[float | None], object]) -> None:
    end = None if timeout is None else time.monotonic() + timeout
    # An abandoned call can cause a spurious wake-up.
    while not call.is_done() and (end is None or time.monotonic() < end):
        pause(None if end is None else max(0, min(end - time.monotonic(), 3600)))


def _poll_waker(waker: _native.Waker, timeout: float | None) -> list[int]:
    """Waits until the waker is notified. Returns the numbers of the completed calls."""
    poll = select.poll()
    poll.register(waker.fileno(), select.POLLIN)
    poll.poll(None if timeout is None else 1000 * timeout)
    return waker.take()


def _wait_event(event: threading.Event, timeout: float | None) -> None:
    event.wait(timeout)
    event.clear()


def wait_for_result(
    call: _native.Call, timeout: float | None = None, timed_out: Callable[[], Exception] = TimeoutError
) -> Any:
    """Returns a call's result. After `timeout`, cancels the call and raises `timed_out()`."""
    try:
        if not wait(call, timeout):
            raise timed_out()
    except BaseException:
        call.cancel()
        raise
    return call.result()


def drive(steps: Steps[T]) -> T:
    """Runs `steps` to their end in this thread."""
    try:
        step = next(steps)
        while True:
            try:
                response = _run(step.function) if isinstance(step, UserFunction) else wait_for_result(step)
            except Exception as error:
                step = steps.throw(error)
            else:
                step = steps.send(response)
    except StopIteration as end:
        return end.value  # type: ignore[no-any-return]
    finally:
        steps.close()


def _run(function: Callable[[], object]) -> object:
    result = function()
    if inspect.iscoroutine(result):
        result.close()
    if inspect.isawaitable(result):
        raise DeferredResult("cannot run a coroutine: pass a plain function, or use `pysequor.aio`")
    return reject_deferred(result)
