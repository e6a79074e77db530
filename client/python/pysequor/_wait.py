"""How a thread waits for the outcome of a call.

The connection's thread never takes the GIL. It wakes a waiting thread through a socket pair, a `Bell`. The first
threads get a bell each. All further threads share one, so that a large thread pool does not run out of file
descriptors.
"""

import os
import select
import threading
import time
from collections.abc import Callable
from contextlib import suppress

from . import _native

_OWN_BELLS_MAX = 32
"""Maximum number of bells for single threads, besides those of the main thread. Each takes two file descriptors."""


class _Bells:
    """The bells of one process."""

    def __init__(self) -> None:
        self.idle: list[_native.Bell] = []
        self.count, self.mutex = 0, threading.Lock()
        self.shared: _native.Bell | None = None
        self.events: dict[int, threading.Event] = {}
        """For each thread that waits for the shared bell, by its id."""

    def take(self) -> _native.Bell:
        with suppress(IndexError):
            return self.idle.pop()
        # A signal handler can interrupt the main thread anywhere, and wait for another call.
        if threading.current_thread() is threading.main_thread():
            return _native.Bell()
        with self.mutex:
            if self.shared is not None:
                return self.shared
            bell = _native.Bell()
            self.count += 1
            if self.count > _OWN_BELLS_MAX:
                # No thread can be started while the interpreter ends.
                with suppress(RuntimeError):
                    threading.Thread(target=self.relay, args=[bell], name="pysequor-bell", daemon=True).start()
                    self.shared = bell
            return bell

    def relay(self, bell: _native.Bell) -> None:
        while True:
            for thread in _rings(bell, None):
                if (event := self.events.get(thread)) is not None:
                    event.set()


_bells: dict[int, _Bells] = {}
"""By process id: the child of a fork must not use the bells or the mutex of its parent."""


def wait(call: _native.Call, timeout: float | None = None) -> bool:
    """Waits for the outcome of a call, for `timeout` seconds at most. Returns whether it is there."""
    if call.is_done():
        return True
    bells = _bells.get(os.getpid()) or _bells.setdefault(os.getpid(), _Bells())
    bell, thread = bells.take(), threading.get_ident()
    if bell is not bells.shared:
        call.ring(bell, 0)
        _until_done(call, timeout, lambda seconds: _rings(bell, seconds))
        bells.idle.append(bell)
    else:
        event = bells.events[thread] = threading.Event()
        call.ring(bell, thread)
        _until_done(call, timeout, lambda seconds: _take(event, seconds))
        bells.events.pop(thread, None)
    return call.is_done()


def _until_done(call: _native.Call, timeout: float | None, pause: Callable[[float | None], object]) -> None:
    end = None if timeout is None else time.monotonic() + timeout
    # A call that was given up may end a pause, too.
    while not call.is_done() and (end is None or time.monotonic() < end):
        pause(None if end is None else max(0, min(end - time.monotonic(), 3600)))


def _rings(bell: _native.Bell, timeout: float | None) -> list[int]:
    """Waits until a bell rings. Returns the numbers that it was rung with."""
    poll = select.poll()
    poll.register(bell.fileno(), select.POLLIN)
    poll.poll(None if timeout is None else 1000 * timeout)
    return bell.take()


def _take(event: threading.Event, timeout: float | None) -> None:
    event.wait(timeout)
    event.clear()
