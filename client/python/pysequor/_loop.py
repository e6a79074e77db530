"""Waits for native calls and runs the caller's functions on an event loop. `_wait.py` does so for a thread."""

import asyncio
import contextvars
import inspect
import itertools
import logging
import sys
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Any, TypeVar
from weakref import WeakKeyDictionary

from . import _handles, _native
from ._connection import ClientBase
from ._once import OnceCall, OnceResult
from ._steps import Steps, UserFunction, is_async, reject_deferred
from ._threads import ThreadScope, wait_despite_cancellation
from ._wait import to_seconds
from .errors import Closed
from .values import Duration

T = TypeVar("T")


class _LoopWaker:
    """Wakes the tasks of one event loop when their calls complete."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.waker, self.numbers = _native.Waker(), itertools.count()
        self.waiting: dict[int, asyncio.Future[None]] = {}
        loop.add_reader(self.waker.fileno(), self.on_readable)

    def on_readable(self) -> None:
        for number in self.waker.take():
            if (waiting := self.waiting.pop(number, None)) is not None and not waiting.done():
                waiting.set_result(None)


_loop_wakers: WeakKeyDictionary[asyncio.AbstractEventLoop, _LoopWaker] = WeakKeyDictionary()


async def wait(call: _native.Call, convert: Callable[[Any], T], _kept_alive: object = None) -> T:
    if not call.is_done():
        loop = asyncio.get_running_loop()
        loop_waker = _loop_wakers.get(loop) or _loop_wakers.setdefault(loop, _LoopWaker(loop))
        number, completed = next(loop_waker.numbers), loop.create_future()
        loop_waker.waiting[number] = completed
        call.add_waker(loop_waker.waker, number)
        try:
            await completed
        except BaseException:
            loop_waker.waiting.pop(number, None)
            call.cancel()
            raise
    return convert(call.result())


def discard(_: object) -> None:
    pass


def identity(response: Any) -> Any:
    return response


async def wait_with_timeout(call: _native.Call, timeout: Duration | None) -> bool:
    """Waits up to `timeout` for a call. Returns whether it completed."""
    waiting = asyncio.ensure_future(wait(call, discard))
    try:
        return bool((await asyncio.wait([waiting], timeout=to_seconds(timeout)))[0]) and waiting.result() is None
    finally:
        waiting.cancel()


async def wait_or_raise(call: _native.Call, timeout: float | None, timed_out: Callable[[], Exception]) -> Any:
    """Returns a call's result. After `timeout`, cancels the call and raises `timed_out()`."""
    if timeout is None:
        return await wait(call, identity)
    try:
        if not await wait_with_timeout(call, timeout):
            raise timed_out()
    except BaseException:
        call.cancel()
        raise
    return call.result()


class CancelOnLoss:
    """Cancels the current task when a lock is lost, as `asyncio.timeout` does when it expires."""

    def __init__(self, validity: _native.LeaseValidity) -> None:
        task = asyncio.current_task()
        assert task is not None, "a coroutine runs in a task"
        self.task, self.has_cancelled = task, False
        self.cancelled_before = 0
        if sys.version_info >= (3, 11):
            self.cancelled_before = task.cancelling()
        self.watching = asyncio.ensure_future(self.watch(validity))

    async def watch(self, validity: _native.LeaseValidity) -> None:
        with suppress(Closed):
            await wait(validity.until_lost(), discard)
        self.has_cancelled = self.task.cancel()

    def end(self, error: BaseException | None) -> bool:
        """Stops watching. Returns whether `error` is a cancellation that only the loss of the lock caused."""
        self.watching.cancel()
        is_own, self.has_cancelled = self.has_cancelled, False
        if is_own and sys.version_info >= (3, 11):
            is_own = self.task.uncancel() <= self.cancelled_before
        return is_own and isinstance(error, asyncio.CancelledError)


async def drive(steps: Steps[T], run: Callable[[UserFunction], Awaitable[object]]) -> T:
    """Runs `steps` to their end. `run` runs each function of the caller."""
    try:
        step = next(steps)
        while True:
            try:
                response = await (run(step) if isinstance(step, UserFunction) else wait(step, identity))
            except Exception as error:
                step = steps.throw(error)
            else:
                step = steps.send(response)
    except StopIteration as end:
        return end.value  # type: ignore[no-any-return]
    finally:
        steps.close()


_once_tasks: set["asyncio.Task[Any]"] = set()
"""An event loop keeps only weak references to its tasks."""


async def drive_once(call: OnceCall, client: ClientBase) -> OnceResult[Any]:
    """Runs a call in a task of its own. Once the work has started, cancelling the caller does not affect that task."""
    task = asyncio.create_task(drive(call.steps(client), partial(run_to_end, call.name)), name=call.name)
    _once_tasks.add(task)
    task.add_done_callback(_once_tasks.discard)
    try:
        await asyncio.wait([task])
    except asyncio.CancelledError:
        task.add_done_callback(_log_failure)
        if not call.has_started:
            task.cancel()
        raise
    return task.result()


def _log_failure(task: "asyncio.Task[Any]") -> None:
    if not task.cancelled() and (error := task.exception()) is not None:
        logging.getLogger("pysequor").warning("%s failed after its caller had gone", task.get_name(), exc_info=error)


async def run_on_loop(name: str, step: UserFunction) -> object:
    """Calls a function, and awaits what it returns. If the lock `name` is lost, cancels it and raises `LockLost`."""
    return await _await_while_held(name, step.function(), step.validity)


async def run_to_end(name: str, step: UserFunction) -> object:
    """Like `run_on_loop`, but a plain function runs in a thread, and this call outlasts every thread of the work."""
    threads = ThreadScope()
    try:
        result = step.function() if is_async(step.function) else await _run_in_thread(step)
        return await _await_while_held(name, result, step.validity)
    finally:
        if (running := threads.close()) is not None and (cancellation := await wait_despite_cancellation(running)):
            raise cancellation


async def _run_in_thread(step: UserFunction) -> object:
    def call() -> object:
        try:
            return step.function()
        except StopIteration as error:
            # A future cannot carry this exception, and would never complete.
            raise RuntimeError("the function raised StopIteration") from error

    # The loop's executor has few threads. In its queue, the function could wait until after the lock is lost.
    executor = ThreadPoolExecutor(1, "pysequor-work")
    running = asyncio.get_running_loop().run_in_executor(executor, contextvars.copy_context().run, call)
    executor.shutdown(wait=False)
    if step.must_finish:
        await wait_despite_cancellation(running)
    return await running


async def _await_while_held(name: str, result: object, validity: _native.LeaseValidity) -> object:
    if not inspect.isawaitable(result):
        return reject_deferred(result)
    held = CancelOnLoss(validity)
    try:
        return reject_deferred(await result)
    except asyncio.CancelledError as cancelled:
        if held.end(cancelled):
            raise _handles.lock_lost(name) from None
        if sys.version_info >= (3, 11) and held.task.cancelling() <= held.cancelled_before:
            raise RuntimeError("the function raised CancelledError, but its task was not cancelled") from cancelled
        raise
    finally:
        held.end(None)
