"""SQLAlchemy 2: sessions, connections and their transactions, sync and async."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from contextlib import closing, nullcontext
from functools import lru_cache
from typing import Any

from sqlalchemy import Connection, TextClause, Transaction, event, text
from sqlalchemy.orm import Session, SessionTransaction, scoped_session

from .base import Adapter, Operation, Result, T, complete, dialect_named, no_transaction, number_placeholders
from .sqlalchemy_gate import REMEDY, hold, open_transactions


def adapt_sqlalchemy(source: Any) -> Adapter | None:
    if isinstance(source, scoped_session):
        source = source()
    if isinstance(source, (Session, Connection)):
        return SqlAlchemyAdapter(source)
    if isinstance(source, SessionTransaction):
        return SqlAlchemyAdapter(source.session, source)
    if isinstance(source, Transaction):
        return SqlAlchemyAdapter(source.connection, source)

    # Importing the extension fails without greenlet.
    aio = sys.modules.get("sqlalchemy.ext.asyncio")
    if not aio:
        return None

    if isinstance(source, aio.async_scoped_session):
        source = source()
    if isinstance(source, (aio.AsyncSession, aio.AsyncConnection)):
        return AsyncSqlAlchemyAdapter(source)
    if isinstance(source, aio.AsyncSessionTransaction):
        return AsyncSqlAlchemyAdapter(source.session, source.sync_transaction)
    if isinstance(source, aio.AsyncTransaction):
        return AsyncSqlAlchemyAdapter(source.connection, source.sync_transaction)
    return None


class SqlAlchemyAdapter(Adapter):
    def __init__(self, owner: Any, transaction: Any = None) -> None:
        self._owner = owner  # a Session or a Connection
        self._transactions = [transaction] if transaction else []

    def pin(self) -> None:
        self._transactions += open_transactions(self._owner)
        self._require_active()

    def _require_active(self) -> None:
        if not all(transaction.is_active for transaction in self._transactions):
            raise no_transaction(REMEDY)

    async def execute(self, statement: str, values: Sequence[object] = ()) -> Result:
        # Otherwise SQLAlchemy would begin a new transaction.
        self._require_active()

        parameters = {f"p{position}": value for position, value in enumerate(values, 1)}
        with closing(self._connection.execute(_to_clause(statement), parameters)) as result:
            if not result.returns_rows:
                return Result(result.rowcount)
            return Result(result.rowcount, list(result.keys()), [tuple(row) for row in result])

    async def run(self, operation: Operation[T]) -> T:
        self._require_active()

        connection = self._owner.connection() if isinstance(self._owner, Session) else self._owner
        self._connection = connection
        self.dialect = dialect_named(connection.dialect.name)
        self.driver = connection.connection.driver_connection

        in_sqlite_savepoint = self.dialect == "sqlite" and connection.in_nested_transaction()
        if in_sqlite_savepoint and not event.contains(connection, "release_savepoint", _keep_transaction_open):
            event.listen(connection, "release_savepoint", _keep_transaction_open)

        with hold(connection) if connection.dialect.is_async else nullcontext():
            return await operation(self)

    async def run_and_commit(self, operation: Operation[T]) -> T:
        with nullcontext() if self._owner.in_transaction() else self._owner.begin():
            return await self.run(operation)


class AsyncSqlAlchemyAdapter(Adapter):
    """Runs the sync adapter through `run_sync`."""

    is_async = True

    def __init__(self, owner: Any, transaction: Any = None) -> None:
        self._owner = owner  # an AsyncSession or an AsyncConnection
        proxied = owner.sync_session if hasattr(owner, "sync_session") else owner.sync_connection
        self._sync = SqlAlchemyAdapter(proxied, transaction)

    def pin(self) -> None:
        if not self._owner.in_transaction():
            raise no_transaction(REMEDY)
        self._sync.pin()

    async def execute(self, statement: str, values: Sequence[object] = ()) -> Result:
        return await self.run(lambda adapter: adapter.execute(statement, values))

    async def run(self, operation: Operation[T]) -> T:
        result: T = await self._owner.run_sync(lambda _: complete(self._sync.run(operation)))
        return result

    async def run_and_commit(self, operation: Operation[T]) -> T:
        result: T = await self._owner.run_sync(lambda _: complete(self._sync.run_and_commit(operation)))
        return result


@lru_cache
def _to_clause(statement: str) -> TextClause:
    return text(number_placeholders(statement, ":p"))


def _keep_transaction_open(connection: Connection, name: str, _context: None) -> None:
    """Keeps the release of a savepoint from committing the event, on SQLite.

    By default, sqlite3 sends no BEGIN before a SAVEPOINT, and releasing an outermost savepoint
    commits. RELEASE removes only the latest savepoint of a name, so this adds one for it to remove.
    """
    connection.exec_driver_sql(f"SAVEPOINT {name}")
