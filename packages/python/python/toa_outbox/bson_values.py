"""The scalars of a payload on MongoDB."""

from __future__ import annotations

from contextlib import suppress
from datetime import date, datetime, time
from decimal import Decimal, DecimalException
from functools import partial
from typing import Any
from uuid import UUID

import bson
from bson import Binary, CodecOptions, Decimal128, Int64, ObjectId
from bson.errors import InvalidDocument
from bson.raw_bson import RawBSONDocument

from .payloads import Format, simplify, unsupported_type
from .refusal import Refusal

# A client cannot have type encoders for these.
_UNCHECKED = frozenset({type(None), bool, int, str, datetime, Int64, ObjectId})


def to_bson(
    value: Any, field: str, codec: CodecOptions[Any], *, keeps_non_finite: bool = False, is_lazy: bool = False
) -> Any:
    """Returns a value for `bson.encode`. The client's own type encoders take precedence.

    With `is_lazy`, invalid strings and integers may be left for `bson.encode` to reject.
    """
    if value is None:
        return None

    encoded = {getattr(encoder, "python_type", None) for encoder in codec.type_registry.codecs}
    store = Format(
        scalar=partial(_scalar, codec),
        name=_name,
        is_opaque=lambda part: type(part) in encoded or isinstance(part, RawBSONDocument),
        keeps_types=True,
        keeps_non_finite=keeps_non_finite,
        unchecked=_UNCHECKED if is_lazy else frozenset(),
    )
    return simplify(value, field, store)


def _scalar(codec: CodecOptions[Any], value: Any) -> Any:
    if isinstance(value, str):
        return _text(value)
    if isinstance(value, int) and not -(2**63) <= value < 2**63:
        raise Refusal("does not fit in an int64. Use a string or a Decimal.")
    if value is None or isinstance(value, (int, float, datetime, ObjectId)):
        return value

    if isinstance(value, UUID):
        # Only the standard representation arrives as a UUID, whatever the client's setting is.
        return Binary.from_uuid(value)
    if isinstance(value, Decimal):
        with suppress(DecimalException):
            return Decimal128(value)
        return str(value)  # more than 34 digits. In plain JSON, every decimal is a string.
    if isinstance(value, (date, time)):
        return value.isoformat()
    if isinstance(value, (bytearray, memoryview)):
        return bytes(value)

    try:
        bson.encode({"value": value}, codec_options=codec)
    except InvalidDocument:
        raise unsupported_type(value) from None
    return value


def _text(text: str) -> str:
    try:
        text.encode()
    except UnicodeEncodeError:
        raise Refusal("contains a lone surrogate.") from None
    return text


def _name(name: str) -> str:
    if "\0" in name:
        raise Refusal("has a dict key that contains NUL.")
    return _text(name)
