"""Computes the digest that tells one call of `once` from another with the same name and function.

Any input that the digest left out would make different work look done. So it has every value that the call gives to the
function, and an unsupported value is an error unless the caller names it in `ignore`.
"""

import inspect
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial
from typing import Any

from . import _codec
from ._connection import ClientBase
from ._steps import signature


def digest_work(work: "partial[object]", ignore: Collection[str]) -> bytes:
    """Returns the digest of a call's inputs, however they were passed. Raises `TypeError` if it cannot see them all."""
    digester = _Digester(ignore)
    digest = digester.digest_inputs(work.func, _arguments(work))
    if unknown := set(ignore) - digester.names:
        raise TypeError(f"`ignore` names {min(unknown)!r}, which the work neither takes nor captures")
    return digest


def flatten(work: Callable[..., object]) -> "partial[object]":
    """Returns the work as one `partial`. That class itself does not flatten a `partial` that has attributes."""
    flat = partial(work)
    while isinstance(inner := flat.func, partial):
        flat = partial(inner.func, *inner.args, *flat.args, **inner.keywords | flat.keywords)
    return flat


def _unwrap(function: Any) -> Any:
    """Removes a function's decorators. Stops at a `partial`, whose arguments would otherwise be left out."""
    return inspect.unwrap(function, stop=lambda it: isinstance(it, partial))


def _is_function(value: object) -> bool:
    return inspect.isroutine(value) and not isinstance(value, partial)


def _arguments(work: "partial[object]") -> dict[str, object]:
    try:
        bound = signature(work.func).bind(*work.args, **work.keywords)
    except (TypeError, ValueError):
        # A built-in function may have no signature, and a decorator may supply some of the arguments.
        return {str(index): value for index, value in enumerate(work.args)} | work.keywords
    bound.apply_defaults()
    return dict(bound.arguments)


def _bound_object(function: Any) -> dict[str, object]:
    """Returns the object of a bound method or a callable object, under the name of its parameter."""
    if inspect.ismethod(function) or inspect.isbuiltin(function):
        owner = function.__self__
    else:
        inner = _unwrap(function)
        if inner is not function:
            return _bound_object(inner)
        owner = None if _is_function(function) else function
    return {} if inspect.ismodule(owner) or owner is None else {"cls" if isinstance(owner, type) else "self": owner}


def _captured_variables(function: Any) -> dict[str, object]:
    """Returns the variables of enclosing functions that a function uses. Those of its decorators are not inputs."""
    function = _unwrap(function)
    if getattr(function, "__name__", None) == "<lambda>":
        raise TypeError(
            "`once` cannot tell one lambda from another. Pass `partial(function, …)`, define the function with `def`, "
            "or pass the values that identify the work as `arguments=`"
        )
    variables = {}
    for index, cell in enumerate(getattr(function, "__closure__", None) or ()):
        # The variable of an empty cell is not assigned yet.
        with suppress(ValueError):
            variables[function.__code__.co_freevars[index]] = cell.cell_contents
    return variables


class _Digester:
    def __init__(self, ignore: Collection[str]) -> None:
        self.ignore = ignore
        self.names: set[str] = set()
        """The names of all inputs that were found."""
        self.enclosing: list[object] = []
        """The functions whose digests are being computed. A recursive function captures itself."""

    def digest_inputs(self, function: Callable[..., object], arguments: dict[str, object]) -> bytes:
        self.enclosing.append(_unwrap(function))
        # A parameter can have the same name as the bound object or a captured variable.
        inputs = [*_bound_object(function).items(), *_captured_variables(function).items(), *arguments.items()]
        self.names.update(name for name, _ in inputs)
        # None counts as absent, so that a new optional parameter does not conflict with earlier calls.
        digests = [
            (name, self._digest_input(name, value))
            for name, value in sorted(inputs, key=lambda it: it[0])
            if name not in self.ignore and value is not None and not isinstance(value, ClientBase)
        ]
        self.enclosing.pop()
        return _codec.digest(digests)

    def _digest_input(self, name: str, value: Any) -> bytes:
        try:
            if inspect.ismodule(value):
                return _codec.digest(value.__name__)
            if not _is_function(value):
                return _codec.digest(value)
            is_recursive = any(_unwrap(value) is function for function in self.enclosing)
            inputs = _bound_object(value) if is_recursive else self.digest_inputs(value, _defaults(value))
            module = getattr(value, "__module__", None)
            return _codec.digest([module, value.__qualname__.rpartition("<locals>.")[2], inputs])
        except TypeError as error:
            advice = f"If it does not identify the work, pass `ignore=[{name!r}]`"
            raise TypeError(f"`once` cannot compare {name!r}: {error}. {advice}") from None


def _defaults(function: Callable[..., object]) -> dict[str, object]:
    with suppress(ValueError):
        return {name: it.default for name, it in signature(function).parameters.items() if it.default is not it.empty}
    return {}
