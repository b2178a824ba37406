"""Writes events to the outbox inside the caller's transaction. `toa-outbox run` delivers them."""

from __future__ import annotations

import os
import random
import re
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, overload
from uuid import UUID

from bson import Binary, Int64
from pymongo.asynchronous.client_session import AsyncClientSession
from pymongo.asynchronous.collection import AsyncCollection
from pymongo.asynchronous.database import AsyncDatabase
from pymongo.client_session import ClientSession
from pymongo.collection import Collection
from pymongo.database import Database
from pymongo.errors import InvalidOperation, OperationFailure

from .transactions import require_async, require_sync, require_transactions

try:
    from opentelemetry import propagate
except ImportError:
    propagate = None  # type: ignore[assignment]

Document = Mapping[str, Any]

_LANES = 128

_UNAUTHORIZED = 13
_NAMESPACE_EXISTS = 48

# Sentinel for an omitted argument, because `before=None` means an insert.
_MISSING: Any = type("Missing", (), {"__repr__": lambda self: "missing"})()


class Outbox:
    """Writes events inside your transactions. With an `AsyncMongoClient`, use `AsyncOutbox`."""

    def __init__(self, rows: Collection[Any]) -> None:
        self.rows = rows
        """The outbox collection."""

    @classmethod
    def open(cls, db: Database[Any], collection: str, *, outbox: str | None = None) -> Outbox:
        """Opens the outbox for a collection, creating it if needed.

        Call this once at startup, outside any transaction.

        Args:
            db: The database that contains the collection.
            collection: The name of the entity collection, such as `orders`.
            outbox: The name of the outbox collection. Defaults to `<collection>_outbox`.

        Raises:
            RuntimeError: MongoDB is a standalone server, which does not support transactions.
            TypeError: `collection` is not a string.
        """
        require_sync(db, "Outbox")
        name = _outbox_name(collection, outbox)
        require_transactions(db.command("hello"))
        with _ignore_exists_or_unauthorized():
            db.create_collection(name, check_exists=False)
        return cls(db[name])

    @overload
    def emit(
        self,
        session: ClientSession,
        name: str,
        payload: Any = None,
        *,
        key: Any = None,
        headers: Document | None = None,
    ) -> UUID: ...

    @overload
    def emit(
        self, session: ClientSession, *, before: Document | None, after: Document, headers: Document | None = None
    ) -> UUID: ...

    def emit(
        self,
        session: ClientSession,
        name: str | None = None,
        payload: Any = None,
        *,
        key: Any = None,
        before: Document | None = _MISSING,
        after: Document = _MISSING,
        headers: Document | None = None,
    ) -> UUID:
        """Writes an event in the session's transaction. It is delivered only if that commits.

        There are two kinds of event:

        - A named event: `emit(session, "placed", order, key=order["_id"])`. The name is 1 to 128
          characters, without whitespace, `*` or `/`, and consumers receive it as the message's
          `type`. The payload is any BSON value. The key is the id of the entity it refers to.
        - An entity change: `emit(session, before=old, after=new)`. For an insert, `before` is None.
          For a delete, `after` is the last state with `_deleted` set to the deletion date. It is
          published as `created`, `updated` or `deleted`, and under custom labels.

        `headers` (strings, numbers and booleans) are attached to every message published for the
        event. If OpenTelemetry is installed, the current trace context is added. Explicit headers
        take precedence.

        Returns:
            The event id. Consumers receive its string form as `message_id`.
        """
        event, row_id = _build_event(name, payload, key, before, after), uuid7()
        self.rows.insert_one(_build_row(row_id, session, event, headers), session=session)
        return row_id


class AsyncOutbox:
    """`Outbox` for services with an `AsyncMongoClient`."""

    def __init__(self, rows: AsyncCollection[Any]) -> None:
        self.rows = rows
        """The outbox collection."""

    @classmethod
    async def open(cls, db: AsyncDatabase[Any], collection: str, *, outbox: str | None = None) -> AsyncOutbox:
        """See `Outbox.open`."""
        require_async(db, "Outbox")
        name = _outbox_name(collection, outbox)
        require_transactions(await db.command("hello"))
        with _ignore_exists_or_unauthorized():
            await db.create_collection(name, check_exists=False)
        return cls(db[name])

    @overload
    async def emit(
        self,
        session: AsyncClientSession,
        name: str,
        payload: Any = None,
        *,
        key: Any = None,
        headers: Document | None = None,
    ) -> UUID: ...

    @overload
    async def emit(
        self, session: AsyncClientSession, *, before: Document | None, after: Document, headers: Document | None = None
    ) -> UUID: ...

    async def emit(
        self,
        session: AsyncClientSession,
        name: str | None = None,
        payload: Any = None,
        *,
        key: Any = None,
        before: Document | None = _MISSING,
        after: Document = _MISSING,
        headers: Document | None = None,
    ) -> UUID:
        """See `Outbox.emit`."""
        event, row_id = _build_event(name, payload, key, before, after), uuid7()
        await self.rows.insert_one(_build_row(row_id, session, event, headers), session=session)
        return row_id


def _outbox_name(collection: str, outbox: str | None) -> str:
    # Otherwise a Collection argument would silently create an outbox named after its repr.
    if not isinstance(collection, str):
        raise TypeError(
            f'Outbox.open expects a collection name, such as "orders", but it is {_describe(collection)}.'
        )
    return outbox or f"{collection}_outbox"


@contextmanager
def _ignore_exists_or_unauthorized() -> Iterator[None]:
    """An insert-only user relies on an administrator to create the collection."""
    try:
        yield
    except OperationFailure as error:
        if error.code not in (_NAMESPACE_EXISTS, _UNAUTHORIZED):
            raise


def _build_row(
    row_id: UUID, session: ClientSession | AsyncClientSession, event: Document, headers: Document | None
) -> dict[str, Any]:
    row = {
        "_id": Binary.from_uuid(row_id),
        "lane": random.randrange(_LANES),
        "published": False,
        "pending": Int64(time.time() * 1000),
        "event": event,
    }
    headers = _with_trace(headers)
    if headers:
        row["headers"] = headers
    if not getattr(session, "in_transaction", False):
        raise InvalidOperation(
            "Cannot emit event: the first argument must be a session in a transaction. "
            "Call emit inside session.with_transaction and pass that session."
        )
    return row


def _build_event(name: str | None, payload: Any, key: Any, before: Document | None, after: Document) -> Document:
    if before is _MISSING and after is _MISSING:
        return {"name": _validate_name(name), "payload": payload, "key": key}
    for field, value in {"name": name, "payload": payload, "key": key}.items():
        if value is not None:
            raise _invalid_argument(
                f"{field} cannot be combined with before and after. "
                "To write both a named event and a change, call emit twice."
            )
    if not isinstance(before, (Mapping, type(None))):
        raise _invalid_argument(f"before must be a document, or None for an insert, but is {_describe(before)}.")
    if not isinstance(after, Mapping):
        raise _invalid_argument(
            f"after must be a document, but is {_describe(after)}. "
            "For a delete, pass the last state with _deleted set to the deletion date."
        )
    return {"origin": before, "state": after}


def _validate_name(name: str | None) -> str:
    if isinstance(name, str) and re.fullmatch(r"[^\s*/]{1,128}", name):
        return name
    rule = '1 to 128 characters without whitespace, "*" or "/", such as "order.placed"'
    raise _invalid_argument(f"name must be {rule}, but is {'missing' if name is None else _describe(name)}.")


def _with_trace(headers: Document | None) -> Document:
    """Returns `headers` with the current trace context added."""
    headers = {} if headers is None else headers
    if not isinstance(headers, Mapping):
        raise _invalid_argument(f'headers must be a document such as {{"tenant": "t1"}}, but is {_describe(headers)}.')
    trace: dict[str, Any] = {}
    if propagate:
        propagate.inject(trace)
    if "traceparent" in headers:
        # The current tracestate does not apply to a traceparent that the caller supplied.
        trace.pop("tracestate", None)
    return {**trace, **headers}


def _describe(value: object) -> str:
    """Describes a value for an error message without including a whole document."""
    if value is None or value is _MISSING or isinstance(value, str):
        return repr(value)
    return f"of type {type(value).__name__}"


def _invalid_argument(reason: str) -> ValueError:
    return ValueError(f"Cannot emit event: {reason}")


_lock = threading.Lock()
_last = 0

if hasattr(os, "register_at_fork"):
    # Forking while another thread holds the lock would deadlock the child.
    os.register_at_fork(before=_lock.acquire, after_in_parent=_lock.release, after_in_child=_lock.release)


def uuid7() -> UUID:
    """Returns a UUIDv7 that is monotonic within this process, even if the clock moves backwards."""
    global _last
    with _lock:
        # 48 bits of Unix milliseconds, then a 12-bit fraction that doubles as a counter.
        _last = ticks = max(_last + 1, time.time_ns() * 4096 // 1_000_000)
    milliseconds, fraction = divmod(ticks, 4096)
    random_bits = int.from_bytes(os.urandom(8), "big") >> 2
    return UUID(int=milliseconds << 80 | 7 << 76 | fraction << 64 | 2 << 62 | random_bits)
