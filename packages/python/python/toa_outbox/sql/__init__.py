"""The outbox and inbox for PostgreSQL, MySQL and SQLite.

Every function takes your `connection`, and leaves the commit or rollback of your transaction to you.
`emit`, `cancel`, `Inbox` and `Endpoints` take:

- A connection or cursor of sqlite3, psycopg, psycopg2, PyMySQL or mysqlclient, a connection of
  MySQL Connector, or a psycopg `Transaction`.
- A SQLAlchemy `Session` or `Connection`, or the transaction that their `begin` returns.
- A Django connection. `toa_outbox.django` looks it up by alias.

`emit_async`, `cancel_async`, `AsyncInbox` and `AsyncEndpoints` take:

- An asyncpg connection.
- A psycopg `AsyncConnection`, `AsyncCursor` or `AsyncTransaction`.
- A SQLAlchemy `AsyncSession` or `AsyncConnection`, or the transaction that their `begin` returns.

Anything else, such as a pool or an `Engine`, raises `TypeError`.
"""

from ..arguments import IdTaken
from ..cancellation import Cancellation
from ..endpoint import Endpoint, new_secret
from ..identity import MissingId
from .endpoints import AsyncEndpoints, Endpoints
from .inbox import AsyncInbox, Inbox
from .outbox import cancel, cancel_async, emit, emit_async

__all__ = [
    "AsyncEndpoints",
    "AsyncInbox",
    "Cancellation",
    "Endpoint",
    "Endpoints",
    "IdTaken",
    "Inbox",
    "MissingId",
    "cancel",
    "cancel_async",
    "emit",
    "emit_async",
    "new_secret",
]
