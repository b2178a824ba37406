"""Runs an operation for a sync or an async caller, and reports mix-ups of the two."""

from __future__ import annotations

import logging
from collections.abc import Coroutine, Generator
from typing import Any

from .adapters import adapt
from .adapters.base import Adapter, Operation, T, complete

_log = logging.getLogger("toa_outbox")


def call(connection: Any, operation: Operation[T], *, instead: str, in_transaction: bool = True) -> T:
    """Runs `operation`. `instead` names the function to use with an async connection.

    Unless it must run `in_transaction`, a transaction that it begins also ends with it.
    """
    adapter = adapt(connection)
    if adapter.is_async:
        raise TypeError(f"This {type(connection).__name__} is async. Use `await {instead}(...)`.")
    return complete(_start(adapter, operation, in_transaction))


def call_async(
    connection: Any, operation: Operation[T], *, instead: str, what: str, in_transaction: bool = True
) -> Coroutine[Any, Any, T]:
    """Checks the connection at once, and runs `operation` when awaited. `what` describes the call."""
    adapter = adapt(connection)
    if not adapter.is_async:
        raise TypeError(f"This {type(connection).__name__} is not async. Use `{instead}(...)`, without await.")
    return _MustAwait(_start(adapter, operation, in_transaction), what)


def _start(adapter: Adapter, operation: Operation[T], in_transaction: bool) -> Coroutine[Any, Any, T]:
    if not in_transaction:
        return adapter.run_and_commit(operation)

    adapter.pin()
    return adapter.run(operation)


class _MustAwait(Coroutine[Any, Any, T]):
    """Logs an error if it is dropped unawaited. Python only warns, once, and can be told not to."""

    def __init__(self, coroutine: Coroutine[Any, Any, T], what: str) -> None:
        self._coroutine = coroutine
        self._what = what
        self._is_used = False

    def __await__(self) -> Generator[Any, None, T]:
        return self._use().__await__()

    def send(self, value: Any) -> Any:
        return self._use().send(value)

    def throw(self, *error: Any) -> Any:
        return self._use().throw(*error)

    def close(self) -> None:
        self._use().close()

    def _use(self) -> Coroutine[Any, Any, T]:
        self._is_used = True
        return self._coroutine

    def __bool__(self) -> bool:
        # Without this, `if inbox.claim(...)` would process every duplicate.
        raise TypeError(f"{self._what} must be awaited.")

    def __del__(self) -> None:
        if not self._is_used:
            _log.error("%s was never awaited, so it wrote nothing. Add the missing await.", self._what)
