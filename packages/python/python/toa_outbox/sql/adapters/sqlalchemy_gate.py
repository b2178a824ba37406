"""Orders the end of a SQLAlchemy transaction after the calls that other tasks are making in it."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from sqlalchemy import Connection, event

from .base import no_transaction

REMEDY = "Make the call inside the `begin()` block of the session or connection"


class Gate:
    """Makes a commit or rollback on an async connection wait for the calls in flight.

    Async drivers either reject it, which leaves the transaction open on a pooled connection, or run
    the rest of the call in the next transaction.
    """

    _gates: WeakKeyDictionary[Connection, Gate] = WeakKeyDictionary()

    def __init__(self, connection: Connection) -> None:
        self._lock = asyncio.Lock()
        self._ending: WeakSet[Any] = WeakSet()
        for name in "commit", "rollback":
            event.listen(connection, name, lambda ended: self._drain(ended, ended.get_transaction()))
        for name in "release_savepoint", "rollback_savepoint":
            event.listen(connection, name, lambda ended, *_: self._drain(ended, ended.get_nested_transaction()))

    @classmethod
    @contextmanager
    def hold(cls, connection: Connection) -> Iterator[None]:
        if connection not in cls._gates:
            cls._gates[connection] = cls(connection)
        gate = cls._gates[connection]
        # These count as active until the server has answered.
        if any(transaction in gate._ending for transaction in open_transactions(connection)):
            raise no_transaction(REMEDY)
        gate._acquire(connection)
        try:
            yield
        finally:
            gate._lock.release()

    def _drain(self, connection: Connection, transaction: object) -> None:
        if transaction:
            self._ending.add(transaction)
        if not connection.invalidated:
            self._acquire(connection)
            self._lock.release()

    def _acquire(self, connection: Any) -> None:
        connection.connection.dbapi_connection.run_async(lambda _: self._lock.acquire())


def open_transactions(owner: Any) -> list[Any]:
    return [transaction for transaction in (owner.get_transaction(), owner.get_nested_transaction()) if transaction]
