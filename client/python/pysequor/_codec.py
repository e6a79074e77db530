"""Encodes the results of `once` so that they keep their types, and computes the digest of its arguments.

JSON values are stored as they are. Any other value is an object with its class and its contents:

    {"$type": "decimal:Decimal", "value": "4.50"}

Unlike `pickle`, decoding imports no module, and creates only instances of the kinds of classes that `_KINDS` lists.
"""

import base64
import dataclasses
import hashlib
import inspect
import json
import sys
import typing
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum
from functools import cached_property, reduce
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

_TYPE = "$type"
_JSON_SCALARS = (type(None), bool, int, float, str)

_TEXT_CLASSES = {
    "decimal.Decimal",
    "fractions.Fraction",
    "ipaddress._IPAddressBase",
    "pathlib.PurePath",
    "pydantic._BaseUrl",
    "pydantic_core.Url",
    "uuid.UUID",
}
"""Base classes for which `cls(str(value))` restores a value. They are matched by name, so that none is imported."""

_encoded_classes: WeakValueDictionary[str, type] = WeakValueDictionary()
"""The classes that this process has encoded. A class that is defined in a function can be found only here."""


def _derives_from(cls: type, names: set[str]) -> bool:
    return any(f"{base.__module__.partition('.')[0]}.{base.__name__}" in names for base in cls.__mro__)


def _split_time(value: datetime | time) -> list[Any]:
    return [value.isoformat(), getattr(value.tzinfo, "key", None), value.fold]


def _build_time(cls: Any, parts: list[Any]) -> Any:
    value = cls.fromisoformat(parts[0]).replace(fold=parts[2])
    if parts[1] is None:
        return value
    from zoneinfo import ZoneInfo

    return value.replace(tzinfo=ZoneInfo(parts[1]))


def _dataclass_fields(value: Any) -> dict[str, Any]:
    return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}


def _build_dataclass(cls: Any, fields: dict[str, Any]) -> Any:
    # `__init__` is skipped, because `__post_init__` has already run on the stored fields.
    value = object.__new__(cls)
    getattr(value, "__dict__", {}).update(fields)
    for field in dataclasses.fields(cls):
        if field.name not in fields and field.default is not dataclasses.MISSING:
            fields[field.name] = field.default
        elif field.name not in fields and field.default_factory is not dataclasses.MISSING:
            fields[field.name] = field.default_factory()
        object.__setattr__(value, field.name, fields[field.name])
    return value


def _split_model(model: Any) -> list[Any]:
    # `model_dump` would lose the classes of nested values, and apply serializers that need not be reversible.
    fields = {name: getattr(model, name) for name in type(model).model_fields}
    return [fields, model.model_extra, sorted(model.model_fields_set), model.__pydantic_private__]


def _build_model(cls: Any, parts: list[Any]) -> Any:
    stored, extra, fields_set, private = parts
    fields = {
        name: field.get_default(call_default_factory=True) if name not in stored else stored[name]
        for name, field in cls.model_fields.items()
        if name in stored or not field.is_required()
    }
    if missing := cls.model_fields.keys() - fields.keys():
        raise KeyError(*missing)
    model = cls.__new__(cls)
    state = {"__pydantic_extra__": extra, "__pydantic_fields_set__": set(fields_set), "__pydantic_private__": private}
    model.__setstate__({"__dict__": fields, **state})
    return model


class _Kind(NamedTuple):
    """A family of classes, and how their instances are split into simpler values and built from them."""

    includes: Callable[[type], bool]
    split: Callable[[Any], Any]
    build: Callable[[Any, Any], Any] = lambda cls, contents: cls(contents)


_KINDS = [
    _Kind(lambda cls: issubclass(cls, Enum), lambda member: member.value),
    _Kind(lambda cls: _derives_from(cls, {"pydantic.BaseModel"}), _split_model, _build_model),
    _Kind(lambda cls: _derives_from(cls, _TEXT_CLASSES), str),
    _Kind(
        dataclasses.is_dataclass,
        lambda value: getattr(value, "__dict__", {}) | _dataclass_fields(value),
        _build_dataclass,
    ),
    _Kind(lambda cls: issubclass(cls, datetime | time), _split_time, _build_time),
    _Kind(lambda cls: issubclass(cls, date), date.isoformat, lambda cls, text: cls.fromisoformat(text)),
    _Kind(
        lambda cls: cls is timedelta,
        lambda value: [value.days, value.seconds, value.microseconds],
        lambda cls, parts: cls(*parts),
    ),
    _Kind(
        lambda cls: cls in (bytes, bytearray),
        lambda data: base64.b64encode(data).decode(),
        lambda cls, text: cls(base64.b64decode(text)),
    ),
    _Kind(lambda cls: issubclass(cls, tuple) and hasattr(cls, "_make"), list, lambda cls, items: cls(*items)),
    _Kind(lambda cls: cls in (tuple, set, frozenset), list),
    # Other subclasses of containers come back as their base class, because their constructors differ.
    _Kind(lambda cls: issubclass(cls, dict), lambda value: list(map(list, value.items())), lambda _, it: dict(it)),
    _Kind(lambda cls: issubclass(cls, list | tuple), list, lambda cls, it: it if issubclass(cls, list) else tuple(it)),
    _Kind(lambda cls: issubclass(cls, str), str.__str__, lambda _, text: text),
    _Kind(lambda cls: issubclass(cls, int), int, lambda _, number: number),
    _Kind(lambda cls: issubclass(cls, float), float, lambda _, number: number),
]


def _kind(cls: type) -> _Kind:
    for kind in _KINDS:
        if kind.includes(cls):
            return kind
    raise TypeError(f"{cls.__module__}.{cls.__qualname__} is not a supported type")


def _class_of(value: object) -> type:
    """Returns a value's class. For a generic pydantic model such as `Page[Order]`, returns `Page`."""
    return getattr(type(value), "__pydantic_generic_metadata__", {}).get("origin") or type(value)


def encode(value: object) -> bytes:
    """Raises `TypeError` for an unsupported type, and `RecursionError` for a value that contains itself."""
    return json.dumps(_to_json(value)).encode()


def _to_json(value: Any) -> Any:
    cls = _class_of(value)
    if cls in _JSON_SCALARS:
        return value
    if cls is list:
        return [_to_json(item) for item in value]
    if cls is dict and _TYPE not in value and all(type(key) is str for key in value):
        return {key: _to_json(item) for key, item in value.items()}
    name, contents = f"{cls.__module__}:{cls.__qualname__}", _kind(cls).split(value)
    _encoded_classes[name] = cls
    return {_TYPE: name, "value": _to_json(contents)}


def decode(data: bytes, namespace: Mapping[str, Any]) -> Any:
    """Restores a value. `namespace` is searched for a class whose module has another name here, such as `__main__`."""

    def build(stored: dict[str, Any]) -> Any:
        if _TYPE not in stored:
            return stored
        cls = _find_class(stored[_TYPE], namespace)
        return _kind(cls).build(cls, stored["value"])

    return json.loads(data, object_hook=build)


def _find_class(name: str, namespace: Mapping[str, Any]) -> type:
    module, _, path = name.partition(":")
    outermost, *nested = path.split(".")
    for names in getattr(sys.modules.get(module), "__dict__", {}), namespace:
        with suppress(KeyError, AttributeError):
            if isinstance(found := reduce(getattr, nested, names[outermost]), type):
                return found
    if (encoded := _encoded_classes.get(name)) is None:
        raise LookupError(f"the class {path} of the module {module} is not imported")
    return encoded


def check_annotation(annotation: Any, seen: tuple[type, ...] = ()) -> None:
    """Raises `TypeError` if `encode` is certain to reject a part of the values that have this type annotation."""
    origin, arguments = typing.get_origin(annotation), typing.get_args(annotation)
    if origin is not None:
        for argument in () if origin is typing.Literal else arguments[:1] if origin is typing.Annotated else arguments:
            check_annotation(argument, seen)
    elif isinstance(annotation, type) and annotation not in (*_JSON_SCALARS, *seen):
        # An abstract class, a protocol or a base class may stand for a supported class.
        is_open = annotation is Any or inspect.isabstract(annotation) or getattr(annotation, "_is_protocol", False)
        # So may a marker class of pydantic, such as `EmailStr`.
        is_open = is_open or hasattr(annotation, "__get_pydantic_core_schema__")
        if hasattr(annotation, "get_secret_value"):
            raise TypeError(f"{annotation.__name__} is a secret, which is not stored")
        if not is_open and not type.__subclasses__(annotation):
            _kind(annotation)
        if dataclasses.is_dataclass(annotation):
            for field in dataclasses.fields(annotation):
                check_annotation(field.type, (*seen, annotation))
        for model_field in getattr(annotation, "model_fields", {}).values():
            check_annotation(model_field.annotation, (*seen, annotation))


def digest(value: object) -> bytes:
    """Returns a SHA-256 digest that is the same in every process for equal values. Raises like `encode`."""
    return hashlib.sha256(_canonical(value).encode()).digest()


def _canonical(value: Any) -> str:
    """Returns a text that has all contents of a value, except the order of keys, trailing zeros, and time zones."""
    cls = _class_of(value)
    if isinstance(value, Enum) and isinstance(value, str | int):
        return _canonical(value.value)
    is_small_decimal = isinstance(value, Decimal) and value.is_finite() and value.adjusted() < 100
    if (isinstance(value, float) and value.is_integer()) or (is_small_decimal and value == int(value)):
        return str(int(value))
    if cls in _JSON_SCALARS:
        return json.dumps(value)
    if isinstance(value, dict):
        return "{" + ",".join(sorted(f"{_canonical(key)}:{_canonical(item)}" for key, item in value.items())) + "}"
    if isinstance(value, set | frozenset):
        return "set(" + ",".join(sorted(map(_canonical, value))) + ")"
    if isinstance(value, list | tuple) and not hasattr(cls, "_make"):
        return "[" + ",".join(map(_canonical, value)) + "]"
    contents: object
    if isinstance(value, type):
        contents = [value.__module__, value.__qualname__]
    elif isinstance(value, Decimal) and value.is_finite():
        sign, digits, exponent = value.as_tuple()
        significant = "".join(map(str, digits)).rstrip("0")
        contents = [sign, significant, int(exponent) + len(digits) - len(significant)] if significant else 0
    elif isinstance(value, datetime) and value.utcoffset() is not None:
        contents = value.astimezone(timezone.utc).isoformat()
    elif hasattr(cls, "get_secret_value"):
        contents = value.get_secret_value()
    elif (kind := _kind(cls)).build is _build_dataclass:
        # A cached property follows from the other attributes, and exists only once it has been read.
        attributes = kind.split(value).items()
        contents = {name: it for name, it in attributes if not isinstance(getattr(cls, name, None), cached_property)}
    else:
        contents = kind.split(value)
    return f"{cls.__name__}({_canonical(contents)})"
