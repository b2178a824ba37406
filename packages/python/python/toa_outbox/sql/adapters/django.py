"""Django's connections. Statements use its cursors, so that query logs and wrappers see them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from .base import Adapter, Result, dialect_named, no_transaction
from .dbapi import read_cursor


class DjangoAdapter(Adapter):
    def __init__(self, connection: Any) -> None:
        self._connection, self.dialect = connection, dialect_named(connection.vendor)

    def pin(self) -> None:
        if self._connection.get_autocommit():
            raise no_transaction(f"Make the call inside transaction.atomic(using={self._connection.alias!r})")
        self.driver = self._connection.connection

    async def execute(self, statement: str, values: Sequence[object] = ()) -> Result:
        with self._connection.cursor() as cursor:
            cursor.execute(statement.replace("?", "%s"), values)
            return read_cursor(cursor)
