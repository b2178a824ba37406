"""A webhook that a customer has registered, and the checks that do not depend on the database."""

from __future__ import annotations

import base64
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from secrets import token_bytes
from typing import Any
from urllib.parse import urlsplit
from uuid import uuid4

from .arguments import IdTaken
from .tenants import TENANT_RULE, as_text, is_short_text, parse_tenant
from .webhooks import SECRET_PREFIX

DEFAULT_NAME = "webhook_endpoints"

_MAX_ID_BYTES = 255
_MAX_URL_BYTES = 2048
_MAX_SECRETS = 5
_MAX_PATTERNS = 100
_MAX_PATTERN_BYTES = 255
_SECRET_BYTES = 32


@dataclass(frozen=True)
class Endpoint:
    """A webhook that gets the events of one tenant. Change it with `dataclasses.replace`.

    Its repr omits the secrets, and the URL, which may contain a token.
    """

    id: str
    """1 to 255 bytes without control characters, unique among all tenants."""
    tenant: str
    """The `tenant` of the events that it gets."""
    url: str = field(repr=False)
    """An http:// or https:// URL of up to 2,048 bytes, without credentials."""
    secrets: Sequence[str] = field(repr=False)
    """1 to 5 results of `new_secret`. A request has one signature for each."""
    events: Sequence[str] = ("*",)
    """1 to 100 patterns of full event names, such as `shop.orders.*` or `*.placed`."""
    enabled: bool = True


def new_secret() -> str:
    """Returns a random signing secret: `whsec_` followed by 32 bytes in base64."""
    return SECRET_PREFIX + base64.b64encode(token_bytes(_SECRET_BYTES)).decode()


def build_record(endpoint: Endpoint) -> dict[str, Any]:
    """Returns the fields to store, with a new revision. Errors quote no value, which may be secret."""
    if not isinstance(endpoint, Endpoint):
        raise TypeError(f"save expects an Endpoint, got {type(endpoint).__name__}.")

    url = as_text(endpoint.url).strip()
    if not _is_url(url):
        raise _invalid("url", f"an http:// or https:// URL of up to {_MAX_URL_BYTES} bytes, without credentials")

    secrets = _as_list(endpoint.secrets, _MAX_SECRETS, _is_secret)
    if not secrets:
        raise _invalid("secrets", f"1 to {_MAX_SECRETS} strings, each whsec_ followed by padded base64")

    events = _as_list(endpoint.events, _MAX_PATTERNS, _is_pattern)
    if not events:
        raise _invalid("events", f'1 to {_MAX_PATTERNS} patterns of full names, such as "shop.orders.*" or "*.placed"')

    if not isinstance(endpoint.enabled, bool):
        raise _invalid("enabled", "True or False")

    return {
        "id": validate_id(endpoint.id),
        "tenant": validate_tenant(endpoint.tenant),
        "url": url,
        "secrets": secrets,
        "events": events,
        "enabled": endpoint.enabled,
        "revision": str(uuid4()),
    }


def validate_id(value: object) -> str:
    text = as_text(value)
    if not is_short_text(text, _MAX_ID_BYTES):
        raise _invalid("id", f"a string of 1 to {_MAX_ID_BYTES} bytes without control characters")
    return text


def validate_tenant(value: object) -> str:
    tenant = parse_tenant(value)
    if tenant is None:
        raise _invalid("tenant", TENANT_RULE)
    return tenant


def id_taken() -> IdTaken:
    return IdTaken("Cannot save endpoint: another tenant has an endpoint with this id. Use another id.")


def _as_list(value: object, max_items: int, is_valid: Callable[[str], bool]) -> list[str]:
    """Returns an empty list if the value is invalid. A string counts as one item."""
    items = [as_text(item) for item in (value if isinstance(value, (list, tuple)) else [value])]
    return items if len(items) <= max_items and all(map(is_valid, items)) else []


def _is_url(url: str) -> bool:
    if not is_short_text(url, _MAX_URL_BYTES) or re.search(r"\s", url):
        return False

    try:
        parts = urlsplit(url)
        _ = parts.port  # raises if it is invalid
    except ValueError:
        return False
    return parts.scheme in ("http", "https") and bool(parts.hostname) and "@" not in parts.netloc


def _is_secret(secret: str) -> bool:
    try:
        key = base64.b64decode(secret.removeprefix(SECRET_PREFIX))
    except ValueError:
        return False

    # The relay accepts only the canonical encoding.
    return bool(key) and secret == SECRET_PREFIX + base64.b64encode(key).decode()


def _is_pattern(pattern: str) -> bool:
    if not is_short_text(pattern, _MAX_PATTERN_BYTES) or re.search(r"[\s,]", pattern):
        return False

    # A wildcard can stand for all three parts of `<namespace>.<name>.<event>`.
    example = pattern.replace("*", "x.x.x")
    return re.fullmatch(r"[^.]+\.[^.]+\.[^/]+", example) is not None


def _invalid(name: str, rule: str) -> ValueError:
    return ValueError(f"Invalid endpoint: {name} must be {rule}.")
