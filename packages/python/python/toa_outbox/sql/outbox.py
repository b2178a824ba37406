"""Writes events to an outbox table, which `toa-outbox init` creates."""

from __future__ import annotations

import hashlib
import inspect
import json
import math
from datetime import datetime, timedelta, timezone
from typing import Any
from uuid import UUID

from ..arguments import (
    Document,
    describe,
    id_taken,
    invalid_argument,
    needs_migration,
    reject_bytes,
    validate_binary,
    validate_name,
    validate_not_before,
    with_trace,
)
from ..cancellation import Cancellation
from ..ids import uuid7
from .database import Table, is_missing_column, is_storable

_MAX_BYTES = 16 << 20
_MAX_DEPTH = 100
_MAX_IDENTIFIER_BYTES = 255
_EPOCH = datetime.fromtimestamp(0, timezone.utc)

# The `payload` of a binary row. Relays of format version 1 cannot parse it, and leave the row for a newer one.
_BINARY_MARKERS = {
    "postgres": '{"payload_bytes":1e999}',
    **dict.fromkeys(["mysql", "sqlite"], r'{"\u0000":"payload_bytes"}'),
}

# Reads a column as UTF-8 bytes if the connection has a character set, which could alter text.
_SELECT_TEXT = {
    "postgres": "convert_to(CAST({} AS text), 'UTF8')",
    "mysql": "CAST({} AS binary)",
    "sqlite": "{}",
}


def emit(
    connection: Any,
    name: str,
    payload: Any = None,
    *,
    content_type: str | None = None,
    key: str | int | UUID | None = None,
    headers: Document | None = None,
    id: str | UUID | None = None,
    not_before: datetime | None = None,
    integrity: bool = False,
    table: str = "outbox",
) -> str:
    """Writes an event in the connection's transaction. It is delivered only if that commits.

    Args:
        connection: See `toa_outbox.sql`.
        name: 1 to 128 characters, without whitespace, `*` or `/`.
        payload: A JSON value, nested at most 100 levels deep. With `content_type`, `bytes`, a
            `bytearray` or a `memoryview`. Together with the headers, at most 16 MiB.
        content_type: The media type of a binary payload, such as "application/x-protobuf".
        key: The id of the entity, and the ordering key if the table is ordered. Stored as a string.
        headers: Attached to every message, along with the current OpenTelemetry trace context.
        id: Makes the call idempotent: while the outbox retains a row with this id and the same
            name, key, payload and content type, nothing is written. Defaults to a new UUIDv7.
        not_before: The earliest time of delivery, as an aware datetime. Makes the event unordered.
        integrity: Stores a digest, so that the relay rejects the row if it is modified.
        table: The outbox table, as `[schema.]table`.

    Returns:
        The event id, which consumers receive as `message_id`.

    Raises:
        IdTaken: A different event has this `id`. The transaction can continue.
        RuntimeError: The connection is not in a transaction, or the payload is binary and the table
            has not been migrated for that.
        TypeError: `connection` is not supported, or an `await` is missing.
        ValueError: An argument is invalid. No statement was run.
    """
    event_id = _identifier(uuid7() if id is None else id, "An event id")
    headers = with_trace(headers)
    _require_json(validate_name(name), "name")
    # The digest covers these columns in this order.
    row: dict[str, Any] = {
        "name": name,
        "msg_key": None if key is None else _identifier(str(key) if type(key) is int else key, "A non-integer key"),
        "headers": _encode(headers, "headers") if headers else None,
        **_encode_payload(payload, content_type),
    }
    if integrity:
        row["digest"] = hashlib.sha256(b"\n".join(map(_to_bytes, row.values()))).hexdigest()
    if not_before is not None:
        row["not_before"] = (validate_not_before(not_before) - _EPOCH) // timedelta(milliseconds=1)
    row["event_id"] = event_id

    outbox = Table(connection, table)
    if content_type is not None:
        row["payload"] = _BINARY_MARKERS[outbox.dialect]
    if sum(len(_to_bytes(row.get(column))) for column in ("headers", "payload", "payload_bytes")) > _MAX_BYTES:
        raise invalid_argument("payload and headers are larger than 16 MiB. Store the data elsewhere, and emit its id.")
    outbox.require_transaction()
    try:
        is_stored = _write_event(outbox, row, has_own_id=id is not None)
    except Exception as error:
        if content_type is not None and is_missing_column(error):
            raise needs_migration(table) from error
        raise
    if not is_stored:
        raise id_taken(event_id, table)
    return event_id


def cancel(connection: Any, id: str | UUID, *, table: str = "outbox") -> Cancellation:
    """Deletes a scheduled event that is not yet due, in the connection's transaction.

    If the event becomes due before the transaction ends, the relay waits for the outcome.

    Returns:
        `CANCELLED` if the event was deleted, so that its id can be emitted again.
        `MAY_BE_DELIVERED` if it is due, not scheduled or unknown.

    Raises:
        RuntimeError: The connection is not in a transaction.
        ValueError: An argument is invalid.
    """
    event_id, outbox = _identifier(id, "An event id"), Table(connection, table)
    outbox.require_transaction()
    is_early = f"state + 0 = 0 AND not_before > {outbox.now}"  # `+ 0` rules out the indexes on state
    column = "event_id"
    value: str | int | None = event_id
    if outbox.dialect == "mysql":
        # Deleting a missing row would lock the gap, and block other inserts.
        column, value = "id", outbox.find_event(event_id, is_early)
        if value is None:
            return Cancellation.MAY_BE_DELIVERED
    deleted = outbox.delete(f"{column} = ? AND {is_early}", value)
    return Cancellation.CANCELLED if deleted else Cancellation.MAY_BE_DELIVERED


def _write_event(outbox: Table, row: dict[str, Any], *, has_own_id: bool) -> bool:
    """Inserts the row unless its id is stored. Returns False if a different event has that id."""
    # A JSON event does not name the binary columns, which a table of format version 1 lacks.
    columns = ["name", "msg_key", *(["content_type", "payload_bytes"] if "payload_bytes" in row else ["payload"])]
    # On MySQL, a failed insert keeps locks that block other inserts, so look first.
    found = outbox.find_event(row["event_id"]) if has_own_id and outbox.dialect == "mysql" else None
    # Read by primary key, because MariaDB also locks the gap before a match in another index.
    stored = None if found is None else _read_event(outbox, columns, "id", found)
    # Try twice, because retention can delete the conflicting row before it is read.
    for _ in range(2):
        if stored:
            break
        if outbox.insert(row, unique="event_id" if has_own_id else None):
            return True
        stored = _read_event(outbox, columns, "event_id", row["event_id"], is_latest=True)
    return stored == [_canonical(column, row[column]) for column in columns]


def _read_event(
    outbox: Table, columns: list[str], key: str, value: str | int, *, is_latest: bool = False
) -> list[bytes | None] | None:
    # Without aliases, PostgreSQL gives these columns one name, and a dict row keeps only one.
    as_text = _SELECT_TEXT[outbox.dialect].format
    selected = (column if column == "payload_bytes" else f"{as_text(column)} AS {column}" for column in columns)
    # On MySQL, only a locking read sees a row that committed after the transaction's snapshot.
    lock = " LOCK IN SHARE MODE" if is_latest and outbox.dialect == "mysql" else ""
    select = f"SELECT {', '.join(selected)}, not_before FROM {outbox.quoted} WHERE {key} = ?"
    rows = outbox.query(select + lock, value)
    if rows and rows[0][-1] is not None and not is_latest:
        # The event may have been cancelled since the snapshot.
        return _read_event(outbox, columns, key, value, is_latest=True)
    return list(map(_canonical, columns, rows[0])) if rows else None


def _canonical(column: str, value: Any) -> bytes | None:
    """Ignores the field order and whitespace of JSON. Unlike `==`, it distinguishes `true` from `1`."""
    if column == "payload":
        return json.dumps(json.loads(_to_bytes(value)), sort_keys=True).encode()
    return None if value is None else _to_bytes(value)


def _to_bytes(value: Any) -> bytes:
    return value.encode() if isinstance(value, str) else bytes(value or b"")


def _identifier(value: object, subject: str) -> str:
    text = str(value) if isinstance(value, UUID) else value
    if isinstance(text, str) and is_storable(text) and 1 <= len(text.encode()) <= _MAX_IDENTIFIER_BYTES:
        return text
    rule = f"a UUID or a string of 1 to {_MAX_IDENTIFIER_BYTES} bytes without NUL or surrogates"
    raise ValueError(f"{subject} must be {rule}, but is {describe(value)}.")


def _encode_payload(payload: object, content_type: str | None) -> dict[str, Any]:
    if content_type is not None:
        return {"content_type": content_type, "payload_bytes": validate_binary(payload, content_type)}
    reject_bytes(payload)
    return {"payload": _encode(payload, "payload")}


def _encode(value: object, field: str) -> str:
    _require_json(value, field)
    return json.dumps(value, ensure_ascii=False, separators=(",", ":"))


def _require_json(value: object, field: str, depth: int = 0) -> None:
    if isinstance(value, (dict, list, tuple)):
        if depth == _MAX_DEPTH:
            raise invalid_argument(f"{field} is circular or nested more than {_MAX_DEPTH} levels deep.")
        if isinstance(value, dict) and not all(isinstance(name, str) for name in value):
            raise invalid_argument(f"{field} contains a dict key that is not a string.")
        for child in [*value, *value.values()] if isinstance(value, dict) else value:
            _require_json(child, field, depth + 1)
    elif isinstance(value, str) and not is_storable(value):
        raise invalid_argument(f"{field} contains NUL or a lone surrogate.")
    elif isinstance(value, float) and not math.isfinite(value):
        raise invalid_argument(f"{field} contains {value}, which JSON cannot represent.")
    elif inspect.isawaitable(value):
        raise TypeError(f"Cannot emit event: {field} contains a value {describe(value)}. Await it and pass the result.")
    elif not isinstance(value, (str, int, float, type(None))):
        raise invalid_argument(f"{field} contains a value {describe(value)}. Convert it to a JSON type.")
