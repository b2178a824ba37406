"""The outbox and inbox for PostgreSQL, MySQL and SQLite.

Every function takes your `connection`, and never commits or rolls back. It can be:

- A connection or cursor of sqlite3, psycopg, psycopg2, PyMySQL or mysqlclient, or a connection of
  MySQL Connector.
- A SQLAlchemy `Connection` or `Session`. With asyncio, use `await session.run_sync(emit, ...)`.

Anything else, such as a pool or an `Engine`, raises `TypeError`.
"""

from ..arguments import IdTaken
from ..cancellation import Cancellation
from ..identity import MissingId
from .inbox import Inbox
from .outbox import cancel, emit

__all__ = ["Cancellation", "IdTaken", "Inbox", "MissingId", "cancel", "emit"]
