"""Derives the inbox key from a received message."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from typing import Any
from urllib.parse import unquote
from uuid import UUID

from .aws import aws_identity, is_aws_message
from .webhooks import lowercase_keys, signed_id

# The percent-encoded headers of webhook requests, Kafka records and NATS messages.
_TOA_HEADERS = ("toa-row", "toa-label", "toa-component")
_AMQP_PROPERTIES = ("message_id", "type", "app_id")

# The field names of the row id, label and component in each message format.
_IDENTITY_FIELDS = (
    _TOA_HEADERS,
    ("toarow", "toalabel", "source"),  # CloudEvent; first, as it may also have `row` or `type`
    ("ce-toarow", "ce-toalabel", "ce-source"),  # RabbitMQ headers of a CloudEvent
    ("row", "label", "component"),  # webhook body element
    _AMQP_PROPERTIES,
)

# Marks a RabbitMQ message whose body is the envelope of the Toa framework: `{id, payload}`.
_TOA_ENVELOPE_HEADER = "toa.io/amqp"
_TOA_ID = re.compile("[0-9a-f]{32}")


class MissingId(ValueError):
    """The message has no id or label, so toa-outbox did not send it. Retrying cannot help."""


def record_id(consumer: str, message: Any) -> str:
    """Returns the deduplication key. It is per consumer and independent of the message format."""
    if not _is_id_segment(consumer):
        raise ValueError('The consumer name must be a non-empty string without "/", such as "billing".')

    row, label, component = _identity(message)
    has_row = isinstance(row, str) and row != ""
    has_label = _is_id_segment(label)

    if not (has_row and has_label) and is_aws_message(message):
        raise _missing_meta(consumer)
    if not has_row:
        location = (
            "message_id in RabbitMQ, toa-row in Kafka and NATS, a matching webhook-id or row in a webhook, "
            "id in the body of a Toa message"
        )
        raise _missing_id(consumer, "id", location)
    if not has_label:
        raise _missing_id(consumer, "label", "type in RabbitMQ, toa-label in Kafka and NATS, label in a webhook")

    return f"{consumer}/{component or ''}/{label}/{row}"


def _identity(message: Any) -> tuple[Any, Any, Any]:
    """Returns the message's row id, label and optional component."""
    fields = _fields(message)

    # Anyone who has captured a request can add or replace the headers that are not signed.
    if "webhook-signature" in fields:
        fields = signed_id(fields) or {}
    elif toa_id := _toa_id(message):
        return toa_id, "toa", None  # the id covers the component and the event
    elif _field_names(fields) == _AMQP_PROPERTIES and is_aws_message(message):
        # An event header may have the name of an AWS field, so the other formats come first. The
        # exception is RabbitMQ, because boto3's `sqs.Message` has a `message_id` too.
        return aws_identity(message)

    names = _field_names(fields)
    row, label, component = (fields.get(name) for name in names)

    if names == _TOA_HEADERS:
        try:
            return _decode(row), _decode(label), _decode(component)
        except UnicodeDecodeError:
            return None, None, None

    if names[0] in ("toarow", "ce-toarow"):  # the CloudEvent `source` is percent-encoded
        component = unquote(component or "")
    if isinstance(row, UUID) or type(row).__name__ == "ObjectId":  # bson may not be installed
        row = str(row)

    return row, label, component


def _field_names(fields: Mapping[str, Any]) -> tuple[str, str, str]:
    """Returns the names of the first format whose row id is present, or else those of RabbitMQ."""
    for names in _IDENTITY_FIELDS:
        if fields.get(names[0]) is not None:
            return names
    return _AMQP_PROPERTIES


def _toa_id(message: Any) -> str | None:
    """Returns the id in Toa's envelope, given that envelope or a RabbitMQ message that has one."""
    properties = getattr(getattr(message, "header", None), "properties", message)  # aiormq
    headers = getattr(properties, "headers", None)

    body = message
    if isinstance(headers, Mapping) and _TOA_ENVELOPE_HEADER in headers:
        try:
            body = json.loads(getattr(message, "body", ""))
        except (TypeError, ValueError):
            return None

    if not isinstance(body, Mapping) or "payload" not in body or "row" in body:
        return None

    toa_id = body.get("id")
    return toa_id if isinstance(toa_id, str) and _TOA_ID.fullmatch(toa_id) else None


def _fields(message: Any) -> Mapping[str, Any]:
    """Returns the attributes, headers or properties of a message, without importing its library."""
    if hasattr(message, "get_attributes"):  # the CloudEvents SDK
        return lowercase_keys(message.get_attributes())
    if hasattr(message, "Extensions"):  # the SDK's older `sdk.event` classes
        return {**message.Extensions(), "source": message.Source()}
    if hasattr(message, "items"):
        return lowercase_keys(message)
    if isinstance(message, (list, tuple)) and not hasattr(message, "headers"):  # a Kafka header list
        return _toa_headers(message)

    # The properties come first, because an event may carry the headers of the message that caused it.
    properties = _amqp_properties(message)
    if properties.get("message_id") is not None:
        return properties

    headers = getattr(message, "headers", None)
    return _toa_headers(headers() if callable(headers) else headers)  # a method in confluent-kafka


def _amqp_properties(message: Any) -> Mapping[str, Any]:
    if not hasattr(message, "message_id"):
        message = getattr(getattr(message, "header", message), "properties", None)  # aiormq and kombu
    if isinstance(message, Mapping):
        return message

    fields = {name: getattr(message, name, None) for name in _AMQP_PROPERTIES}
    return {**fields, "type": getattr(message, "message_type", fields["type"])}  # pamqp renames it


def _toa_headers(headers: Any) -> Mapping[str, Any]:
    """Returns our headers from a mapping or a list of pairs. The last of a repeated header wins."""
    pairs = headers.items() if isinstance(headers, Mapping) else headers or ()
    values = dict(pair for pair in pairs if isinstance(pair, tuple) and len(pair) == 2)
    return {name: values.get(name) for name in _TOA_HEADERS}


def _decode(value: Any) -> str:
    text = value.decode() if isinstance(value, (bytes, bytearray)) else str(value or "")
    return unquote(text, errors="strict")


def _is_id_segment(value: object) -> bool:
    """Slashes separate a record id's segments, so only the last one, the row id, may have any."""
    return isinstance(value, str) and value != "" and "/" not in value


def _missing_id(consumer: str, field: str, location: str) -> MissingId:
    return MissingId(
        f"Consumer {consumer} cannot deduplicate a message with no {field} ({location}). "
        "Pass the message exactly as received, and check that toa-outbox sent it."
    )


def _missing_meta(consumer: str) -> MissingId:
    return MissingId(
        f"Consumer {consumer} cannot deduplicate an SQS or SNS message with no valid toa-meta attribute. "
        'Receive it with MessageAttributeNames=["All"], pass each record or message rather than the whole '
        "Lambda event or response, and check that toa-outbox sent it."
    )
