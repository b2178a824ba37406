"""Validates the arguments of `emit` and builds the row, without any I/O."""

from __future__ import annotations

import hashlib
from datetime import datetime, timedelta, timezone
from typing import Any
from uuid import UUID

from ..arguments import (
    Document,
    describe,
    reject_bytes,
    validate_binary,
    validate_name,
    validate_not_before,
    with_trace,
)
from ..ids import uuid7
from ..payloads import encode_json, is_storable, to_json
from ..tenants import with_tenant
from .database import to_bytes

EPOCH = datetime.fromtimestamp(0, timezone.utc)

_MAX_IDENTIFIER_BYTES = 255


def build_row(
    name: str,
    payload: object,
    content_type: str | None,
    key: object,
    tenant: object,
    headers: Document | None,
    event_id: object,
    not_before: datetime | None,
    integrity: bool,
) -> dict[str, Any]:
    """Returns the values to insert, by column. Raises `ValueError` for an invalid argument."""
    headers = with_tenant(with_trace(headers), tenant)

    # The digest covers these columns in this order.
    row: dict[str, Any] = {
        "name": to_json(validate_name(name), "name"),
        "msg_key": _encode_key(key),
        "headers": encode_json(headers, "headers") if headers else None,
        **_encode_payload(payload, content_type),
    }
    if integrity:
        row["digest"] = hashlib.sha256(b"\n".join(map(to_bytes, row.values()))).hexdigest()

    if not_before is not None:
        row["not_before"] = (validate_not_before(not_before) - EPOCH) // timedelta(milliseconds=1)
    row["event_id"] = encode_id(uuid7() if event_id is None else event_id)
    return row


def encode_id(event_id: object) -> str:
    return _identifier(event_id, "An event id")


def _encode_key(key: object) -> str | None:
    if key is None:
        return None
    return _identifier(str(key) if type(key) is int else key, "A non-integer key")


def _identifier(value: object, subject: str) -> str:
    text = str(value) if isinstance(value, UUID) else value
    if isinstance(text, str) and is_storable(text) and 1 <= len(text.encode()) <= _MAX_IDENTIFIER_BYTES:
        return str.__str__(text)  # drivers format a subclass, such as an enum, in their own ways

    rule = f"a UUID or a string of 1 to {_MAX_IDENTIFIER_BYTES} bytes without NUL or surrogates"
    raise ValueError(f"{subject} must be {rule}, but is {describe(value)}.")


def _encode_payload(payload: object, content_type: str | None) -> dict[str, Any]:
    if content_type is not None:
        return {"content_type": content_type, "payload_bytes": validate_binary(payload, content_type)}

    reject_bytes(payload)
    return {"payload": encode_json(payload, "payload")}
