"""Serializes Pydantic's models and dataclasses, without importing Pydantic, which is optional."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from datetime import datetime
from decimal import Decimal
from functools import cache, partial
from json import loads
from typing import Any
from uuid import UUID, uuid4

from .refusal import Refusal

# Values of these exact types are the same in every form of a model, and contain no others.
JSON_SCALARS = frozenset({type(None), bool, int, float, str})


def is_model(value: object) -> bool:
    return _is_model_class(type(value))  # type: ignore[arg-type]  # mypy misreads the __hash__ of a class


@cache
def _is_model_class(cls: type) -> bool:
    is_base = (base.__name__ == "BaseModel" and base.__module__.startswith("pydantic.") for base in cls.__mro__)
    return hasattr(cls, "__pydantic_serializer__") or any(is_base)


def is_pydantic_2(value: object) -> bool:
    return hasattr(type(value), "__pydantic_serializer__")


def is_object_id(value: object) -> bool:
    """Also recognizes subclasses, such as Beanie's, and works without bson."""
    return any(base.__name__ == "ObjectId" for base in type(value).__mro__)


def dump_model(model: Any, *, keeps_types: bool) -> Any:
    """Returns the JSON form of `model`. Values that Pydantic has no form for stay as they are.

    With `keeps_types`, so do dates, UUIDs, decimals and ObjectIds, unless a serializer changes them.
    """
    if not hasattr(model, "__pydantic_serializer__"):  # Pydantic 1
        if model.__config__.json_encoders:
            return loads(model.json(by_alias=True))
        fields = model.dict(by_alias=True)
        return fields.get("__root__", fields)

    method = getattr(model, "model_dump", None) or partial(model.__pydantic_serializer__.to_python, model)
    dump = partial(method, by_alias=True)
    json, unknown = _dump_json(model, dump)
    if keeps_types:
        json = _restore_types(json, dump())
    return _replace_placeholders(json, unknown) if unknown else json


def _dump_json(model: Any, dump: Callable[..., Any]) -> tuple[Any, dict[str, object]]:
    """Returns the JSON form, and the value of each placeholder in it."""
    unknown: dict[str, object] = {}

    def placeholder(value: object) -> str:
        token = uuid4().hex
        unknown[token] = value
        return token

    dump = partial(dump, mode="json")
    with suppress(ValueError):
        return dump(), unknown

    try:
        return dump(fallback=placeholder), unknown
    except TypeError:
        remedy = "Give it a JSON serializer or, for a BSON type, upgrade Pydantic to 2.11"
    except ValueError:
        remedy = 'Give it a JSON serializer or, for bytes, set ser_json_bytes="base64"'
        dump = partial(dump, fallback=placeholder)

    # Omit Pydantic's error, which may quote the value.
    refusal = Refusal(f"has no JSON form in Pydantic. {remedy}.")
    failing = next((name for name in getattr(model, "__dict__", ()) if _fails(dump, name)), None)
    raise refusal.within(failing) if failing else refusal


def _fails(dump: Callable[..., Any], name: str) -> bool:
    try:
        dump(include={name})
    except ValueError:
        return True
    return False


def _restore_types(json: Any, native: Any) -> Any:
    """Replaces the strings in `json` that only spell the corresponding value of `native`."""
    if isinstance(json, str):
        return native if json == _default_text(native) else json

    parts: Iterable[tuple[Any, Any]]
    if isinstance(json, dict) and isinstance(native, (dict, Mapping)):
        parts = native.items()
    elif isinstance(json, list) and isinstance(native, (list, tuple)) and len(native) == len(json):
        parts = enumerate(native)
    else:
        return json

    restored = json.copy()
    for name, part in parts:
        if type(part) not in JSON_SCALARS and (isinstance(json, list) or name in json):
            restored[name] = _restore_types(json[name], part)
    return restored


def _default_text(value: object) -> str | None:
    """Returns what Pydantic makes of a value that MongoDB stores with a type of its own."""
    if isinstance(value, datetime):
        return str(_pydantic_core().to_jsonable_python(value))
    if isinstance(value, (UUID, Decimal)) or (not isinstance(value, str) and is_object_id(value)):
        return str(value)
    return None


def _replace_placeholders(json: Any, unknown: Mapping[str, object]) -> Any:
    if isinstance(json, dict):
        return {unknown.get(name, name): _replace_placeholders(item, unknown) for name, item in json.items()}
    if isinstance(json, list):
        return [_replace_placeholders(item, unknown) for item in json]
    return unknown.get(json, json) if isinstance(json, str) else json


def encode_with_pydantic(value: Any) -> bytes:
    """Returns compact JSON, several times faster than `json.dumps`. Needs Pydantic 2.

    Raises `ValueError` for a lone surrogate.
    """
    encoded: bytes = _pydantic_core().to_json(value)
    return encoded


@cache
def _pydantic_core() -> Any:
    import pydantic_core

    return pydantic_core
