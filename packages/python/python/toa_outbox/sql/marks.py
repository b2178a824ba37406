"""Ties each write on PostgreSQL to the transaction, or savepoint, in which its call began.

A call first adds its number to a list in a transaction-local setting. The end of the transaction, or
a rollback to an earlier savepoint, removes it. So a write that is conditional on it cannot outlive
either, even if the driver's status is stale, or another thread or task rolls back in between.
"""

from __future__ import annotations

import itertools
import threading
from collections.abc import Iterator
from contextlib import contextmanager

_MARKS = "CAST(nullif(current_setting('toa_outbox.calls', true), '') AS bigint[])"

# Takes the number of the oldest call to keep, and the number to add. Returns no row, which spares
# the driver from reading one.
ADD_MARK = (
    f"SELECT WHERE set_config('toa_outbox.calls', CAST(ARRAY(SELECT n FROM unnest({_MARKS}) n WHERE n >= ?) "
    "|| CAST(? AS bigint) AS text), true) IS NULL"
)
IS_MARKED = f"? = ANY({_MARKS})"

_numbers = itertools.count(1)
# The numbers of the calls in progress, oldest first, by the `id` of their connection.
_running: dict[int, list[int]] = {}
# Reentrant, because the garbage collector can close an abandoned call while the lock is held.
_lock = threading.RLock()


@contextmanager
def number_call(driver: object) -> Iterator[tuple[int, int]]:
    """Yields the values for `ADD_MARK`. Dropping the marks of finished calls keeps the list short."""
    with _lock:
        number = next(_numbers)
        running = _running.setdefault(id(driver), [])
        running.append(number)
        oldest = running[0]

    try:
        yield oldest, number
    finally:
        with _lock:
            running.remove(number)
            if not running:
                del _running[id(driver)]
