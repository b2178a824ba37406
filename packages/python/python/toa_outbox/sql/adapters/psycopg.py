"""psycopg 3, sync and async."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import lru_cache
from typing import Any

import psycopg
from psycopg.pq import TransactionStatus
from psycopg.rows import tuple_row

from ...private_parts import missing_part
from .base import Adapter, Operation, Result, T, no_transaction, number_placeholders
from .dbapi import DbApiAdapter, read_cursor


def adapt_psycopg(source: Any) -> Adapter | None:
    connection = getattr(source, "connection", source)
    transaction = source if isinstance(source, (psycopg.Transaction, psycopg.AsyncTransaction)) else None
    if transaction and not hasattr(transaction, "status"):
        raise TypeError("Before psycopg 3.3, a Transaction does not tell whether it has ended. Pass its connection.")

    if isinstance(connection, psycopg.AsyncConnection):
        return AsyncPsycopgAdapter(connection, transaction)
    if isinstance(connection, psycopg.Connection):
        return PsycopgAdapter(connection, transaction)
    return None


class PsycopgAdapter(DbApiAdapter):
    def __init__(self, connection: Any, transaction: Any) -> None:
        super().__init__(connection, "postgres")
        self._transaction = transaction

    def pin(self) -> None:
        if _has_ended(self._transaction):
            raise no_transaction("Make the call inside the transaction's `with` block")

    async def execute(self, statement: str, values: Sequence[object] = ()) -> Result:
        with self.driver.cursor(row_factory=tuple_row) as cursor:
            cursor.execute(_with_placeholders(statement, cursor), values, **_options(cursor))
            return read_cursor(cursor)


class AsyncPsycopgAdapter(Adapter):
    is_async = True
    dialect = "postgres"

    def __init__(self, connection: Any, transaction: Any) -> None:
        if not hasattr(connection, "lock"):
            raise missing_part("psycopg", "AsyncConnection.lock")

        self.driver = connection
        self._transaction = transaction
        self._is_pinned = False

    def pin(self) -> None:
        self._is_pinned = True
        self._require_transaction()

    async def execute(self, statement: str, values: Sequence[object] = ()) -> Result:
        async with self.driver.cursor(row_factory=tuple_row) as cursor:
            await self._send(cursor, _with_placeholders(statement, cursor), values)
            if not cursor.description:
                return Result(cursor.rowcount)

            columns = [column.name for column in cursor.description]
            return Result(cursor.rowcount, columns, await cursor.fetchall())

    async def _send(self, cursor: Any, statement: str, values: Sequence[object]) -> None:
        """Runs the statement unless the transaction ends while it waits for the connection.

        Tasks queue for the connection. Behind another task's rollback, the statement would begin a
        new transaction. So a check joins the queue directly ahead of it, and cancels it in time.
        """

        async def check() -> None:
            async with self.driver.lock:
                try:
                    self._require_transaction()
                except RuntimeError:
                    sending.cancel()
                    raise

        self._require_transaction()
        checking = asyncio.create_task(check())
        sending = asyncio.create_task(cursor.execute(statement, values, **_options(cursor)))

        for outcome in await asyncio.gather(checking, sending, return_exceptions=True):
            if isinstance(outcome, BaseException):
                raise outcome

    def _require_transaction(self) -> None:
        is_idle = self.driver.info.transaction_status == TransactionStatus.IDLE
        if self._is_pinned and (is_idle or _has_ended(self._transaction)):
            raise no_transaction("Make the call inside `async with connection.transaction()`")

    async def run_and_commit(self, operation: Operation[T]) -> T:
        async with self.driver.transaction():
            return await self.run(operation)


def _has_ended(transaction: Any) -> bool:
    return transaction is not None and transaction.status != transaction.Status.ACTIVE


def _with_placeholders(statement: str, cursor: Any) -> str:
    return number_placeholders(statement, "$") if _is_raw(cursor.__class__) else statement.replace("?", "%s")


@lru_cache
def _is_raw(cursor_class: type) -> bool:
    return any(base.__name__ in ("RawCursor", "AsyncRawCursor") for base in cursor_class.__mro__)  # since 3.2


def _options(cursor: object) -> dict[str, bool]:
    """psycopg would leave frequent statements prepared. A custom cursor may lack the option."""
    return {"prepare": False} if type(cursor).__module__.partition(".")[0] == "psycopg" else {}
