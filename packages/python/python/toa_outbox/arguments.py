"""The argument checks and errors of `emit` that do not depend on the database."""

from __future__ import annotations

import re
from collections.abc import Mapping
from datetime import datetime
from typing import Any

try:
    from opentelemetry import propagate
except ImportError:
    propagate = None  # type: ignore[assignment]

Document = Mapping[str, Any]

BYTES = (bytes, bytearray, memoryview)

# Sentinel for an omitted argument, because `before=None` means an insert.
MISSING: Any = type("Missing", (), {"__repr__": lambda self: "missing"})()


class IdTaken(ValueError):
    """A different event, or another tenant's endpoint, already has this id.

    Nothing was written, so the transaction can continue.
    """


def id_taken(row_id: object, outbox: str) -> IdTaken:
    return IdTaken(
        f"Cannot emit event: a different event in {outbox} already has the id {row_id!r}. "
        "Use another id. If that event is scheduled, you can also cancel it first."
    )


def validate_not_before(not_before: object) -> datetime:
    if not isinstance(not_before, datetime):
        raise invalid_argument(f"not_before must be a datetime, but is {describe(not_before)}.")
    if not_before.utcoffset() is None:
        raise invalid_argument(
            "not_before has no time zone. Use an aware datetime, such as datetime.now(timezone.utc) + delay. "
            "To read aware datetimes from MongoDB, create the client with tz_aware=True."
        )

    return not_before


def validate_name(name: str | None) -> str:
    if isinstance(name, str) and re.fullmatch(r"[^\s*/]{1,128}", name):
        return name

    rule = '1 to 128 characters without whitespace, "*" or "/", such as "order.placed"'
    raise invalid_argument(f"name must be {rule}, but is {'missing' if name is None else describe(name)}.")


def reject_bytes(payload: object) -> None:
    """Raises for bytes without a content type, which would arrive as base64. A UUID is not bytes."""
    if isinstance(payload, BYTES) and getattr(payload, "subtype", 0) == 0:
        raise invalid_argument('a payload of bytes needs a content_type, such as "application/x-protobuf".')


def validate_binary(payload: object, content_type: object) -> bytes:
    """Returns the bytes of a binary payload."""
    if not isinstance(content_type, str) or not re.fullmatch(r"(?=.*/)[ -~]{1,255}", content_type):
        rule = '1 to 255 printable ASCII characters with a "/", such as "application/x-protobuf"'
        raise invalid_argument(f"content_type must be {rule}, but is {describe(content_type)}.")
    if not isinstance(payload, BYTES):
        raise invalid_argument(
            f"with a content_type, payload must be bytes, but is of type {type(payload).__name__}. "
            "Serialize it, or omit content_type."
        )

    return bytes(payload)


def with_trace(headers: Document | None) -> Document:
    """Returns `headers` with the current trace context added."""
    headers = {} if headers is None else headers
    if not isinstance(headers, Mapping):
        raise invalid_argument(f'headers must be a document such as {{"region": "eu"}}, but is {describe(headers)}.')

    trace: dict[str, Any] = {}
    if propagate:
        propagate.inject(trace)
    if "traceparent" in headers:
        # The current tracestate does not apply to a traceparent that the caller supplied.
        trace.pop("tracestate", None)

    return {**trace, **headers}


def describe(value: object) -> str:
    """Describes a value for an error message without including a whole document."""
    if value is None or value is MISSING or isinstance(value, str):
        return repr(value)
    return f"of type {type(value).__name__}"


def describe_size(value: object) -> str:
    return f"a string of {len(value.encode())} bytes" if type(value) is str else describe(value)


def invalid_argument(reason: str) -> ValueError:
    return ValueError(f"Cannot emit event: {reason}")
