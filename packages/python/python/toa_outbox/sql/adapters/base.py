"""The interface between the SQL statements and the library that runs them."""

from __future__ import annotations

import itertools
import re
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from functools import lru_cache
from typing import Any, NamedTuple, TypeVar

T = TypeVar("T")

# Operations are coroutines, so that they are written once. On a sync adapter, they never suspend.
Operation = Callable[["Adapter"], Awaitable[T]]

# Keyed by the driver's top-level module, the name of the SQLAlchemy dialect or Django's vendor.
DIALECTS = {
    **dict.fromkeys(["postgresql", "psycopg", "psycopg2"], "postgres"),
    **dict.fromkeys(["mysql", "mariadb", "pymysql", "MySQLdb"], "mysql"),
    **dict.fromkeys(["sqlite", "sqlite3"], "sqlite"),
}


class Result(NamedTuple):
    row_count: int
    """The number of rows written, or -1 if the driver does not know."""
    columns: Sequence[str] = ()
    rows: Sequence[tuple[Any, ...]] = ()


class Adapter(ABC):
    """Runs the statements of one call on the caller's connection."""

    is_async = False

    dialect: str
    """`postgres`, `mysql` or `sqlite`."""

    driver: Any
    """The driver's own connection, which MySQL and SQLite ask for its transaction status."""

    @abstractmethod
    async def execute(self, statement: str, values: Sequence[object] = ()) -> Result:
        """Runs a statement with `?` placeholders. Rows are tuples, whatever the row factory is."""

    @abstractmethod
    def pin(self) -> None:
        """Ties the call to the current transaction. Raises if the library knows that there is none.

        This runs when the function is called, which can be long before its result is awaited.
        """

    async def run(self, operation: Operation[T]) -> T:
        """Runs all statements of the call. Override it to guard them against other tasks."""
        return await operation(self)

    async def run_and_commit(self, operation: Operation[T]) -> T:
        """Like `run`, but ends a transaction that the statements began. One of the caller stays open."""
        return await self.run(operation)


def complete(coroutine: Coroutine[Any, Any, T]) -> T:
    """Runs an operation on a sync adapter, without an event loop."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    raise AssertionError("a sync adapter suspended")


@lru_cache
def number_placeholders(statement: str, prefix: str) -> str:
    """Replaces each `?` with `prefix` and its position, from 1."""
    numbers = itertools.count(1)
    return re.sub(r"\?", lambda _: f"{prefix}{next(numbers)}", statement)


def dialect_named(name: str) -> str:
    if name not in DIALECTS:
        raise TypeError(f"Expected a connection to PostgreSQL, MySQL or SQLite, got one to {name}.")
    return DIALECTS[name]


def no_transaction(remedy: str = "Turn autocommit off or begin a transaction") -> RuntimeError:
    return RuntimeError(
        "The connection is not in a transaction, or that has ended, so the write could not be rolled back with "
        f"your data. {remedy}, and do not end it before the call returns."
    )
