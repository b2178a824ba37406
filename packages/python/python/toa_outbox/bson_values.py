"""Converts the values of a payload that pymongo cannot encode."""

from __future__ import annotations

from contextlib import suppress
from datetime import date, datetime, time
from decimal import Decimal, DecimalException
from typing import Any
from uuid import UUID

from bson import Binary, CodecOptions, Decimal128
from bson.raw_bson import RawBSONDocument

from .payloads import simplify


def to_bson(value: Any, field: str, codec: CodecOptions[Any]) -> Any:
    """Returns a value for `bson.encode`. The client's own type encoders take precedence."""
    encoded = {getattr(encoder, "python_type", None) for encoder in codec.type_registry.codecs}

    def is_opaque(value: object) -> bool:
        return type(value) in encoded or isinstance(value, RawBSONDocument)

    def dump(model: Any) -> Any:
        # JSON mode would store dates and decimals as strings, and fail on an ObjectId.
        return simplify(model.model_dump(by_alias=True), field, _model_scalar, dump, is_opaque)

    return simplify(value, field, _scalar, dump, is_opaque)


def _scalar(value: Any) -> Any:
    if isinstance(value, UUID):
        # Only the standard representation arrives as a UUID, whatever the client's setting is.
        return Binary.from_uuid(value)
    if isinstance(value, Decimal):
        with suppress(DecimalException):
            return Decimal128(value)
        return str(value)  # more than 34 digits. In plain JSON, every decimal is a string.
    if isinstance(value, (date, time)) and not isinstance(value, datetime):
        return value.isoformat()
    return value


def _model_scalar(value: Any) -> Any:
    """Leaves the types that BSON lacks, such as URLs, sets and durations, to Pydantic."""
    from pydantic_core import to_jsonable_python

    if isinstance(value, (str, bytes, int, float, date, time, Decimal, UUID)):
        return value

    with suppress(ValueError):  # unknown to Pydantic too, like an ObjectId
        return to_jsonable_python(value)
    return value
