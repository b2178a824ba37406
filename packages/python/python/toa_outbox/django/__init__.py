"""The outbox and inbox for Django, on PostgreSQL, MySQL and SQLite.

    with transaction.atomic():
        order = Order.objects.create(total=total)
        emit("placed", {"id": order.id, "total": order.total}, key=order.id)

These are the functions of `toa_outbox.sql`, with a database alias, `using`, in place of the
connection. Like `atomic` itself, they are synchronous: in an async view, wrap the whole block in
`sync_to_async`.

Add `"toa_outbox.django"` to `INSTALLED_APPS`, so that `TransactionTestCase` empties the outbox and
the inbox after each test. The app has no models: create the tables in a migration of your own.
"""

from __future__ import annotations

from datetime import datetime
from typing import Any
from uuid import UUID

from django.db import DEFAULT_DB_ALIAS, connections

from .. import sql, testing
from ..arguments import Document
from ..endpoint import DEFAULT_NAME
from ..sql import Cancellation, Endpoint, IdTaken, MissingId, new_secret

__all__ = [
    "Cancellation",
    "Endpoint",
    "Endpoints",
    "IdTaken",
    "MissingId",
    "cancel",
    "claim",
    "emit",
    "emitted",
    "new_secret",
    "prune",
    "reset",
]


def emit(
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
    using: str | None = None,
) -> str:
    """Writes an event in the current `atomic` block, and returns its id. See `toa_outbox.sql.emit`.

    Raises:
        RuntimeError: There is no `atomic` block for the database `using`.
    """
    return sql.emit(
        _connection(using),
        name,
        payload,
        content_type=content_type,
        key=key,
        tenant=tenant,
        headers=headers,
        id=id,
        not_before=not_before,
        integrity=integrity,
        table=table,
    )


def cancel(id: str | UUID, *, table: str = "outbox", using: str | None = None) -> Cancellation:
    """Deletes a scheduled event in the current `atomic` block. See `toa_outbox.sql.cancel`."""
    return sql.cancel(_connection(using), id, table=table)


def claim(consumer: str, message: Any, *, table: str = "inbox", using: str | None = None) -> bool:
    """Records a message in the current `atomic` block. Returns False for a duplicate.

        with transaction.atomic():
            if claim("billing", properties):
                Bill.objects.create(order=order["id"])

    See `toa_outbox.sql.Inbox.claim`.
    """
    return sql.Inbox(table).claim(_connection(using), consumer, message)


def prune(*, keep_days: float = 30, table: str = "inbox", using: str | None = None) -> int:
    """Deletes the inbox records older than `keep_days`, and returns their number."""
    connection = _connection(using)
    return sql.Inbox.open(connection, table=table).prune(connection, keep_days=keep_days)


class Endpoints:
    """The webhooks that customers register. See `toa_outbox.sql.Endpoints`."""

    def __init__(self, table: str = DEFAULT_NAME, *, using: str | None = None) -> None:
        self._endpoints = sql.Endpoints(table)
        self._using = using

    def save(self, endpoint: Endpoint) -> None:
        """Creates or updates the endpoint in the current `atomic` block."""
        self._endpoints.save(_connection(self._using), endpoint)

    def delete(self, id: str, *, tenant: str) -> bool:
        """Deletes the tenant's endpoint in the current `atomic` block. Returns False if there is none."""
        return self._endpoints.delete(_connection(self._using), id, tenant=tenant)

    def get(self, id: str, *, tenant: str) -> Endpoint | None:
        """Returns the tenant's endpoint, or None if there is none."""
        return self._endpoints.get(_connection(self._using), id, tenant=tenant)

    def list(self, *, tenant: str) -> list[Endpoint]:
        """Returns the tenant's endpoints, sorted by id."""
        return self._endpoints.list(_connection(self._using), tenant=tenant)


def emitted(*, table: str = "outbox", using: str | None = None) -> testing.emitted:
    """Captures the events of a block, also in a `TestCase`. See `toa_outbox.testing.emitted`.

    with emitted() as events:
        self.client.post("/orders", {"total": "9.99"})
    self.assertEqual([event["name"] for event in events], ["placed"])
    """
    return testing.emitted(_connection(using), table=table)


def reset(*, table: str | None = None, using: str | None = None) -> None:
    """Empties the outboxes and inboxes, for tests. See `toa_outbox.testing.reset`."""
    testing.reset(_connection(using), table=table)


def _connection(using: str | None) -> Any:
    return connections[using or DEFAULT_DB_ALIAS]
