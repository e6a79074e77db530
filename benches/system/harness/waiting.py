"""Waits for conditions, with a deadline."""
import time

from .checks import Failure

TIMEOUT_S = 180


class Timeout(Failure):
    """A condition did not become true in time."""


def wait_for(what, condition, interval_s=None, timeout_s=TIMEOUT_S):
    """Returns the first true result of `condition`. An `OSError`, such as a refused connection, counts as false.

    Many conditions start a process, so the default interval grows with the wait, from 20 to 500 ms.
    """
    started = time.monotonic()
    while True:
        cause = ""
        try:
            if result := condition():
                return result
        except OSError as error:
            cause = f": {error}"
        waited_s = time.monotonic() - started
        if waited_s >= timeout_s:
            raise Timeout(f"timed out after {timeout_s} s while waiting for {what}{cause}")
        time.sleep(min(0.02 + waited_s / 8, 0.5) if interval_s is None else interval_s)


def poll(condition, timeout_s=TIMEOUT_S, interval_s=None):
    """Like `wait_for`, but returns None after the timeout."""
    try:
        return wait_for("a condition", condition, interval_s, timeout_s)
    except Timeout:
        return None
