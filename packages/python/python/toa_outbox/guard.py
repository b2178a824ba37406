"""Confines writes to the transaction that they were started in.

The driver decides whether a command is part of a transaction only when it sends it. If another
branch of `asyncio.gather` has raised by then, the write would autocommit, or join the retry.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from pymongo import AsyncMongoClient, MongoClient, WriteConcern
from pymongo.errors import InvalidOperation

from .private_parts import missing_part

# A transaction cannot start if it inherits `w=0` from the client.
_ACKNOWLEDGED = WriteConcern(1)


class TransactionGuard(Mapping[str, Any]):
    """An empty document that cannot be encoded once the session's transaction has ended.

    Pass it as the `comment` of each command. The driver encodes a command after it has added the
    transaction, so a command that passes the check has the right one.
    """

    def __init__(self, session: Any, method: str, subject: str = "event") -> None:
        if getattr(session, "has_ended", False):
            raise _transaction_has_ended(method, subject)
        if not getattr(session, "in_transaction", False):
            raise InvalidOperation(
                f"Cannot {method} {subject}: the first argument must be a session in a transaction. "
                f"Call {method} inside session.with_transaction and pass that session."
            )

        self._transaction = _current_transaction(session)
        self._session = session
        self._method = method
        self._subject = subject
        self._is_armed = True

    def __enter__(self) -> TransactionGuard:
        return self

    def __exit__(self, *_: object) -> None:
        # A command listener may keep the command and read it later.
        self._is_armed = False

    def options(self) -> dict[str, Any]:
        """Returns the keyword arguments for one operation."""
        # Fail early if possible, because a command that is never sent makes a new transaction retry.
        self._check()
        return {"session": self._session, "comment": self}

    def _check(self) -> None:
        if not self._session.in_transaction or _current_transaction(self._session) is not self._transaction:
            raise _transaction_has_ended(self._method, self._subject)

    def __iter__(self) -> Iterator[str]:
        if self._is_armed:
            self._check()
        return iter(())

    def __len__(self) -> int:
        return 0

    def __getitem__(self, name: str) -> Any:
        raise KeyError(name)


def _transaction_has_ended(method: str, subject: str) -> InvalidOperation:
    return InvalidOperation(
        f"Cannot {method} {subject}: its transaction has ended. "
        f"Wait for {method} before the transaction commits or aborts."
    )


def require_transaction_identity(client: MongoClient[Any]) -> None:
    """Raises unless the guard can tell two transactions apart. Empty ones send no command."""
    with client.start_session() as session:
        with session.start_transaction(write_concern=_ACKNOWLEDGED):
            first = _current_transaction(session)
        with session.start_transaction(write_concern=_ACKNOWLEDGED):
            _require_other_transaction(session, first)


async def require_transaction_identity_async(client: AsyncMongoClient[Any]) -> None:
    """See `require_transaction_identity`."""
    async with client.start_session() as session:
        async with await session.start_transaction(write_concern=_ACKNOWLEDGED):
            first = _current_transaction(session)
        async with await session.start_transaction(write_concern=_ACKNOWLEDGED):
            _require_other_transaction(session, first)


def _require_other_transaction(session: object, previous: object) -> None:
    if _current_transaction(session) is previous:
        raise missing_part("pymongo", "a new ClientSession._transaction.opts for each transaction")


def _current_transaction(session: Any) -> object:
    """pymongo has no public transaction identity, but creates new options for each transaction."""
    try:
        return session._transaction.opts
    except AttributeError:
        raise missing_part("pymongo", "ClientSession._transaction.opts") from None
