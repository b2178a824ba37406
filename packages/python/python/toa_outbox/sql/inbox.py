"""Idempotent consumers: a handler's writes commit atomically with a deduplication record."""

from __future__ import annotations

import math
from typing import Any

from ..identity import record_id
from .database import Table, ignore_mysql_error, is_storable

_MAX_KEY_BYTES = 768
_MS_PER_DAY = 86_400_000
_ER_NO_SUCH_TABLE = 1146
_ER_CANT_CHANGE_TX_CHARACTERISTICS = 1568

_COLUMNS = {
    "postgres": "SELECT attname FROM pg_attribute WHERE attrelid = to_regclass('{table}') "
    "AND attnum > 0 AND NOT attisdropped",
    "mysql": "SHOW COLUMNS FROM {table}",
    "sqlite": "SELECT name FROM pragma_table_info('{name}')",
}

_CREATE_INDEX = "CREATE INDEX IF NOT EXISTS {name}_handled ON {table} (handled_at)"
_CREATE = {
    # Without the lock, concurrent CREATE TABLE IF NOT EXISTS statements can fail.
    "postgres": [
        "DO $$ BEGIN PERFORM pg_advisory_xact_lock(hashtext('toa-outbox inbox')); "
        'CREATE TABLE IF NOT EXISTS {table} (message_key varchar(768) COLLATE "C" PRIMARY KEY, '
        "handled_at bigint NOT NULL DEFAULT {now}); " + _CREATE_INDEX + "; END $$"
    ],
    "mysql": [
        (
            "CREATE TABLE IF NOT EXISTS {table} (message_key varchar(768) PRIMARY KEY, "
            "handled_at bigint NOT NULL DEFAULT {now}, KEY {name}_handled (handled_at)) "
            "ENGINE InnoDB /*!80017 COLLATE utf8mb4_0900_bin */ /*M! COLLATE utf8mb4_nopad_bin */"
        )
    ],
    "sqlite": [
        (
            "CREATE TABLE IF NOT EXISTS {table} (message_key text PRIMARY KEY, "
            "handled_at integer NOT NULL DEFAULT {now}) STRICT, WITHOUT ROWID"
        ),
        _CREATE_INDEX,
    ],
}


class Inbox:
    """Deduplicates messages, so that each consumer processes a message once."""

    def __init__(self, table: str) -> None:
        self.table = table
        """The inbox table, with one row per consumer and processed message."""

    @classmethod
    def open(cls, connection: Any, *, table: str = "inbox") -> Inbox:
        """Opens the inbox, creating its table if needed. Call this once at startup, then commit.

        Raises:
            RuntimeError: The table is missing, and creating it would commit a MySQL transaction.
            ValueError: The name is invalid, or the table exists and is not an inbox.
        """
        inbox = Table(connection, table)
        names = {"table": inbox.quoted, "name": inbox.unqualified, "now": inbox.now}
        columns = set()
        with ignore_mysql_error(_ER_NO_SUCH_TABLE):
            columns = {row[0] for row in inbox.query(_COLUMNS[inbox.dialect].format(**names))}
        if not columns:
            if inbox.dialect == "mysql":
                _require_no_transaction(inbox)
            for statement in _CREATE[inbox.dialect]:
                inbox.query(statement.format(**names))
        elif columns != {"message_key", "handled_at"}:
            raise ValueError(
                f"Table {table} cannot be the inbox because it has other columns. "
                'Choose another name: Inbox.open(connection, table="handled").'
            )
        return cls(table)

    def claim(self, connection: Any, consumer: str, message: Any) -> bool:
        """Records the message in the connection's transaction. Returns False for a duplicate.

        If the result is True, process the message in the same transaction. Either way, acknowledge
        it after the commit. `consumer` and `message` are as for `toa_outbox.Inbox.once`.

        Raises:
            MissingId: The message has no id or label to deduplicate by.
            RuntimeError: The connection is not in a transaction.
            ValueError: The consumer name is invalid, or the key cannot be stored.
        """
        key = record_id(consumer, message)
        if not is_storable(key) or len(key.encode()) > _MAX_KEY_BYTES:
            raise ValueError(f"The inbox key must be at most {_MAX_KEY_BYTES} bytes, without NUL or surrogates.")
        inbox = Table(connection, self.table)
        inbox.require_transaction()
        return inbox.insert({"message_key": key}, unique="message_key")

    def prune(self, connection: Any, *, keep_days: float = 30) -> int:
        """Deletes the records older than `keep_days` (at least 1), and returns their number."""
        if not 1 <= keep_days < math.inf:
            raise ValueError(f"keep_days must be finite and at least 1, got {keep_days}.")
        inbox = Table(connection, self.table)
        # The subquery is evaluated once, which lets PostgreSQL use the index.
        cutoff = f"(SELECT {inbox.now} - {round(keep_days * _MS_PER_DAY)})"
        return inbox.write(f"DELETE FROM {inbox.quoted} WHERE handled_at < {cutoff}")


def _require_no_transaction(inbox: Table) -> None:
    with ignore_mysql_error(_ER_CANT_CHANGE_TX_CHARACTERISTICS):
        inbox.query("SET TRANSACTION READ WRITE")  # fails if a transaction is in progress
        return
    raise RuntimeError("Cannot create the inbox in a transaction, which MySQL would commit. Call Inbox.open first.")
