"""Reads and empties SQL outboxes and inboxes."""

from __future__ import annotations

import json
import re
from collections import defaultdict
from datetime import timedelta
from typing import Any

from ..sql import inbox
from ..sql.adapters import adapt
from ..sql.adapters.base import Adapter, Operation, T
from ..sql.database import Table, quote, to_bytes
from ..sql.rows import EPOCH
from ..tenants import split_tenant

# The pools by class name, each with the method that lends a connection, and whether it is async.
_POOLS = {
    "Engine": ("connect", False),
    "AsyncEngine": ("connect", True),
    "ConnectionPool": ("connection", False),
    "AsyncConnectionPool": ("connection", True),
    "Pool": ("acquire", True),
}

# Lists the table and column names of a schema. NULL stands for the default one.
_LIST_COLUMNS = {
    "postgres": "SELECT relname, attname FROM pg_class JOIN pg_attribute ON attrelid = pg_class.oid "
    "WHERE relkind IN ('r', 'p') AND attnum > 0 AND NOT attisdropped "
    "AND coalesce(relnamespace = to_regnamespace({schema}), {schema} IS NULL AND pg_table_is_visible(pg_class.oid))",
    "mysql": "SELECT table_name, column_name FROM information_schema.columns "
    "WHERE table_schema = coalesce({schema}, database())",
    "sqlite": "SELECT t.name, c.name FROM sqlite_master t, pragma_table_info(t.name) c "
    "WHERE t.type = 'table' AND t.rootpage > 0",
}

_OUTBOX_COLUMNS = frozenset({"event_id", "msg_key", "not_before", "lane", "state", "delivery"})
_KEYS_COLUMNS = frozenset({"msg_key", "seq", "lane"})
_TEXT_COLUMNS = ("event_id", "name", "payload", "msg_key", "headers", "content_type")
_UUID7 = re.compile(r"[0-9a-f]{8}-[0-9a-f]{4}-7[0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}")


class SqlStore:
    def __init__(self, source: Any, table: str | None) -> None:
        self._source = source
        self._table = table

        pools = (_POOLS[base.__name__] for base in type(source).__mro__ if base.__name__ in _POOLS)
        pool = next(pools, None)
        self._lend: str | None = None
        if pool:
            self._lend, self.is_async = pool
        else:
            self.is_async = adapt(source).is_async

    async def row_ids(self) -> set[Any]:
        async def operation(adapter: Adapter) -> set[Any]:
            outbox = Table(adapter, self._table or "outbox")
            return {row_id for (row_id,) in await outbox.query(f"SELECT id FROM {outbox.quoted}")}

        return await self._run(operation)

    async def events(self, excluded: set[Any]) -> list[dict[str, Any]]:
        async def operation(adapter: Adapter) -> list[dict[str, Any]]:
            outbox = Table(adapter, self._table or "outbox")
            columns = ", ".join(["id", "not_before", "payload_bytes", *map(outbox.as_bytes, _TEXT_COLUMNS)])
            rows = await outbox.query(f"SELECT {columns} FROM {outbox.quoted} ORDER BY id")
            return [_to_event(*values) for row_id, *values in rows if row_id not in excluded]

        return await self._run(operation)

    async def reset(self) -> None:
        async def operation(adapter: Adapter) -> None:
            for table in await _find_tables(adapter, self._table):
                # TRUNCATE would commit on MySQL. The rows of `<outbox>_deliveries` follow their events.
                await adapter.execute(f"DELETE FROM {quote(table, adapter.dialect)}")

        await self._run(operation)

    async def _run(self, operation: Operation[T]) -> T:
        if self._lend is None:
            return await adapt(self._source).run_and_commit(operation)

        lease = getattr(self._source, self._lend)()
        if self.is_async:
            async with lease as connection:
                return await adapt(connection).run_and_commit(operation)
        with lease as connection:
            return await adapt(connection).run_and_commit(operation)


async def _find_tables(adapter: Adapter, only: str | None) -> list[str]:
    """Returns the outboxes, their counters and the inboxes, which it recognizes by their columns."""
    wanted = None if only is None else Table(adapter, only).unqualified
    schema = (only or "").rpartition(".")[0]
    columns = await _list_columns(adapter, schema)
    candidates = [wanted] if wanted else sorted(columns)

    found = []
    for table in candidates:
        # A copy of an outbox, such as an archive, has no deliveries table.
        if columns[table] >= _OUTBOX_COLUMNS and f"{table}_deliveries" in columns:
            found.append(table)
            if columns[f"{table}_keys"] == _KEYS_COLUMNS:
                found.append(f"{table}_keys")
        elif columns[table] == inbox.COLUMNS:
            found.append(table)

    if only and not found:
        raise ValueError(f"Cannot reset {only}: it is not an outbox or an inbox. Check the name and the database.")
    return [f"{schema}.{table}" if schema else table for table in found]


async def _list_columns(adapter: Adapter, schema: str) -> defaultdict[str, set[str]]:
    """Returns the column names of each table in `schema`, or in the default one if that is empty."""
    statement = _LIST_COLUMNS[adapter.dialect].format(schema=f"'{schema}'" if schema else "NULL")
    result = await adapter.execute(statement)

    columns = defaultdict(set)
    for table, column in result.rows:
        columns[to_bytes(table).decode()].add(to_bytes(column).decode())
    return columns


def _to_event(not_before: int | None, payload_bytes: Any, *texts: Any) -> dict[str, Any]:
    """Converts a row back to the arguments of `emit`."""
    event_id, name, payload, key, headers, content_type = (text and to_bytes(text).decode() for text in texts)
    fields = {
        "name": name,
        "payload": json.loads(payload) if payload_bytes is None else bytes(payload_bytes),
        "key": key,
        "content_type": content_type,
        **split_tenant(json.loads(headers) if headers else None),
        "id": None if _UUID7.fullmatch(event_id) else event_id,
        "not_before": None if not_before is None else EPOCH + timedelta(milliseconds=not_before),
    }
    return {field: value for field, value in fields.items() if value is not None}
