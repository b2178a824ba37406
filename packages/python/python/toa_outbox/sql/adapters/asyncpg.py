"""asyncpg 0.29 or later."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

from asyncpg import Record
from asyncpg.exceptions import InterfaceError

from .base import Adapter, Operation, Result, T, no_transaction, number_placeholders

_REMEDY = "Make the call inside `async with connection.transaction()`"


class AsyncpgAdapter(Adapter):
    is_async = True
    dialect = "postgres"

    def __init__(self, connection: Any) -> None:
        self.driver = connection
        self._missed_rollback: str | None = None

    def pin(self) -> None:
        if not self.driver.is_in_transaction():
            raise no_transaction(_REMEDY)

    async def execute(self, statement: str, values: Sequence[object] = ()) -> Result:
        statement = number_placeholders(statement, "$")
        if statement.startswith("SELECT"):
            rows = await self.driver.fetch(statement, *values, record_class=Record)
            columns = list(rows[0].keys()) if rows else []
            return Result(len(rows), columns, [tuple(row) for row in rows])

        # The status is a command tag, such as `DELETE 2`.
        status = await self.driver.execute(statement, *values)
        count = status.rpartition(" ")[2]
        return Result(int(count) if count.isdigit() else -1)

    async def run(self, operation: Operation[T]) -> T:
        """Completes a rollback that another task attempts during the call.

        asyncpg rejects a statement while another one is running, but then considers the transaction
        ended. It stays open on the server, where the connection's next commit would publish the event.
        """
        with self.driver.query_logger(self._observe):
            try:
                return await operation(self)
            finally:
                await asyncio.sleep(0)  # loggers run in the next iteration of the event loop
                if self._missed_rollback:
                    await self._roll_back(self._missed_rollback)
                    raise no_transaction(_REMEDY)

    def _observe(self, logged: Any) -> None:
        if not isinstance(logged.exception, InterfaceError):
            return

        statement = logged.query.strip()
        if statement.upper().startswith("ROLLBACK"):
            self._missed_rollback = statement
        elif statement.upper().startswith("COMMIT"):  # the application was told that it failed
            self._missed_rollback = "ROLLBACK"

    async def _roll_back(self, statement: str) -> None:
        try:
            await self.driver.execute(statement)
        except BaseException:
            # Disconnecting is the only other way to keep the transaction from committing.
            self.driver.terminate()
            raise
