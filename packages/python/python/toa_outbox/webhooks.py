"""Webhook signature verification."""

from __future__ import annotations

import base64
import binascii
import hmac
import time
from collections.abc import Mapping
from typing import Any

SECRET_PREFIX = "whsec_"
_TOLERANCE_SECONDS = 5 * 60

# The signature does not cover these headers, but it covers `webhook-id`, which joins them.
_ID_HEADERS = ("toa-component", "toa-label", "toa-row")


class InvalidSignature(Exception):
    """The signature is missing, wrong or expired. Respond with 401; toa-outbox retries later."""


def verify(headers: Any, body: bytes | bytearray | str, secret: str) -> None:
    """Verifies a webhook request's signature, and that its timestamp is within five minutes of now.

    This covers the body, `webhook-id`, and the headers `toa-component`, `toa-label`, `toa-row` and `toa-tenant`.

    Args:
        headers: The request headers, as provided by your web framework.
        body: The raw, unparsed request body.
        secret: The sink's secret: `whsec_` followed by base64.

    Raises:
        InvalidSignature: Verification failed.
        TypeError: The body is already parsed.
        ValueError: The secret is empty or malformed.
    """
    if not isinstance(body, (bytes, bytearray, str)):
        raise TypeError("verify expects the raw request body as str or bytes. With Flask, use request.get_data().")

    fields = lowercase_keys(headers)
    webhook_id = _require_header(fields, "webhook-id")
    timestamp = _require_header(fields, "webhook-timestamp")
    signatures = _require_header(fields, "webhook-signature")

    if not _is_recent(timestamp):
        raise InvalidSignature(
            "The webhook timestamp is not within five minutes of the current time. Check for clock skew."
        )

    signed = _to_bytes(f"{webhook_id}.{timestamp}.") + _to_bytes(body)
    expected = b"v1," + base64.b64encode(hmac.digest(_decode_secret(secret), signed, "sha256"))
    if not any(hmac.compare_digest(_to_bytes(signature), expected) for signature in signatures.split()):
        raise InvalidSignature("The signature does not match: the secret is wrong or the body was modified.")

    if signed_id(fields) is None:
        raise InvalidSignature("The headers toa-component, toa-label and toa-row do not match the signed webhook-id.")

    # The id of a tenant's event starts with the tenant.
    if "toa-tenant" in fields and webhook_id.split("/", 3)[2:-1] != [fields["toa-tenant"]]:
        raise InvalidSignature("The header toa-tenant does not match the signed webhook-id.")


def signed_id(fields: Mapping[str, Any]) -> dict[str, str] | None:
    """Returns the headers that `webhook-id` stands for, or None if the request has different ones."""
    signed = dict(zip(_ID_HEADERS, str(fields.get("webhook-id")).split("/", 2)))
    received = {name: fields[name] for name in _ID_HEADERS if name in fields}
    return signed if received in (signed, {}) else None


def lowercase_keys(headers: Any) -> dict[str, Any]:
    """Copies any mapping-like object into a dict with lowercase keys."""
    return {str(name).lower(): value for name, value in headers.items()}


def _require_header(fields: dict[str, Any], name: str) -> str:
    if not fields.get(name):
        raise InvalidSignature(f"The request is not signed: missing {name} header. Configure a secret for the sink.")
    return str(fields[name])


def _is_recent(timestamp: str) -> bool:
    try:
        return abs(int(time.time()) - int(timestamp)) <= _TOLERANCE_SECONDS
    except ValueError:
        return False


def _decode_secret(secret: str) -> bytes:
    # An unset environment variable yields None, and a file ends with a newline.
    secret = (secret or "").strip()
    malformed = ValueError("Invalid webhook secret: expected whsec_ followed by base64.")
    if secret and not secret.startswith(SECRET_PREFIX):
        raise malformed

    try:
        key = base64.b64decode(secret[len(SECRET_PREFIX) :], validate=True)
    except binascii.Error:
        raise malformed from None

    if not key:
        raise ValueError("The webhook secret is empty.")
    return key


def _to_bytes(text: bytes | bytearray | str) -> bytes | bytearray:
    # Some frameworks decode invalid header bytes as surrogates.
    return text if isinstance(text, (bytes, bytearray)) else text.encode(errors="surrogatepass")
