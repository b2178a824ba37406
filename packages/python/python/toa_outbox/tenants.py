"""The tenant of an event or an endpoint."""

from __future__ import annotations

import re
import sys
from collections.abc import Mapping
from typing import Any
from uuid import UUID

from .arguments import Document, invalid_argument

TENANT_RULE = "a string of 1 to 63 bytes without surrounding whitespace, control characters or any of / * , \" '"

_HEADER = "toa-tenant"
_MAX_TENANT_BYTES = 63


def parse_tenant(value: object) -> str | None:
    """Returns the string form of a tenant, or None if it is invalid."""
    text = as_text(value)
    if is_short_text(text, _MAX_TENANT_BYTES) and text == text.strip() and not re.search("[/*,\"']", text):
        return text
    return None


def with_tenant(headers: Document, tenant: object) -> Document:
    """Returns `headers` with the header for `tenant` added, if there is one."""
    if tenant is None:
        return headers

    text = parse_tenant(tenant)
    if text is None:
        raise invalid_argument(f"tenant must be {TENANT_RULE}.")

    others = {}
    for name, value in headers.items():
        if str(name).lower() != _HEADER:
            others[name] = value
        elif as_text(value) != text:
            raise invalid_argument(f"tenant differs from the header {_HEADER}. Remove the header.")
    return {**others, _HEADER: text}


def tenant_of(headers: object) -> object:
    """Returns the value of the tenant's header in stored headers, or None if there is none."""
    return headers.get(_HEADER) if isinstance(headers, Mapping) else None


def split_tenant(headers: Document | None) -> dict[str, Any]:
    """Converts stored headers back to the arguments `headers` and `tenant` of `emit`."""
    if not isinstance(headers, Mapping) or _HEADER not in headers:
        return {} if headers is None else {"headers": headers}

    others = dict(headers)
    arguments = {"tenant": others.pop(_HEADER)}
    if others:
        arguments["headers"] = others
    return arguments


def as_text(value: object) -> str:
    """Returns the string form that a key would have, or "" for a value of another type."""
    if isinstance(value, str):
        return str.__str__(value)  # drivers format a subclass, such as an enum, in their own ways
    if isinstance(value, int) and not isinstance(value, bool):
        return str(int(value))
    if isinstance(value, UUID):
        return str(value)

    # bson may not be installed.
    bson = sys.modules.get("bson")
    if bson and isinstance(value, bson.ObjectId):
        return str(value)
    if bson and isinstance(value, bson.Binary) and value.subtype == bson.binary.UUID_SUBTYPE:
        return str(value.as_uuid())
    return ""


def is_short_text(text: str, max_bytes: int) -> bool:
    """Returns True for 1 to `max_bytes` bytes of UTF-8 without control characters."""
    return not re.search(r"[\0-\x1f\x7f-\x9f\ud800-\udfff]", text) and 1 <= len(text.encode()) <= max_bytes
