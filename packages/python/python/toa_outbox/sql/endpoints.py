"""Stores customers' webhooks in the table that a sink with `endpoints` reads."""

from __future__ import annotations

from collections.abc import Coroutine
from typing import Any

from ..endpoint import DEFAULT_NAME, Endpoint, build_record, id_taken, validate_id, validate_tenant
from .adapters.base import Adapter, Operation
from .calls import call, call_async
from .database import Table, to_bytes

_TEXT_COLUMNS = ("id", "tenant", "url", "secrets", "events")


class Endpoints:
    """The webhooks that customers register. `toa-outbox init` creates the table.

    Every method is confined to one tenant, and raises `ValueError` for an invalid argument. With
    asyncio, use `AsyncEndpoints`.
    """

    def __init__(self, table: str = DEFAULT_NAME) -> None:
        self.table = table
        """The table that the sink's `endpoints` names, as `[schema.]table`."""

    def save(self, connection: Any, endpoint: Endpoint) -> None:
        """Creates or updates the endpoint in the connection's transaction.

        This also enables an endpoint that the relay has disabled. Other columns of its row are kept.

        Raises:
            IdTaken: Another tenant has this id. The transaction can continue.
            RuntimeError: The connection is not in a transaction.
        """
        call(connection, _save(self.table, endpoint), instead="AsyncEndpoints.save")

    def delete(self, connection: Any, id: str, *, tenant: str) -> bool:
        """Deletes the tenant's endpoint in the connection's transaction. Returns False if there is none."""
        return call(connection, _delete(self.table, id, tenant), instead="AsyncEndpoints.delete")

    def get(self, connection: Any, id: str, *, tenant: str) -> Endpoint | None:
        """Returns the tenant's endpoint, or None if there is none. This needs no transaction."""
        return call(connection, _get(self.table, id, tenant), instead="AsyncEndpoints.get", in_transaction=False)

    def list(self, connection: Any, *, tenant: str) -> list[Endpoint]:
        """Returns the tenant's endpoints, sorted by id. This needs no transaction."""
        return call(connection, _list(self.table, tenant), instead="AsyncEndpoints.list", in_transaction=False)


class AsyncEndpoints:
    """`Endpoints` for async connections."""

    def __init__(self, table: str = DEFAULT_NAME) -> None:
        self.table = table
        """The table that the sink's `endpoints` names, as `[schema.]table`."""

    def save(self, connection: Any, endpoint: Endpoint) -> Coroutine[Any, Any, None]:
        """See `Endpoints.save`. As for `emit_async`, the transaction must have begun."""
        return call_async(connection, _save(self.table, endpoint), instead="Endpoints.save", what="AsyncEndpoints.save")

    def delete(self, connection: Any, id: str, *, tenant: str) -> Coroutine[Any, Any, bool]:
        """See `Endpoints.delete`. As for `emit_async`, the transaction must have begun."""
        operation = _delete(self.table, id, tenant)
        return call_async(connection, operation, instead="Endpoints.delete", what="AsyncEndpoints.delete")

    def get(self, connection: Any, id: str, *, tenant: str) -> Coroutine[Any, Any, Endpoint | None]:
        """See `Endpoints.get`."""
        read = _get(self.table, id, tenant)
        return call_async(connection, read, instead="Endpoints.get", what="AsyncEndpoints.get", in_transaction=False)

    def list(self, connection: Any, *, tenant: str) -> Coroutine[Any, Any, list[Endpoint]]:
        """See `Endpoints.list`."""
        read = _list(self.table, tenant)
        return call_async(connection, read, instead="Endpoints.list", what="AsyncEndpoints.list", in_transaction=False)


def _save(table: str, endpoint: Endpoint) -> Operation[None]:
    row = build_record(endpoint)
    row.update(secrets=" ".join(row["secrets"]), events=" ".join(row["events"]))

    async def operation(adapter: Adapter) -> None:
        endpoints = Table(adapter, table)
        if not await endpoints.in_transaction(lambda: _upsert(endpoints, row)):
            raise id_taken()

    return operation


async def _upsert(endpoints: Table, row: dict[str, Any]) -> bool:
    """Returns False if another tenant has the id."""
    changed = [column for column in row if column not in ("id", "tenant")]
    marks = ", ".join("?" for _ in row)
    columns = ", ".join(row)

    if endpoints.dialect != "mysql":
        insert = f"INSERT INTO {endpoints.quoted} AS stored ({columns}) SELECT {marks} WHERE true"
        updates = ", ".join(f"{column} = excluded.{column}" for column in changed)
        on_conflict = f" ON CONFLICT (id) DO UPDATE SET {updates} WHERE stored.tenant = excluded.tenant"
        return await endpoints.write_marked(insert, list(row.values()), on_conflict)

    updates = ", ".join(f"{column} = IF({_is_own(endpoints)}, ?, {column})" for column in changed)
    values = [value for column in changed for value in (row["id"], row["tenant"], row[column])]
    upsert = f"INSERT INTO {endpoints.quoted} ({columns}) VALUES ({marks}) ON DUPLICATE KEY UPDATE {updates}"
    await endpoints.write(upsert, *row.values(), *values)

    # With CLIENT_FOUND_ROWS, the row count does not tell an insert from an unchanged row.
    is_saved = f"SELECT 1 FROM {endpoints.quoted} WHERE {_equals(endpoints, 'id')} AND revision = ?"
    return bool(await endpoints.query(is_saved, row["id"], row["revision"]))


def _delete(table: str, endpoint_id: str, tenant: str) -> Operation[bool]:
    values = validate_id(endpoint_id), validate_tenant(tenant)

    async def operation(adapter: Adapter) -> bool:
        endpoints = Table(adapter, table)
        return await endpoints.in_transaction(lambda: endpoints.delete(_is_own(endpoints), *values))

    return operation


def _get(table: str, endpoint_id: str, tenant: str) -> Operation[Endpoint | None]:
    values = validate_id(endpoint_id), validate_tenant(tenant)

    async def operation(adapter: Adapter) -> Endpoint | None:
        endpoints = Table(adapter, table)
        found = await _read(endpoints, _is_own(endpoints), *values)
        return found[0] if found else None

    return operation


def _list(table: str, tenant: str) -> Operation[list[Endpoint]]:
    tenant = validate_tenant(tenant)

    async def operation(adapter: Adapter) -> list[Endpoint]:
        endpoints = Table(adapter, table)
        return await _read(endpoints, _equals(endpoints, "tenant"), tenant)

    return operation


async def _read(endpoints: Table, condition: str, *values: str) -> list[Endpoint]:
    columns = ", ".join(map(endpoints.as_bytes, _TEXT_COLUMNS))
    rows = await endpoints.query(f"SELECT enabled, {columns} FROM {endpoints.quoted} WHERE {condition}", *values)
    return sorted((_to_endpoint(*row) for row in rows), key=lambda endpoint: endpoint.id)


def _to_endpoint(enabled: object, *texts: object) -> Endpoint:
    endpoint_id, tenant, url, secrets, events = (to_bytes(text).decode() for text in texts)
    return Endpoint(endpoint_id, tenant, url, secrets.split(), events.split(), bool(enabled))


def _is_own(endpoints: Table) -> str:
    return f"{_equals(endpoints, 'id')} AND {_equals(endpoints, 'tenant')}"


def _equals(endpoints: Table, column: str) -> str:
    # A table that was created by hand may have MySQL's default collation, which ignores case.
    return f"{column} = CAST(? AS binary)" if endpoints.dialect == "mysql" else f"{column} = ?"
