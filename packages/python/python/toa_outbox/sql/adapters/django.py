"""Django's connections. Statements use its cursors, so that query logs and wrappers see them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from ...private_parts import missing_part
from .base import Result, dialect_named, no_transaction
from .dbapi import DbApiAdapter, read_cursor


class DjangoAdapter(DbApiAdapter):
    def __init__(self, connection: Any) -> None:
        for attribute in "connection", "in_atomic_block":
            if not hasattr(connection, attribute):
                raise missing_part("Django", f"DatabaseWrapper.{attribute}")

        self._connection = connection
        self.dialect = dialect_named(connection.vendor)

    def pin(self) -> None:
        if self._connection.get_autocommit():
            raise no_transaction(f"Make the call inside transaction.atomic(using={self._connection.alias!r})")
        self.driver = self._connection.connection

    async def execute(self, statement: str, values: Sequence[object] = ()) -> Result:
        with self._connection.cursor() as cursor:
            cursor.execute(statement.replace("?", "%s"), values)
            return read_cursor(cursor)

    async def _is_idle(self) -> bool:
        # With autocommit there is nothing to end, and an `atomic` block ends its own transaction.
        if self._connection.get_autocommit() or self._connection.in_atomic_block:
            return False

        self.driver = self._connection.connection
        return await super()._is_idle()
