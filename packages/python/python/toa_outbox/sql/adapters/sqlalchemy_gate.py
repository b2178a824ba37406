"""Makes a commit or rollback on an async SQLAlchemy connection wait for the calls in flight.

Async drivers either reject it, which leaves the transaction open on a pooled connection, or run the
rest of the call in the next transaction.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from sqlalchemy import Connection, event

from .base import no_transaction

REMEDY = "Make the call inside the `begin()` block of the session or connection"

_locks: WeakKeyDictionary[Connection, asyncio.Lock] = WeakKeyDictionary()
# After an error, SQLAlchemy may roll back from within the call, which must not wait for itself.
_holders: WeakKeyDictionary[asyncio.Lock, object] = WeakKeyDictionary()
# SQLAlchemy counts these transactions as active until the server has answered.
_ending: WeakSet[Any] = WeakSet()
_watched_engines: WeakSet[Any] = WeakSet()


@contextmanager
def hold(connection: Connection) -> Iterator[None]:
    """Keeps the connection's transaction from ending, and other calls from running."""
    if any(transaction in _ending for transaction in open_transactions(connection)):
        raise no_transaction(REMEDY)

    is_watched = connection.engine in _watched_engines
    if not is_watched:
        _watch(connection.engine)

    lock = _locks.setdefault(connection, asyncio.Lock())
    _acquire(lock, connection)
    _holders[lock] = asyncio.current_task()
    try:
        if not is_watched:
            # Waits for a rollback that began unobserved, so that the call's next statement notices it.
            connection.exec_driver_sql("SELECT 1").close()
        yield
    finally:
        del _holders[lock]
        lock.release()


def open_transactions(owner: Any) -> list[Any]:
    """Returns the outermost transaction and the innermost savepoint of a session or connection."""
    return [transaction for transaction in (owner.get_transaction(), owner.get_nested_transaction()) if transaction]


def _watch(engine: Any) -> None:
    _watched_engines.add(engine)
    for name in "commit", "rollback":
        event.listen(engine, name, lambda connection: _drain(connection, connection.get_transaction()))
    for name in "release_savepoint", "rollback_savepoint":
        event.listen(engine, name, lambda connection, *_: _drain(connection, connection.get_nested_transaction()))


def _drain(connection: Connection, transaction: object) -> None:
    """Refuses new calls in `transaction`, and waits for the one that is running."""
    if transaction:
        _ending.add(transaction)

    lock = _locks.get(connection)
    if lock and not connection.invalidated and _holders.get(lock) is not asyncio.current_task():
        _acquire(lock, connection)
        lock.release()


def _acquire(lock: asyncio.Lock, connection: Any) -> None:
    connection.connection.dbapi_connection.run_async(lambda _: lock.acquire())
