"""Validates the arguments of `emit` and builds the row, without any I/O."""

from __future__ import annotations

import inspect
import random
import time
from collections.abc import Mapping
from concurrent.futures import Future
from datetime import datetime
from typing import Any, Union
from uuid import UUID

import bson
from bson import Binary, CodecOptions, DatetimeConversion, DatetimeMS, Int64, ObjectId
from bson.binary import UUID_SUBTYPE
from bson.errors import BSONError
from bson.raw_bson import RawBSONDocument

from .arguments import (
    MISSING,
    Document,
    describe,
    describe_size,
    id_taken,
    invalid_argument,
    reject_bytes,
    validate_binary,
    validate_name,
    validate_not_before,
    with_trace,
)
from .bson_values import to_bson
from .tenants import tenant_of, with_tenant

EventId = Union[str, UUID, ObjectId]
Tenant = Union[str, int, UUID, ObjectId]

_LANES = 128
_MAX_ID_BYTES = 255
_MAX_KEY_BYTES = 255
# Up to this, a float represents every integer exactly.
_MAX_EXACT_FLOAT = 2**53

# Decodes every value to a type that encodes to the same BSON, whatever the client's options are.
LOSSLESS: CodecOptions[dict[str, Any]] = CodecOptions(datetime_conversion=DatetimeConversion.DATETIME_MS)

# The projection of a stored row that `require_same_event` needs.
COMPARED_FIELDS = {"event": True, "headers": True}


def build_event(
    name: str | None,
    payload: Any,
    content_type: str | None,
    key: Any,
    before: Any,
    after: Any,
    codec: CodecOptions[Any],
) -> Document:
    """Returns the `event` field of a row: a named event, or a change if `before` or `after` is set."""
    for field, value in {"payload": payload, "key": key, "before": before, "after": after}.items():
        if inspect.isawaitable(value) or isinstance(value, Future):
            raise TypeError(f"Cannot emit event: {field} is {describe(value)}. Await it and pass the result.")

    if before is MISSING and after is MISSING:
        return _build_named_event(name, payload, content_type, key, codec)

    for field, value in {"name": name, "payload": payload, "content_type": content_type, "key": key}.items():
        if value is not None:
            raise invalid_argument(
                f"{field} cannot be combined with before and after. "
                "To write both a named event and a change, call emit twice."
            )

    # A stored NaN must not make every change of its document fail.
    origin = before if before is MISSING else to_bson(before, "before", codec, keeps_non_finite=True, is_lazy=True)
    state = after if after is MISSING else to_bson(after, "after", codec, keeps_non_finite=True, is_lazy=True)
    return _build_change(origin, state)


def _build_named_event(
    name: str | None, payload: Any, content_type: str | None, key: Any, codec: CodecOptions[Any]
) -> Document:
    event = {"name": validate_name(name), "payload": payload, "key": to_bson(key, "key", codec, keeps_non_finite=True)}
    if content_type is None:
        reject_bytes(payload)
        event["payload"] = to_bson(payload, "payload", codec, is_lazy=True)
    else:
        event["payload"] = validate_binary(payload, content_type)
        event["contentType"] = content_type
    return event


def _build_change(before: Any, after: Any) -> Document:
    if before is not None and not isinstance(before, Mapping):
        raise invalid_argument(f"before must be a document, or None for an insert, but is {describe(before)}.")
    if not isinstance(after, Mapping):
        raise invalid_argument(
            f"after must be a document, but is {describe(after)}. "
            "For a delete, pass the last state with _deleted set to the deletion date."
        )
    return {"origin": before, "state": after}


def build_row(
    row_id: EventId,
    event: Document,
    tenant: Tenant | None,
    headers: Document | None,
    not_before: datetime | None,
    codec: CodecOptions[Any],
) -> dict[str, Any]:
    """Returns a row without a sequence number.

    The caller's values are encoded here, so that an invalid one fails before a number is taken.
    """
    encoded = _encode_event(event, codec)
    row = {
        "_id": encode_id(row_id),
        "lane": random.randrange(_LANES),
        "published": False,
        "pending": Int64(time.time() * 1000),
        "event": encoded,
    }

    headers = with_tenant(with_trace(headers), tenant)
    if headers:
        row["headers"] = RawBSONDocument(bson.encode(to_bson(headers, "headers", codec), codec_options=codec))

    if not_before is not None:
        due = DatetimeMS(validate_not_before(not_before))
        row.update(notBefore=due, pending=Int64(max(row["pending"], int(due))))

    return row


def _encode_event(event: Document, codec: CodecOptions[Any]) -> RawBSONDocument:
    """Encodes the result of `build_event`, which completes its validation."""
    try:
        return RawBSONDocument(bson.encode(event, codec_options=codec))
    except (BSONError, OverflowError, UnicodeError):
        # The encoder's error does not name the field.
        for stored, field in {"payload": "payload", "origin": "before", "state": "after"}.items():
            to_bson(event.get(stored), field, codec, keeps_non_finite=True)
        raise


def encode_id(row_id: object) -> Any:
    """Returns the `_id` for an event id. It does not depend on the client's `uuidRepresentation`."""
    if isinstance(row_id, UUID):
        return Binary.from_uuid(row_id)
    if isinstance(row_id, ObjectId) or _is_uuid(row_id):
        return row_id
    if isinstance(row_id, str) and 1 <= len(row_id.encode()) <= _MAX_ID_BYTES:
        return row_id

    raise ValueError(
        f"An event id must be a string of 1 to {_MAX_ID_BYTES} bytes, a UUID or an ObjectId, "
        f"but is {describe_size(row_id)}."
    )


def ordering_key(event: Document, id_field: str, codec: CodecOptions[Any]) -> str | None:
    """Returns the string form of the event's key, which is the same in every language."""
    if "name" in event:
        field = "key"
        value = event["key"]
    else:
        field = f"the {id_field} of after"
        value = event["state"].get(id_field)

    # Use the value as it is stored, after custom type encoders have run.
    value = bson.decode(bson.encode({"key": value}, codec_options=codec), LOSSLESS)["key"]
    if value is None:
        return None

    if type(value) is str and 1 <= len(value.encode()) <= _MAX_KEY_BYTES:
        return value
    if isinstance(value, ObjectId):
        return str(value)
    if _is_uuid(value):
        return str(value.as_uuid())
    if _is_integer(value):
        return str(int(value))

    raise invalid_argument(
        f"in an ordered outbox, {field} must be a string of 1 to {_MAX_KEY_BYTES} bytes, an ObjectId, "
        f"a standard UUID or an integer, but is {describe_size(value)}."
    )


def require_same_event(row_id: EventId, row: Document, stored: Document, collection: str) -> None:
    """Compares a new row's event and tenant with those of a stored row, which was decoded with `LOSSLESS`."""
    decoded = {field: bson.decode(row[field].raw, LOSSLESS) for field in COMPARED_FIELDS if field in row}
    if _canonical(decoded) != _canonical(stored):
        raise id_taken(row_id, collection)


def _canonical(row: Document) -> bytes:
    """Ignores field order, null optional fields and every header but the tenant.

    Numbers of different BSON types differ.
    """
    event = {field: value for field, value in row["event"].items() if value is not None and field != "headers"}
    return bson.encode(_sort_fields({"event": event, "tenant": tenant_of(row.get("headers"))}))


def _sort_fields(value: Any) -> Any:
    if isinstance(value, dict):
        return {field: _sort_fields(value[field]) for field in sorted(value)}
    if isinstance(value, list):
        return [_sort_fields(item) for item in value]
    return value


def _is_integer(value: Any) -> bool:
    if isinstance(value, float):
        return value.is_integer() and abs(value) <= _MAX_EXACT_FLOAT
    return type(value) in (int, Int64)


def _is_uuid(value: object) -> bool:
    return isinstance(value, Binary) and value.subtype == UUID_SUBTYPE and len(value) == 16
