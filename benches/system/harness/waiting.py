"""Waits for conditions, with a deadline."""
import time

from .checks import Failure

TIMEOUT_S = 180


class Timeout(Failure):
    """A condition did not become true in time."""


def wait_for(what, condition, interval_s=0.05, timeout_s=TIMEOUT_S):
    """Returns the first true result of `condition`. An `OSError`, such as a refused connection, counts as false."""
    deadline = time.monotonic() + timeout_s
    while True:
        cause = ""
        try:
            if result := condition():
                return result
        except OSError as error:
            cause = f": {error}"
        if time.monotonic() >= deadline:
            raise Timeout(f"timed out after {timeout_s} s while waiting for {what}{cause}")
        time.sleep(interval_s)


def poll(condition, timeout_s=TIMEOUT_S, interval_s=0.05):
    """Like `wait_for`, but returns None after the timeout."""
    try:
        return wait_for("a condition", condition, interval_s, timeout_s)
    except Timeout:
        return None
