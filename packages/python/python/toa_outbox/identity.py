"""Derives the inbox key from a received message."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any
from urllib.parse import unquote
from uuid import UUID

from .webhooks import lowercase_keys

# The field names of the row id, label and component in each message format.
_IDENTITY_FIELDS = (
    ("toa-row", "toa-label", "toa-component"),  # webhook request headers
    ("toarow", "toalabel", "source"),  # CloudEvent; first, as it may also have `row` or `type`
    ("ce-toarow", "ce-toalabel", "ce-source"),  # RabbitMQ headers of a CloudEvent
    ("row", "label", "component"),  # webhook body element
    ("message_id", "type", "app_id"),  # RabbitMQ
)


class MissingId(ValueError):
    """The message has no id or label, so toa-outbox did not send it. Reject it without requeueing."""


def record_id(consumer: str, message: Any) -> str:
    """Returns the deduplication key. It is per consumer and independent of the message format."""
    if not _is_id_segment(consumer):
        raise ValueError('The consumer name must be a non-empty string without "/", such as "billing".')
    row, label, component = _identity(message)
    if not row or not isinstance(row, str):
        raise _missing_id(consumer, "id", "message_id in RabbitMQ, row in a webhook")
    if not _is_id_segment(label):
        raise _missing_id(consumer, "label", "type in RabbitMQ, label in a webhook")
    return f"{consumer}/{component or ''}/{label}/{row}"


def _identity(message: Any) -> tuple[Any, Any, Any]:
    """Returns the message's row id, label and optional component."""
    fields = _fields(message)
    names = next((names for names in _IDENTITY_FIELDS if fields.get(names[0]) is not None), _IDENTITY_FIELDS[-1])
    row, label, component = (fields.get(name) for name in names)
    if names[0] == "toa-row":  # webhook headers are percent-encoded
        return unquote(str(row)), unquote(label or ""), unquote(component or "")
    if names[0] in ("toarow", "ce-toarow"):  # the CloudEvent `source` is percent-encoded
        component = unquote(component or "")
    if isinstance(row, UUID) or type(row).__name__ == "ObjectId":  # bson may not be installed
        row = str(row)
    return row, label, component


def _fields(message: Any) -> Mapping[str, Any]:
    """Returns the attributes, headers or properties of a message, without importing its library."""
    if hasattr(message, "get_attributes"):  # the CloudEvents SDK
        return lowercase_keys(message.get_attributes())
    if hasattr(message, "Extensions"):  # the SDK's older `sdk.event` classes
        return {**message.Extensions(), "source": message.Source()}
    if hasattr(message, "items"):
        return lowercase_keys(message)
    if not hasattr(message, "message_id"):
        message = getattr(message, "header", message)  # aiormq
        message = getattr(message, "properties", message)  # aiormq and kombu
    if isinstance(message, Mapping):
        return message
    fields = {name: getattr(message, name, None) for name in _IDENTITY_FIELDS[-1]}
    return {**fields, "type": getattr(message, "message_type", fields["type"])}  # pamqp renames it


def _is_id_segment(value: object) -> bool:
    """Slashes separate a record id's segments, so only the last one, the row id, may have any."""
    return isinstance(value, str) and value != "" and "/" not in value


def _missing_id(consumer: str, field: str, location: str) -> MissingId:
    return MissingId(
        f"Consumer {consumer} cannot deduplicate a message with no {field} ({location}). "
        "Pass the message exactly as received, and check that toa-outbox sent it."
    )
