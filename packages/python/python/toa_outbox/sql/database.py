"""Builds the statements for each dialect, and runs them through an adapter."""

from __future__ import annotations

import base64
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import Any

from ..arguments import describe
from .adapters.base import Adapter, Result, T, no_transaction
from .errors import ignore_mysql_error
from .marks import ADD_MARK, IS_MARKED, number_call
from .status import would_mysql_autocommit

# The database's clock, in Unix milliseconds.
_NOW = {
    "postgres": "(floor(extract(epoch FROM clock_timestamp()) * 1000)::bigint)",
    "mysql": "(timestampdiff(MICROSECOND, '1970-01-01', utc_timestamp(3)) DIV 1000)",
    "sqlite": "(CAST(round((julianday('now') - 2440587.5) * 86400000) AS integer))",
}

# The connection's character set could alter non-ASCII text and bytes, so those are sent in base64.
_DECODE = {
    "postgres": "convert_from(decode(?, 'base64'), 'UTF8')",
    "mysql": "CONVERT(from_base64(?) USING utf8mb4)",
}
_DECODE_BYTES = {"postgres": "decode(?, 'base64')", "mysql": "from_base64(?)"}

# Reads a column as UTF-8 bytes if the connection has a character set, which could alter text. This
# also bypasses the connection's JSON codecs.
_SELECT_TEXT = {
    "postgres": "convert_to(CAST({} AS text), 'UTF8')",
    "mysql": "CAST({} AS binary)",
    "sqlite": "{}",
}

# Skips a repeated event before PostgreSQL's trigger numbers it, and before ON CONFLICT can fail on a
# row that the relay updated after the snapshot. Under SERIALIZABLE, the subquery does not run: its
# predicate lock would abort unrelated transactions. A scheduled row may have been cancelled since
# the snapshot, so only ON CONFLICT can tell if it exists.
_MAY_BE_NEW = (
    "(current_setting('transaction_isolation') = 'serializable' "
    "OR NOT EXISTS (SELECT 1 FROM {table} WHERE event_id = ? AND not_before IS NULL))"
)

_TABLE_NAME = re.compile(r"([a-z0-9_-]{1,63}\.)?[a-z_][a-z0-9_]{0,39}")

_JSON_COLUMNS = ("headers", "payload")
# As a json parameter, the text would be encoded again by the connection's JSON codec.
_AS_JSON = "CAST(CAST(? AS text) AS json)"

_ER_DUP_ENTRY = 1062
# HANDLER is not supported (1031, 1064, 1235), or not with column privileges (1142), an index of
# another name (1176), locked tables (1192) or a view (1347).
_HANDLER_UNAVAILABLE = (1031, 1064, 1142, 1176, 1192, 1235, 1347)


class Table:
    """A table on a connection. Statements use `?` placeholders."""

    def __init__(self, adapter: Adapter, name: str) -> None:
        if not isinstance(name, str) or not _TABLE_NAME.fullmatch(name):
            raise ValueError(
                "table must be [schema.]table in lowercase letters, digits and underscores, with at most 63 and 40 "
                f"characters, but is {describe(name)}. Only the schema may have hyphens, or start with a digit."
            )

        self._adapter = adapter
        self.dialect = adapter.dialect
        if self.dialect == "sqlite" and "." in name:
            raise ValueError(f"table must not have a schema on SQLite, but is {name!r}.")

        self.quoted = quote(name, self.dialect)
        self.unqualified = name.rpartition(".")[2]
        self.now = _NOW[self.dialect]

    async def in_transaction(self, work: Callable[[], Awaitable[T]]) -> T:
        """Runs `work`, which may `insert` and `delete`. On PostgreSQL, those complete the check."""
        if self.dialect == "postgres":
            with number_call(self._adapter.driver) as (oldest, number):
                self._call_number = number
                await self.write(ADD_MARK, oldest, number)
                return await work()

        if self.dialect == "mysql":
            if await would_mysql_autocommit(self._adapter):
                raise no_transaction()
        elif not self._adapter.driver.in_transaction:
            # Whether sqlite3 begins one before a write depends on several settings, so try it.
            await self.write(f"DELETE FROM {self.quoted} WHERE false")
            if not self._adapter.driver.in_transaction:
                raise no_transaction()

        return await work()

    def as_bytes(self, column: str) -> str:
        """Selects a text or JSON column for `to_bytes`."""
        return f"{_SELECT_TEXT[self.dialect].format(column)} AS {column}"

    async def query(self, statement: str, *values: object) -> Sequence[tuple[Any, ...]]:
        return (await self._execute(statement, values)).rows

    async def write(self, statement: str, *values: object) -> int:
        """Returns the number of affected rows."""
        count = (await self._execute(statement, values)).row_count
        if count < 0:
            raise RuntimeError("The driver reported no row count. Pipeline mode is not supported.")
        return count

    async def find_event(self, event_id: str, condition: str = "true") -> int | None:
        """Returns the primary key of the event if it matches `condition`. For MySQL.

        Under SERIALIZABLE, a SELECT of a missing id locks the gap and blocks other inserts, and no
        variable shows the level of the current transaction. HANDLER reads lock nothing at any level.
        """
        with ignore_mysql_error(*_HANDLER_UNAVAILABLE):
            await self.query(f"HANDLER {self.quoted} OPEN AS toa_outbox")
            try:
                read = f"HANDLER toa_outbox READ `{self.unqualified}_by_event` = (?) WHERE {condition}"
                return await self._read_id(read, event_id)
            finally:
                # This fails only if the connection is lost, which must not hide the first error.
                with suppress(Exception):
                    await self.query("HANDLER toa_outbox CLOSE")

        return await self._read_id(f"SELECT id FROM {self.quoted} WHERE event_id = ? AND {condition}", event_id)

    async def _read_id(self, statement: str, *values: object) -> int | None:
        result = await self._execute(statement, values)
        if not result.rows:
            return None
        return int(result.rows[0][result.columns.index("id")])

    async def insert(self, row: Mapping[str, object], unique: str | None = None) -> bool:
        """Returns False if the value of column `unique` is taken. The transaction stays usable."""
        insert = _build_insert(self.quoted, tuple(row), self.dialect)
        values = list(row.values())

        if self.dialect == "mysql":
            with ignore_mysql_error(_ER_DUP_ENTRY):
                return await self.write(insert, *values) > 0
            return False

        on_conflict = f" ON CONFLICT ({unique}) DO NOTHING" if unique else ""
        if self.dialect == "sqlite":
            return await self.write(insert + on_conflict, *values) > 0

        condition = "true"
        if unique == "event_id":
            condition = _MAY_BE_NEW.format(table=self.quoted)
            values.append(row[unique])
        return await self.write_marked(f"{insert} WHERE {condition}", values, on_conflict)

    async def delete(self, condition: str, *values: object) -> bool:
        """Returns True if a row matched."""
        return await self.write_marked(f"DELETE FROM {self.quoted} WHERE {condition}", values)

    async def write_marked(self, statement: str, values: Sequence[object], suffix: str = "") -> bool:
        """Runs a statement that ends in a WHERE clause, if the call's transaction is still open."""
        if self.dialect != "postgres":
            return await self.write(statement + suffix, *values) > 0

        is_written = await self.write(f"{statement} AND {IS_MARKED}{suffix}", *values, self._call_number) > 0
        if not is_written and not await self.query(f"SELECT 1 WHERE {IS_MARKED}", self._call_number):
            raise no_transaction()
        return is_written

    async def _execute(self, statement: str, values: tuple[object, ...]) -> Result:
        if self.dialect in _DECODE:
            statement, values = _bind_as_ascii(statement, values, self.dialect)
        return await self._adapter.execute(statement, values)


@lru_cache
def _build_insert(table: str, columns: tuple[str, ...], dialect: str) -> str:
    """On PostgreSQL, the statement can take a WHERE clause."""
    insert = f"INSERT INTO {table} ({', '.join(columns)})"
    if dialect != "postgres":
        # SQLite would copy the row of a SELECT to a temporary table, because the outbox has triggers.
        return f"{insert} VALUES ({', '.join('?' for _ in columns)})"

    marks = (_AS_JSON if column in _JSON_COLUMNS else "?" for column in columns)
    return f"{insert} SELECT {', '.join(marks)}"


def quote(name: str, dialect: str) -> str:
    mark = "`" if dialect == "mysql" else '"'
    return mark + name.replace(".", f"{mark}.{mark}") + mark


def to_bytes(value: Any) -> bytes:
    return value.encode() if isinstance(value, str) else bytes(value or b"")


def _bind_as_ascii(statement: str, values: tuple[object, ...], dialect: str) -> tuple[str, tuple[object, ...]]:
    """Encodes bytes and non-ASCII text in base64, and makes their placeholders decode them."""
    marks = []
    bound = []
    for value in values:
        if isinstance(value, bytes):
            marks.append(_DECODE_BYTES[dialect])
            value = base64.b64encode(value).decode()
        elif isinstance(value, str) and not value.isascii():
            marks.append(_DECODE[dialect])
            value = base64.b64encode(value.encode()).decode()
        else:
            marks.append("?")
        bound.append(value)

    return _replace_marks(statement, tuple(marks)), tuple(bound)


@lru_cache
def _replace_marks(statement: str, marks: tuple[str, ...]) -> str:
    remaining = iter(marks)
    return re.sub(r"\?", lambda _: next(remaining), statement)
