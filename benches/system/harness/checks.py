"""Assertions that `python -O` does not remove."""


class Failure(Exception):
    """A requirement of the test is violated."""


def require(condition, violation):
    if not condition:
        raise Failure(violation)


def expect(what, actual, expected):
    if actual != expected:
        raise Failure(f"{what}: expected {expected!r:.300}, got {actual!r:.300}")
