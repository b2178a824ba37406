"""Helpers for testing a service without a broker or a relay, on MongoDB and SQL."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Any, Protocol

from ..sql.adapters.base import complete
from .sql import SqlStore

__all__ = ["emitted", "reset", "reset_async"]


class _Store(Protocol):
    """Like an adapter's, its coroutines suspend only if the connection is async."""

    is_async: bool

    async def row_ids(self) -> set[Any]: ...

    async def events(self, excluded: set[Any]) -> list[dict[str, Any]]: ...

    async def reset(self) -> None: ...


class emitted:
    """Captures the events written in a block, in write order, as dicts of the arguments of `emit`.

        with emitted(outbox) as events:
            place(order)
        assert events == [{"name": "placed", "payload": order, "key": str(order["_id"])}]

    `source` is a MongoDB `Outbox`, or a SQL connection, session, engine or pool. If it is async, use
    `async with`. `table` names a SQL outbox, by default `outbox`.

    Keys and ids are strings. The payload is as stored: JSON on SQL, and BSON values on MongoDB. An
    entity change is named `created`, `updated` or `deleted`, has the new state as its payload, and
    also has `before`.

    The list is filled when the block exits. Rolled-back events are excluded, and a retried
    transaction counts once. A SQL connection also sees the events of its open transaction, so tests
    that never commit work too. Events from concurrent writers are included, so give parallel tests
    separate databases.

    A scheduled event has `not_before`, in UTC, and is excluded if the block also cancels it. An event
    has `id` unless that is a UUIDv7, like the ids that `emit` generates.
    """

    def __init__(self, source: Any, *, table: str | None = None) -> None:
        self._store = _open(source, table)
        self._events: list[dict[str, Any]] = []

    def __enter__(self) -> list[dict[str, Any]]:
        if self._store.is_async:
            raise TypeError("With an AsyncOutbox or an async connection, use `async with emitted(...)`.")
        self._existing = complete(self._store.row_ids())
        return self._events

    def __exit__(self, error_type: object, *_: object) -> None:
        complete(self._capture(has_failed=error_type is not None))

    async def __aenter__(self) -> list[dict[str, Any]]:
        if not self._store.is_async:
            raise TypeError("With an Outbox or a sync connection, use `with emitted(...)`, without `async`.")
        self._existing = await self._store.row_ids()
        return self._events

    async def __aexit__(self, error_type: object, *_: object) -> None:
        await self._capture(has_failed=error_type is not None)

    async def _capture(self, *, has_failed: bool) -> None:
        try:
            self._events += await self._store.events(self._existing)
        except Exception:
            # The block's error may have aborted the transaction, and is the one to report.
            if not has_failed:
                raise


def reset(source: Any, *, table: str | None = None) -> None:
    """Deletes all events, delivered or not, with their key counters, and all inbox records.

    Never call this in production. On MongoDB, `source` is the `Outbox` or `Inbox` to empty. On SQL,
    it is as for `emitted`, and every outbox and inbox in the default schema is emptied, or only
    `table`. The deletion is committed, unless the connection is already in a transaction.
    """
    store = _open(source, table)
    if store.is_async:
        raise TypeError(f"This {type(source).__name__} is async. Use `await reset_async(...)`.")
    complete(store.reset())


def reset_async(source: Any, *, table: str | None = None) -> Awaitable[None]:
    """`reset` for an async `source`."""
    store = _open(source, table)
    if not store.is_async:
        raise TypeError(f"This {type(source).__name__} is not async. Use `reset(...)`, without await.")
    return store.reset()


def _open(source: Any, table: str | None) -> _Store:
    mongodb_modules = ("toa_outbox.outbox", "toa_outbox.inbox")
    is_mongodb = any(base.__module__ in mongodb_modules for base in type(source).__mro__)
    if not is_mongodb:
        return SqlStore(source, table)
    if table is not None:
        raise TypeError("table applies only to SQL. On MongoDB, pass the Outbox of that collection.")

    from .mongodb import MongoStore

    return MongoStore(source)
