"""Functions and classes that are inputs of `once` identify the work."""

import cmath
import math
from dataclasses import dataclass
from functools import partial, wraps

from pysequor._work_digest import digest_work


def apply(function):
    return function


def decorated(function):
    return wraps(function)(lambda *args: function(*args))


@dataclass
class Order:
    cents: int

    @decorated
    def charge(self, then=None):
        return self.cents


def test_inputs_of_the_same_name_in_different_modules_differ():
    def digest(value):
        return digest_work(partial(apply, value), ())

    assert digest(math.sqrt) != digest(cmath.sqrt)
    assert digest(type("Card", (), {"__module__": "shop"})) != digest(type("Card", (), {"__module__": "bank"}))


def test_the_same_method_of_another_object_is_no_recursion():
    def digest(cents):
        return digest_work(partial(Order(1).charge, Order(cents).charge), ())

    assert digest(2) == digest(2) != digest(3)
