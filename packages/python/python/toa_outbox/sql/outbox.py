"""Writes events to an outbox table, which `toa-outbox init` creates."""

from __future__ import annotations

import json
from collections.abc import Coroutine
from datetime import datetime
from typing import Any
from uuid import UUID

from ..arguments import Document, id_taken, invalid_argument
from ..cancellation import Cancellation
from ..tenants import tenant_of
from .adapters.base import Adapter, Operation
from .calls import call, call_async
from .database import Table, to_bytes
from .rows import build_row, encode_id

_MAX_BYTES = 16 << 20


def emit(
    connection: Any,
    name: str,
    payload: Any = None,
    *,
    content_type: str | None = None,
    key: str | int | UUID | None = None,
    tenant: str | int | UUID | None = None,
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
        payload: A JSON value, nested at most 100 levels deep, which can also contain UUIDs,
            decimals, dates, enums, dataclasses and Pydantic models. With `content_type`, `bytes`,
            a `bytearray` or a `memoryview`. Together with the headers, at most 16 MiB.
        content_type: The media type of a binary payload, such as "application/x-protobuf".
        key: The id of the entity, and the ordering key if the table is ordered. Stored as a string.
        tenant: The customer whose endpoints get the event, stored in the header `toa-tenant`. 1 to
            63 bytes, without surrounding whitespace, control characters, `/`, `*`, `,` or quotes.
        headers: Attached to every message, along with the current OpenTelemetry trace context.
        id: Makes the call idempotent: while the outbox retains a row with this id and the same
            name, key, tenant, payload and content type, nothing is written. Defaults to a new UUIDv7.
        not_before: The earliest time of delivery, as an aware datetime. Makes the event unordered.
        integrity: Stores a digest, so that the relay rejects the row if it is modified.
        table: The outbox table, as `[schema.]table`.

    Returns:
        The event id, which consumers receive as `message_id`.

    Raises:
        IdTaken: A different event has this `id`. The transaction can continue.
        RuntimeError: The connection is not in a transaction.
        TypeError: `connection` is async or not supported, or an `await` is missing.
        ValueError: An argument is invalid. No statement was run.
    """
    row = build_row(name, payload, content_type, key, tenant, headers, id, not_before, integrity)
    return call(connection, _emit(table, row, has_own_id=id is not None), instead="emit_async")


def emit_async(
    connection: Any,
    name: str,
    payload: Any = None,
    *,
    content_type: str | None = None,
    key: str | int | UUID | None = None,
    tenant: str | int | UUID | None = None,
    headers: Document | None = None,
    id: str | UUID | None = None,
    not_before: datetime | None = None,
    integrity: bool = False,
    table: str = "outbox",
) -> Coroutine[Any, Any, str]:
    """`emit` for an async connection. Await the result, or an error is logged.

    The transaction must have begun. Otherwise, a task that outlived its transaction would begin a
    new one, which a later commit would publish.
    """
    row = build_row(name, payload, content_type, key, tenant, headers, id, not_before, integrity)
    operation = _emit(table, row, has_own_id=id is not None)
    return call_async(connection, operation, instead="emit", what=f"emit_async of event {name!r}")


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
    return call(connection, _cancel(table, encode_id(id)), instead="cancel_async")


def cancel_async(connection: Any, id: str | UUID, *, table: str = "outbox") -> Coroutine[Any, Any, Cancellation]:
    """`cancel` for an async connection. As for `emit_async`, the transaction must have begun."""
    return call_async(connection, _cancel(table, encode_id(id)), instead="cancel", what=f"cancel_async of {id!r}")


def _emit(table: str, row: dict[str, Any], *, has_own_id: bool) -> Operation[str]:
    async def operation(adapter: Adapter) -> str:
        outbox = Table(adapter, table)
        event_id = str(row["event_id"])

        if _is_too_large(row):
            raise invalid_argument(
                "payload and headers are larger than 16 MiB. Store the data elsewhere, and emit its id."
            )

        if not await outbox.in_transaction(lambda: _write_event(outbox, row, has_own_id=has_own_id)):
            raise id_taken(event_id, table)
        return event_id

    return operation


def _is_too_large(row: dict[str, Any]) -> bool:
    headers = row["headers"] or ""
    payload = row.get("payload") or row["payload_bytes"]

    # A character takes at most 4 bytes, so most rows need no encoding.
    if 4 * (len(headers) + len(payload)) <= _MAX_BYTES:
        return False
    return len(to_bytes(headers)) + len(to_bytes(payload)) > _MAX_BYTES


def _cancel(table: str, event_id: str) -> Operation[Cancellation]:
    async def operation(adapter: Adapter) -> Cancellation:
        outbox = Table(adapter, table)
        is_deleted = await outbox.in_transaction(lambda: _delete_event(outbox, event_id))
        return Cancellation.CANCELLED if is_deleted else Cancellation.MAY_BE_DELIVERED

    return operation


async def _delete_event(outbox: Table, event_id: str) -> bool:
    """Deletes the event unless it is due. Returns True if it did."""
    # State 0 is a new row. `+ 0` rules out the indexes on state.
    is_early = f"state + 0 = 0 AND not_before > {outbox.now}"
    if outbox.dialect != "mysql":
        return await outbox.delete(f"event_id = ? AND {is_early}", event_id)

    # Deleting a missing row would lock the gap, and block other inserts.
    found = await outbox.find_event(event_id, is_early)
    return found is not None and await outbox.delete(f"id = ? AND {is_early}", found)


async def _write_event(outbox: Table, row: dict[str, Any], *, has_own_id: bool) -> bool:
    """Inserts the row unless its id is stored. Returns False if a different event has that id."""
    payload_columns = ["content_type", "payload_bytes"] if "payload_bytes" in row else ["payload"]
    columns = ["name", "msg_key", "headers", *payload_columns]

    stored = None
    if has_own_id and outbox.dialect == "mysql":
        # On MySQL, a failed insert keeps locks that block other inserts, so look first.
        found = await outbox.find_event(row["event_id"])
        if found is not None:
            # Read by primary key, because MariaDB also locks the gap before a match in another index.
            stored = await _read_event(outbox, columns, "id", found)

    # Try twice, because retention can delete the conflicting row before it is read.
    for _ in range(2):
        if stored:
            break
        if await outbox.insert(row, unique="event_id" if has_own_id else None):
            return True
        stored = await _read_event(outbox, columns, "event_id", row["event_id"], is_latest=True)

    return stored == [_canonical(column, row[column]) for column in columns]


async def _read_event(
    outbox: Table, columns: list[str], key: str, value: str | int, *, is_latest: bool = False
) -> list[bytes | None] | None:
    """Returns the canonical `columns` of the row whose column `key` has `value`, if there is one."""
    selected = (column if column == "payload_bytes" else outbox.as_bytes(column) for column in columns)
    # On MySQL, only a locking read sees a row that committed after the transaction's snapshot.
    lock = " LOCK IN SHARE MODE" if is_latest and outbox.dialect == "mysql" else ""
    select = f"SELECT {', '.join(selected)}, not_before FROM {outbox.quoted} WHERE {key} = ?"

    rows = await outbox.query(select + lock, value)
    if not rows:
        return None

    *values, not_before = rows[0]
    if not_before is not None and not is_latest:
        # The event may have been cancelled since the snapshot.
        return await _read_event(outbox, columns, key, value, is_latest=True)
    return list(map(_canonical, columns, values))


def _canonical(column: str, value: Any) -> bytes | None:
    """Returns the form in which a column is compared. Of the headers, only the tenant counts."""
    if value is None:
        return None
    if column == "headers":
        tenant = tenant_of(json.loads(to_bytes(value)))
        return None if tenant is None else _canonical_json(tenant)
    if column == "payload":
        return _canonical_json(json.loads(to_bytes(value)))
    return to_bytes(value)


def _canonical_json(value: object) -> bytes:
    """Ignores field order. Unlike `==`, it distinguishes `true` from `1`."""
    return json.dumps(value, sort_keys=True).encode()
