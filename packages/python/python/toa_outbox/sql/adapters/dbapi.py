"""DB-API connections: sqlite3, psycopg2, PyMySQL, mysqlclient and MySQL Connector."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from typing import Any

from ..status import is_mysql_idle
from .base import Adapter, Operation, Result, T


class DbApiAdapter(Adapter):
    def __init__(self, connection: Any, dialect: str) -> None:
        self.driver = connection
        self.dialect = dialect

    def pin(self) -> None:
        """A DB-API connection has no transaction object, and begins a transaction on demand."""

    async def execute(self, statement: str, values: Sequence[object] = ()) -> Result:
        with closing(self.driver.cursor()) as cursor:
            if self.dialect == "sqlite":
                cursor.row_factory = None
            else:
                statement = statement.replace("?", "%s")

            cursor.execute(statement, values)
            return read_cursor(cursor)

    async def run_and_commit(self, operation: Operation[T]) -> T:
        if not await self._is_idle():
            return await self.run(operation)

        try:
            result = await self.run(operation)
        except BaseException:
            # This fails if the connection is lost, which must not hide the first error.
            with suppress(Exception):
                self.driver.rollback()
            raise

        self.driver.commit()
        return result

    async def _is_idle(self) -> bool:
        if self.dialect == "mysql":
            return await is_mysql_idle(self)
        if self.dialect == "sqlite":
            return not self.driver.in_transaction
        return not self.driver.info.transaction_status


def read_cursor(cursor: Any) -> Result:
    if not cursor.description:
        return Result(cursor.rowcount)

    rows = [tuple(row.values() if isinstance(row, Mapping) else row) for row in cursor.fetchall()]
    return Result(cursor.rowcount, [column[0] for column in cursor.description], rows)
