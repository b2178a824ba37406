"""Runs statements on the caller's connection, without importing its driver."""

from __future__ import annotations

import inspect
import itertools
import re
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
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

_ER_DUP_ENTRY = 1062
_ER_SP_DOES_NOT_EXIST = 1305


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
        self.now = _NOW[self.dialect]

    def require_transaction(self, action: str) -> None:
        if self._would_autocommit():
            raise RuntimeError(f"Cannot {action}: the connection is in autocommit mode. Begin a transaction first.")

    def _would_autocommit(self) -> bool:
        dbapi = driver = self._connection
        if self._is_sqlalchemy:
            # These differ for async drivers, which SQLAlchemy wraps in a DB-API adapter.
            dbapi, driver = dbapi.connection.dbapi_connection, dbapi.connection.driver_connection
        if self.dialect == "sqlite":
            autocommit = driver.isolation_level is None or getattr(driver, "autocommit", None) is True
            return autocommit and not driver.in_transaction
        if self.dialect == "postgres":
            return dbapi.autocommit and not (hasattr(driver, "info") and driver.info.transaction_status)
        if not (driver.get_autocommit() if hasattr(driver, "get_autocommit") else driver.autocommit):
            return False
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
            return [tuple(row.values() if isinstance(row, Mapping) else row) for row in rows]

    def write(self, statement: str, *values: object) -> int:
        """Returns the number of affected rows."""
        with closing(self._execute(statement, values)) as result:
            if result.rowcount < 0:
                raise RuntimeError("The driver reported no row count. Pipeline mode is not supported.")
            return int(result.rowcount)

    def insert(self, row: Mapping[str, object], unique: str | None = None) -> bool:
        """Returns False if the value of column `unique` is taken. The transaction stays usable."""
        insert, marks = f"INSERT INTO {self.quoted} ({', '.join(row)})", ", ".join("?" * len(row))
        if unique and self.dialect != "mysql":
            # With ON CONFLICT alone, the trigger would use up a sequence number for a duplicate.
            absent = f"NOT EXISTS (SELECT 1 FROM {self.quoted} WHERE {unique} = ?)"
            statement = f"{insert} SELECT {marks} WHERE {absent} ON CONFLICT ({unique}) DO NOTHING"
            return self.write(statement, *row.values(), row[unique]) > 0
        with ignore_mysql_error(_ER_DUP_ENTRY):
            return self.write(f"{insert} VALUES ({marks})", *row.values()) > 0
        return False

    def _execute(self, statement: str, values: tuple[object, ...]) -> Any:
        if self._is_sqlalchemy:
            from sqlalchemy import text

            numbers = itertools.count()
            statement = re.sub(r"\?", lambda _: f":p{next(numbers)}", statement)
            return self._connection.execute(text(statement), {f"p{n}": value for n, value in enumerate(values)})
        cursor = self._connection.cursor()
        cursor.execute(statement if self.dialect == "sqlite" else statement.replace("?", "%s"), values)
        return cursor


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
def ignore_mysql_error(code: int) -> Iterator[None]:
    try:
        yield
    except Exception as error:
        # SQLAlchemy keeps the driver's error in `orig`.
        cause = getattr(error, "orig", None) or error
        if cause.args[:1] != (code,) and getattr(cause, "errno", None) != code:
            raise


def is_storable(text: str) -> bool:
    """PostgreSQL rejects NUL, and UTF-8 cannot encode surrogates."""
    return not re.search(r"[\0\ud800-\udfff]", text)
