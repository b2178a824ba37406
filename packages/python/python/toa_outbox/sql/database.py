"""Runs statements on the caller's connection, without importing its driver."""

from __future__ import annotations

import base64
import inspect
import itertools
import re
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from typing import Any

from ..arguments import describe

# Keyed by the driver's top-level module, or by the name of the SQLAlchemy dialect.
_DIALECTS = {
    **dict.fromkeys(["postgresql", "psycopg", "psycopg2"], "postgres"),
    **dict.fromkeys(["mysql", "mariadb", "pymysql", "MySQLdb"], "mysql"),
    **dict.fromkeys(["sqlite", "sqlite3"], "sqlite"),
}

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

# This setting ends with the transaction. A write that is conditional on it cannot autocommit, even
# if the driver's status is stale, or another thread or task rolls back in between.
_MARK_TRANSACTION = "SELECT set_config('toa_outbox.in_transaction', 'on', true)"
_IS_MARKED = "current_setting('toa_outbox.in_transaction', true) = 'on'"

# Skips a repeated event before PostgreSQL's trigger numbers it, and before ON CONFLICT can fail on a
# row that the relay updated after the snapshot. Under SERIALIZABLE, the subquery does not run: its
# predicate lock would abort unrelated transactions. A scheduled row may have been cancelled since
# the snapshot, so only ON CONFLICT can tell if it exists.
_MAY_BE_NEW = (
    "(current_setting('transaction_isolation') = 'serializable' "
    "OR NOT EXISTS (SELECT 1 FROM {table} WHERE event_id = ? AND not_before IS NULL))"
)

_JSON_COLUMNS = ("headers", "payload")

_UNDEFINED_COLUMN = "42703"
_ER_BAD_FIELD_ERROR = 1054
_ER_DUP_ENTRY = 1062
_ER_SP_DOES_NOT_EXIST = 1305
# HANDLER is not supported (1031, 1064, 1235), or not with column privileges (1142), an index of
# another name (1176), locked tables (1192) or a view (1347).
_HANDLER_UNAVAILABLE = (1031, 1064, 1142, 1176, 1192, 1235, 1347)


class Table:
    """A table on a connection. Statements use `?` placeholders."""

    def __init__(self, connection: Any, name: str) -> None:
        if not isinstance(name, str) or not re.fullmatch(r"([a-z_][a-z0-9_]{0,62}\.)?[a-z_][a-z0-9_]{0,39}", name):
            raise ValueError(
                "table must be [schema.]table in lowercase letters, digits and underscores, not starting with a "
                f"digit, with at most 63 and 40 characters, but is {describe(name)}."
            )
        self._connection, self.dialect = _resolve(connection)
        self._is_sqlalchemy = hasattr(self._connection, "exec_driver_sql")
        if self.dialect == "sqlite" and "." in name:
            raise ValueError(f"table must not have a schema on SQLite, but is {name!r}.")
        quote = "`" if self.dialect == "mysql" else '"'
        self.quoted = ".".join(quote + part + quote for part in name.split("."))
        self.unqualified = name.rpartition(".")[2]
        self.now = _NOW[self.dialect]

    def require_transaction(self) -> None:
        """Must precede `insert` and `delete`. On PostgreSQL, they complete the check."""
        if self.dialect == "postgres":
            self.write(_MARK_TRANSACTION)
        elif self._would_autocommit():
            raise _no_transaction()

    def _would_autocommit(self) -> bool:
        dbapi = driver = self._connection
        if self._is_sqlalchemy:
            # These differ for async drivers, which SQLAlchemy wraps in a DB-API adapter.
            dbapi, driver = dbapi.connection.dbapi_connection, dbapi.connection.driver_connection
        if self.dialect == "sqlite":
            # aiosqlite keeps the sqlite3 connection in `_conn`.
            mode = getattr(getattr(driver, "_conn", driver), "autocommit", None)
            if mode is False:
                # This mode does not begin another transaction after SQLite rolls back on an error.
                return not driver.in_transaction
            is_autocommit = mode is True or driver.isolation_level is None
        else:
            is_autocommit = driver.get_autocommit() if hasattr(driver, "get_autocommit") else driver.autocommit
        if not is_autocommit:
            return False
        if dbapi is not driver:
            raise RuntimeError(
                "An async MySQL or SQLite connection must not be in autocommit mode, even after BEGIN, because "
                "another task could roll back just before the write. Use the driver's default isolation level, "
                "or autocommit=False."
            )
        if self.dialect == "sqlite":
            return not driver.in_transaction
        # Not every driver reports the status. Outside a transaction, MySQL discards the savepoint.
        with ignore_mysql_error(_ER_SP_DOES_NOT_EXIST):
            self.query("SAVEPOINT toa_outbox")
            self.query("RELEASE SAVEPOINT toa_outbox")
            return False
        return True

    def query(self, statement: str, *values: object) -> list[tuple[Any, ...]]:
        """Returns the rows as tuples, whatever the connection's row factory is."""
        with closing(self._execute(statement, values)) as result:
            rows = result.fetchall() if statement.startswith(("SELECT", "SHOW")) else []
            return [_to_tuple(row) for row in rows]

    def write(self, statement: str, *values: object) -> int:
        """Returns the number of affected rows."""
        with closing(self._execute(statement, values)) as result:
            if result.rowcount < 0:
                raise RuntimeError("The driver reported no row count. Pipeline mode is not supported.")
            return int(result.rowcount)

    def find_event(self, event_id: str, condition: str = "true") -> int | None:
        """Returns the primary key of the event if it matches `condition`. For MySQL.

        Under SERIALIZABLE, a SELECT of a missing id locks the gap and blocks other inserts, and no
        variable shows the level of the current transaction. HANDLER reads lock nothing at any level.
        """
        with ignore_mysql_error(*_HANDLER_UNAVAILABLE):
            self.query(f"HANDLER {self.quoted} OPEN AS toa_outbox")
            try:
                read = f"HANDLER toa_outbox READ `{self.unqualified}_by_event` = (?) WHERE {condition}"
                return self._read_id(read, event_id)
            finally:
                # This fails only if the connection is lost, which must not hide the first error.
                with suppress(Exception):
                    self.query("HANDLER toa_outbox CLOSE")
        return self._read_id(f"SELECT id FROM {self.quoted} WHERE event_id = ? AND {condition}", event_id)

    def _read_id(self, statement: str, *values: object) -> int | None:
        with closing(self._execute(statement, values)) as result:
            names = [*result.keys()] if self._is_sqlalchemy else [column[0] for column in result.description]
            return next((int(_to_tuple(row)[names.index("id")]) for row in result.fetchall()), None)

    def insert(self, row: Mapping[str, object], unique: str | None = None) -> bool:
        """Returns False if the value of column `unique` is taken. The transaction stays usable."""
        insert, values = f"INSERT INTO {self.quoted} ({', '.join(row)})", [*row.values()]
        is_postgres = self.dialect == "postgres"
        marks = ", ".join("CAST(? AS json)" if is_postgres and column in _JSON_COLUMNS else "?" for column in row)
        if self.dialect == "mysql":
            with ignore_mysql_error(_ER_DUP_ENTRY):
                return self.write(f"{insert} VALUES ({marks})", *values) > 0
            return False
        condition = "true"
        if is_postgres and unique == "event_id":
            condition = _MAY_BE_NEW.format(table=self.quoted)
            values.append(row[unique])
        if unique:
            condition += f" ON CONFLICT ({unique}) DO NOTHING"
        return self._write_where(f"{insert} SELECT {marks}", condition, *values)

    def delete(self, condition: str, *values: object) -> bool:
        """Returns True if a row matched."""
        return self._write_where(f"DELETE FROM {self.quoted}", condition, *values)

    def _write_where(self, statement: str, condition: str, *values: object) -> bool:
        if self.dialect != "postgres":
            return self.write(f"{statement} WHERE {condition}", *values) > 0
        is_written = self.write(f"{statement} WHERE {_IS_MARKED} AND {condition}", *values) > 0
        if not is_written and not self.query(f"SELECT 1 WHERE {_IS_MARKED}"):
            raise _no_transaction()
        return is_written

    def _execute(self, statement: str, values: tuple[object, ...]) -> Any:
        if self.dialect in _DECODE:
            statement, values = _bind_as_ascii(statement, values, self.dialect)
        if self._is_sqlalchemy:
            from sqlalchemy import text

            numbers = itertools.count()
            statement = re.sub(r"\?", lambda _: f":p{next(numbers)}", statement)
            return self._connection.execute(text(statement), {f"p{n}": value for n, value in enumerate(values)})
        cursor = self._connection.cursor()
        # psycopg would leave frequent statements prepared. A custom cursor may lack the option.
        options = {"prepare": False} if type(cursor).__module__.partition(".")[0] == "psycopg" else {}
        cursor.execute(statement if self.dialect == "sqlite" else statement.replace("?", "%s"), values, **options)
        return cursor


def _to_tuple(row: Any) -> tuple[Any, ...]:
    return tuple(row.values() if isinstance(row, Mapping) else row)


def _bind_as_ascii(statement: str, values: tuple[object, ...], dialect: str) -> tuple[str, tuple[object, ...]]:
    """Encodes bytes and non-ASCII text in base64, and makes their placeholders decode them."""
    marks, bound = [], []
    for value in values:
        mark = _DECODE_BYTES[dialect] if isinstance(value, bytes) else "?"
        if isinstance(value, str) and not value.isascii():
            mark, value = _DECODE[dialect], value.encode()
        marks.append(mark)
        bound.append(base64.b64encode(value).decode() if isinstance(value, bytes) else value)
    return re.sub(r"\?", lambda _: marks.pop(0), statement), tuple(bound)


def _no_transaction() -> RuntimeError:
    return RuntimeError(
        "The connection is not in a transaction, so the write could not be rolled back. Turn autocommit off "
        "or begin a transaction, and do not end it before the call returns."
    )


def _resolve(source: Any) -> tuple[Any, str]:
    """Returns the connection behind a cursor or session, and its dialect."""
    connection = source
    if hasattr(source, "fetchone"):
        connection = getattr(source, "connection", None)
    elif hasattr(source, "get_bind") and not inspect.iscoroutinefunction(source.commit):
        connection = source.connection()
    if hasattr(connection, "commit") and not inspect.iscoroutinefunction(connection.commit):
        modules = [base.__module__.partition(".")[0] for base in type(connection).__mro__]
        for name in [connection.dialect.name] if hasattr(connection, "exec_driver_sql") else modules:
            if name in _DIALECTS:
                return connection, _DIALECTS[name]
    raise TypeError(
        "Expected a DB-API connection or cursor, or a SQLAlchemy Connection or Session, for PostgreSQL, MySQL or "
        f"SQLite, got {type(source).__name__}. A pool or an Engine would run outside your transaction. "
        "With async SQLAlchemy, use run_sync."
    )


@contextmanager
def ignore_mysql_error(*codes: int) -> Iterator[None]:
    try:
        yield
    except Exception as error:
        if not any(code in codes for code in _error_codes(error)):
            raise


def is_missing_column(error: Exception) -> bool:
    # SQLite has only a message for this.
    return any(
        code in (_UNDEFINED_COLUMN, _ER_BAD_FIELD_ERROR) or " has no column named " in str(code)
        for code in _error_codes(error)
    )


def _error_codes(error: Exception) -> tuple[object, ...]:
    """Returns the values in which the various drivers identify an error."""
    # SQLAlchemy keeps the driver's error in `orig`.
    cause = getattr(error, "orig", None) or error
    return (*cause.args[:1], *(getattr(cause, name, None) for name in ("errno", "sqlstate", "pgcode")))


def is_storable(text: str) -> bool:
    """PostgreSQL rejects NUL, and UTF-8 cannot encode surrogates."""
    return not re.search(r"[\0\ud800-\udfff]", text)
