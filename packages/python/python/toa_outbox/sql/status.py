"""Asks MySQL for the transaction status, which not every driver reports."""

from __future__ import annotations

from typing import TYPE_CHECKING

from .errors import ignore_mysql_error

if TYPE_CHECKING:
    from .adapters.base import Adapter

_ER_SP_DOES_NOT_EXIST = 1305
_ER_CANT_CHANGE_TX_CHARACTERISTICS = 1568


async def would_mysql_autocommit(adapter: Adapter) -> bool:
    """Returns True if the next write would commit at once."""
    driver = adapter.driver
    has_autocommit = driver.get_autocommit() if hasattr(driver, "get_autocommit") else driver.autocommit
    if not has_autocommit:
        return False

    # Outside a transaction, MySQL discards the savepoint.
    with ignore_mysql_error(_ER_SP_DOES_NOT_EXIST):
        await adapter.execute("SAVEPOINT toa_outbox")
        await adapter.execute("RELEASE SAVEPOINT toa_outbox")
        return False
    return True


async def is_mysql_idle(adapter: Adapter) -> bool:
    """Returns True if no transaction is in progress."""
    with ignore_mysql_error(_ER_CANT_CHANGE_TX_CHARACTERISTICS):
        await adapter.execute("SET TRANSACTION READ WRITE")
        return True
    return False
