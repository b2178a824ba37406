"""The payload rule, for every store. See docs/guides/writing.md.

A consumer gets what the application's own JSON serialization would give, or `emit` refuses the value
and names its field.
"""

from __future__ import annotations

import base64
import dataclasses
import inspect
import json
import re
from collections.abc import Callable, Iterable, Mapping
from datetime import date, datetime, time, timezone
from decimal import Decimal
from enum import Enum
from math import isfinite
from typing import Any
from uuid import UUID

from .arguments import BYTES, describe
from .models import dump_model, encode_with_pydantic, is_model, is_object_id, is_pydantic_2
from .orm import load_attributes
from .refusal import Refusal

_MAX_DEPTH = 100
_UUID_SUBTYPE = 4  # of bson.Binary

# These exact types are neither models nor containers.
_SCALARS = frozenset({type(None), bool, int, str, bytes, datetime, date, time, UUID, Decimal})

_UNSTORABLE = re.compile(r"[\0\ud800-\udfff]")


@dataclasses.dataclass
class Format:
    """How a store encodes the values that are left once models and containers are taken apart."""

    scalar: Callable[[Any], Any]
    """Returns what to store, or raises `Refusal`."""
    name: Callable[[str], str]
    """The same, for the name of a field."""
    is_opaque: Callable[[Any], bool] | None = None
    """Returns True for a value to leave as it is."""
    keeps_types: bool = False
    """Whether the dates, UUIDs and decimals of a model have types of their own."""
    keeps_non_finite: bool = False
    unchecked: frozenset[type] = frozenset()
    """The exact types that need no conversion, and that the store's encoder validates faster.

    If there are any, the format is lazy: it skips such values and names inside containers. If the
    encoder then fails, pass the result through the strict format to name the field.
    """


class _TooDeep(Refusal):
    """Names only the argument, because the path would have a hundred parts."""

    def within(self, name: object) -> Refusal:
        self._path = [str(name)]
        return self


def simplify(root: Any, field: str, store: Format) -> Any:
    """Reduces `root` to dicts, lists and the scalars of a store. `field` names it in errors.

    `root` is not modified, but the result may share containers with it.
    """
    try:
        return _visit(root, 0, store)
    except Refusal as refusal:
        error = refusal.within(field).to_error()

    if store.unchecked:
        # Report the first invalid value, which may have been skipped.
        simplify(root, field, dataclasses.replace(store, unchecked=frozenset()))
    raise error from None


def _visit(value: Any, depth: int, store: Format) -> Any:
    kind = type(value)
    if kind is dict or kind is list:
        return _visit_container(value, depth, store)
    if store.is_opaque and store.is_opaque(value):
        return value
    if kind in _SCALARS:
        return store.scalar(value)

    if isinstance(value, Enum):
        return _visit(value.value, depth, store)
    if isinstance(value, float) and not isfinite(value) and not store.keeps_non_finite:
        raise Refusal(f"is {value}, which JSON cannot represent. Use None or a string.")
    if isinstance(value, (str, int, float)):
        return store.scalar(value)

    if is_model(value):
        load_attributes(value)
        return _visit(dump_model(value, keeps_types=store.keeps_types), depth, store)
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        load_attributes(value)
        value = {member.name: getattr(value, member.name) for member in dataclasses.fields(value)}

    if isinstance(value, (list, tuple, Mapping)):
        return _visit_container(value, depth, store)
    if inspect.isawaitable(value):
        raise Refusal(f"is {describe(value)}. Await it and pass the result.", TypeError)
    return store.scalar(value)


def _visit_container(value: Any, depth: int, store: Format) -> Any:
    """Returns a dict or a list, which is `value` itself if nothing in it needs converting.

    This is the hot loop of `emit`, so it makes no call for a part that is unchecked.
    """
    if depth == _MAX_DEPTH:
        raise _TooDeep(f"is circular or nested more than {_MAX_DEPTH} levels deep.")

    unchecked = store.unchecked
    parts: Iterable[tuple[Any, Any]]
    if type(value) is dict and unchecked:
        for name in value:
            if type(name) is not str:
                return _visit_mapping(value, depth, store)
        parts = value.items()
    elif type(value) is list:
        parts = enumerate(value)
    elif isinstance(value, Mapping):
        return _visit_mapping(value, depth, store)
    else:
        return _visit_container(list(value), depth, store)

    result = value
    for name, part in parts:
        if type(part) in unchecked:
            continue

        kind = type(part)
        try:
            if kind is dict or kind is list:
                simple = _visit_container(part, depth + 1, store)
            elif kind is float and isfinite(part):
                continue
            else:
                simple = _visit(part, depth + 1, store)
        except Refusal as refusal:
            refusal.within(name)
            raise

        if simple is not part:
            if result is value:
                result = value.copy()
            result[name] = simple
    return result


def _visit_mapping(value: Mapping[Any, Any], depth: int, store: Format) -> dict[str, Any]:
    """Converts and checks the keys too."""
    names = [store.name(_name(key)) for key in value]

    entries = {}
    for name, part in zip(names, value.values()):
        try:
            entries[name] = part if type(part) in store.unchecked else _visit(part, depth + 1, store)
        except Refusal as refusal:
            refusal.within(name)
            raise

    if len(entries) < len(value):
        raise Refusal('has dict keys with the same string form, such as 1 and "1".')
    return entries


def to_json(value: Any, field: str) -> Any:
    """Returns a value for `json.dumps`. Other types become strings, as in the relay's plain JSON."""
    return simplify(value, field, _JSON)


def encode_json(value: Any, field: str) -> str:
    """Returns the compact text of `to_json(value, field)`."""
    simple = simplify(value, field, _LAZY_JSON)

    try:
        if is_pydantic_2(value):
            encoded = encode_with_pydantic(simple)
            text = encoded.decode()
        else:
            text = _ENCODER.encode(simple)
            encoded = text.encode()
    except ValueError:
        to_json(simple, field)  # names the field of a lone surrogate
        raise

    # Encoders escape NUL. This also matches a harmless string that spells out the escape.
    if b"\\u0000" in encoded:
        to_json(simple, field)
    return text


def _json_scalar(value: object) -> object:
    if isinstance(value, datetime) and value.utcoffset() is not None:
        precision = "microseconds" if value.microsecond % 1000 else "milliseconds"
        return value.astimezone(timezone.utc).isoformat("T", precision).replace("+00:00", "Z")
    if isinstance(value, (date, time)):
        return value.isoformat()

    if isinstance(value, str):
        return _json_text(value)
    if value is None or isinstance(value, (int, float)):
        return value

    # bson may not be installed.
    if isinstance(value, (UUID, Decimal)) or is_object_id(value) or type(value).__name__ == "Decimal128":
        return str(value)
    if isinstance(value, bytes) and getattr(value, "subtype", 0) == _UUID_SUBTYPE and len(value) == 16:
        return str(UUID(bytes=bytes(value)))
    if isinstance(value, BYTES):
        return base64.b64encode(bytes(value)).decode()

    raise unsupported_type(value)


def _json_text(text: str) -> str:
    if not is_storable(text):
        raise Refusal("contains NUL or a lone surrogate.")
    return text


_JSON = Format(scalar=_json_scalar, name=_json_text)
_LAZY_JSON = dataclasses.replace(_JSON, unchecked=frozenset({type(None), bool, int, str}))

# `simplify` has limited the depth.
_ENCODER = json.JSONEncoder(ensure_ascii=False, check_circular=False, separators=(",", ":"))


def unsupported_type(value: object) -> Refusal:
    remedy = "Pass its to_mongo()" if hasattr(value, "to_mongo") else "Convert it to a JSON type"  # MongoEngine
    return Refusal(f"is {describe(value)}. {remedy}.")


def _name(key: object) -> str:
    if isinstance(key, Enum):
        return _name(key.value)
    if isinstance(key, str):
        return key
    if (isinstance(key, (int, UUID, Decimal, date)) and not isinstance(key, bool)) or is_object_id(key):
        return str(_json_scalar(key))
    raise Refusal(f"has a dict key {describe(key)}. Convert it to a string.")


def is_storable(text: str) -> bool:
    """PostgreSQL rejects NUL, and UTF-8 cannot encode surrogates."""
    return not _UNSTORABLE.search(text)
