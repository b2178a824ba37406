"""Reads the `toa-meta` attribute of Amazon SQS and SNS messages, without importing an AWS library."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

_META_ATTRIBUTE = "toa-meta"

# Any of these keys marks an AWS message. The last two mark a batch, which has no identity.
_MARKER_KEYS = ("Body", "MessageAttributes", "messageAttributes", "Sns", "Records", "Messages")


def is_aws_message(message: Any) -> bool:
    """Returns True for an SQS message, an SNS notification, a Lambda record or a batch of them."""
    if isinstance(message, Mapping):
        return any(key in message for key in _MARKER_KEYS) or _is_notification(message)
    return hasattr(message, "message_attributes")


def aws_identity(message: Any) -> tuple[Any, Any, Any]:
    """Returns the row id, label and component, or Nones if `toa-meta` is missing or malformed."""
    meta = _parse_json(_meta_text(message))
    if not isinstance(meta, dict) or not isinstance(meta.get("component", ""), str):
        return None, None, None

    return meta.get("row"), meta.get("label"), meta.get("component")


def _meta_text(message: Any) -> Any:
    if not isinstance(message, Mapping):  # boto3's `sqs.Message`
        message = {"Body": message.body, "MessageAttributes": message.message_attributes}

    # The message's own attribute comes first, because the payload may be a forwarded notification.
    own_text = _attribute_text(message)
    if own_text is not None:
        return own_text

    # Without raw message delivery, SNS puts the attributes in a notification in the SQS body.
    notification = message.get("Sns") or _parse_json(message.get("Body") or message.get("body"))
    return _attribute_text(notification) if _is_notification(notification) else None


def _attribute_text(message: Any) -> Any:
    """Returns the value of `toa-meta`, in the spelling of the SQS API, Lambda or SNS."""
    attributes = message.get("MessageAttributes") or message.get("messageAttributes")
    attribute = _get(attributes, _META_ATTRIBUTE)
    return _get(attribute, "StringValue") or _get(attribute, "stringValue") or _get(attribute, "Value")


def _is_notification(value: Any) -> bool:
    return bool(_get(value, "Type") == "Notification")


def _get(value: Any, key: str) -> Any:
    return value.get(key) if isinstance(value, Mapping) else None


def _parse_json(text: Any) -> Any:
    try:
        return json.loads(text)
    except (TypeError, ValueError, RecursionError):
        return None
