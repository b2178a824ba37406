"""Reduces a payload to dicts, lists and the scalars that a store can encode."""

from __future__ import annotations

import base64
import dataclasses
import inspect
import math
import re
from collections.abc import Callable, Mapping
from datetime import date, datetime, time, timezone
from decimal import Decimal
from enum import Enum
from typing import Any
from uuid import UUID

from .arguments import BYTES, describe, invalid_argument

_MAX_DEPTH = 100


def simplify(
    value: Any,
    field: str,
    scalar: Callable[[Any], Any],
    dump: Callable[[Any], Any],
    is_opaque: Callable[[Any], bool] = lambda _: False,
) -> Any:
    """Replaces enums, dataclasses, Pydantic models and other containers, at any depth.

    Args:
        field: The name of the argument, for errors.
        scalar: Converts any other value.
        dump: Converts a model of Pydantic 2.
        is_opaque: Returns True for a value to leave as it is.
    """

    def visit(value: Any, depth: int) -> Any:
        if is_opaque(value):
            return value
        if isinstance(value, Enum):
            return visit(value.value, depth)
        if is_pydantic(value):
            return visit(dump(value) if hasattr(value, "model_dump") else _dump_pydantic1(value), depth)

        if dataclasses.is_dataclass(value) and not isinstance(value, type):
            value = {member.name: getattr(value, member.name) for member in dataclasses.fields(value)}

        if isinstance(value, (Mapping, list, tuple)):
            return visit_container(value, depth)
        if inspect.isawaitable(value):
            raise TypeError(
                f"Cannot emit event: {field} contains a value {describe(value)}. Await it and pass the result."
            )
        return scalar(value)

    def visit_container(value: Any, depth: int) -> Any:
        if depth == _MAX_DEPTH:
            raise invalid_argument(f"{field} is circular or nested more than {_MAX_DEPTH} levels deep.")
        if not isinstance(value, Mapping):
            return [visit(item, depth + 1) for item in value]

        entries = {scalar(_key(key, field)): visit(item, depth + 1) for key, item in value.items()}
        if len(entries) < len(value):
            raise invalid_argument(f'{field} contains dict keys with the same string form, such as 1 and "1".')
        return entries

    return visit(value, 0)


def _dump_pydantic1(model: Any) -> Any:
    fields = model.dict(by_alias=True)
    return fields.get("__root__", fields)


def to_json(value: Any, field: str) -> Any:
    """Returns a value for `json.dumps`. Other types become strings, as in the relay's plain JSON."""
    return simplify(
        value,
        field,
        scalar=lambda scalar: _json_scalar(scalar, field),
        dump=lambda model: model.model_dump(mode="json", by_alias=True),
    )


def _json_scalar(value: object, field: str) -> object:
    if isinstance(value, str):
        if not is_storable(value):
            raise invalid_argument(f"{field} contains NUL or a lone surrogate.")
        return value
    if isinstance(value, float) and not math.isfinite(value):
        raise invalid_argument(f"{field} contains {value}, which JSON cannot represent.")
    if value is None or isinstance(value, (int, float)):
        return value

    if isinstance(value, datetime) and value.utcoffset() is not None:
        precision = "microseconds" if value.microsecond % 1000 else "milliseconds"
        return value.astimezone(timezone.utc).isoformat(timespec=precision).replace("+00:00", "Z")
    if isinstance(value, (date, time)):
        return value.isoformat()

    # bson may not be installed.
    if isinstance(value, (UUID, Decimal)) or type(value).__name__ in ("ObjectId", "Decimal128"):
        return str(value)
    if isinstance(value, BYTES):
        return base64.b64encode(bytes(value)).decode()

    raise invalid_argument(f"{field} contains a value {describe(value)}. Convert it to a JSON type.")


def _key(key: object, field: str) -> str:
    if isinstance(key, Enum):
        return _key(key.value, field)
    if isinstance(key, str):
        return key
    if isinstance(key, (int, UUID, Decimal, date)) and not isinstance(key, bool):
        return str(_json_scalar(key, field))
    raise invalid_argument(f"{field} contains a dict key {describe(key)}. Convert it to a string.")


def is_pydantic(value: object) -> bool:
    """Recognizes a model without importing Pydantic, which is optional."""
    return any(base.__name__ == "BaseModel" and base.__module__.startswith("pydantic.") for base in type(value).__mro__)


def is_storable(text: str) -> bool:
    """PostgreSQL rejects NUL, and UTF-8 cannot encode surrogates."""
    return not re.search(r"[\0\ud800-\udfff]", text)
