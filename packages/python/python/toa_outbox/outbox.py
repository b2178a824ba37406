"""Writes events to the outbox inside the caller's transaction. `toa-outbox run` delivers them."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from datetime import datetime
from typing import Any, overload

from bson import Int64
from pymongo import ReturnDocument
from pymongo.asynchronous.client_session import AsyncClientSession
from pymongo.asynchronous.collection import AsyncCollection
from pymongo.asynchronous.database import AsyncDatabase
from pymongo.client_session import ClientSession
from pymongo.collection import Collection
from pymongo.database import Database
from pymongo.errors import OperationFailure

from .arguments import MISSING, Document, describe
from .attempts import T, require_no_attempt, run_transaction, run_transaction_async
from .cancellation import DEFAULT_LIMIT_SECONDS, LIMIT_PARAMETER, Cancellation, deletions
from .guard import TransactionGuard, require_transaction_identity, require_transaction_identity_async
from .ids import uuid7
from .rows import (
    COMPARED_FIELDS,
    LOSSLESS,
    EventId,
    Tenant,
    build_event,
    build_row,
    encode_id,
    ordering_key,
    require_same_event,
)
from .transactions import is_unauthorized, require_async, require_sync, require_transactions

_NAMESPACE_EXISTS = 48

# Unauthorized, CommandNotFound, InvalidOptions (mongos), CommandNotSupported, APIStrictError and
# AtlasError (shared tiers).
_UNREADABLE_LIMIT = (13, 59, 72, 115, 323, 8000)


class Outbox:
    """Writes events inside your transactions. With an `AsyncMongoClient`, use `AsyncOutbox`."""

    def __init__(self, rows: Collection[Any], keys: Collection[Any] | None = None, id_field: str = "_id") -> None:
        self.rows = rows
        """The outbox collection."""
        self.keys = keys
        """The collection with one counter per key, or None if the outbox is not ordered."""
        self._id_field = id_field
        self._limit_seconds: int | None = None

    @classmethod
    def open(
        cls,
        db: Database[Any],
        collection: str,
        *,
        outbox: str | None = None,
        ordered: bool = False,
        id_field: str = "_id",
    ) -> Outbox:
        """Opens the outbox for a collection, creating it if needed.

        Call this once at startup, outside any transaction.

        Args:
            db: The database that contains the collection.
            collection: The name of the entity collection, such as `orders`.
            outbox: The name of the outbox collection. Defaults to `<collection>_outbox`. Unless it
                ends in `_outbox`, the relay needs a `[[component]]` that declares it.
            ordered: Numbers the events of each key, so that a sink with `order = "key"` delivers
                them in commit order. Every writer of the outbox must set it. The counters are
                stored in `<outbox>_keys` and must never be deleted. Concurrent transactions that
                emit for the same key conflict, and `with_transaction` retries them.
            id_field: The field of `after` that is the ordering key of a change. It should match the
                first of the relay's `entity_fields`.

        Raises:
            RuntimeError: MongoDB is a standalone server, which does not support transactions, or
                this version of pymongo is not supported.
            TypeError: `db` is not a database of a `MongoClient`, or `collection` is not a string.
        """
        require_sync(db, "Outbox")
        name = _outbox_name(collection, outbox)
        require_transactions(db.command("hello"))
        require_transaction_identity(db.client)

        with _ignore_exists_or_unauthorized():
            db.create_collection(name, check_exists=False)
        if not ordered:
            return cls(db[name])

        keys = db[f"{name}_keys"]
        with _ignore_exists_or_unauthorized():
            db.create_collection(keys.name, check_exists=False)
        return cls(db[name], keys, id_field)

    def transaction(self, work: Callable[[ClientSession], T]) -> T:
        """Calls `work` with a session in a transaction, commits, and returns its result.

        The session is bound, so every operation of the outbox's client joins the transaction even
        without `session=`, such as those of MongoEngine and Beanie. An operation of another client
        raises `InvalidOperation`, unless it is given a session of that client.

        `work` is retried on transient transaction errors, so it must load the documents that it
        changes, and have no other side effects. If it raises, the transaction is aborted.

        Raises:
            InvalidOperation: The caller is in a handler of `Inbox.once`, or in another `work`.
        """

        def checked(session: ClientSession) -> T:
            result = work(session)
            if inspect.isawaitable(result):
                raise TypeError("Outbox.transaction cannot await an async function. Use AsyncOutbox.")
            return result

        require_no_attempt()
        return run_transaction(self.rows.database.client, checked, "its function")

    @overload
    def emit(
        self,
        session: ClientSession,
        name: str,
        payload: Any = None,
        *,
        content_type: str | None = None,
        key: Any = None,
        tenant: Tenant | None = None,
        headers: Document | None = None,
        id: EventId | None = None,
        not_before: datetime | None = None,
    ) -> EventId: ...

    @overload
    def emit(
        self,
        session: ClientSession,
        *,
        before: Document | None,
        after: Document,
        tenant: Tenant | None = None,
        headers: Document | None = None,
        id: EventId | None = None,
        not_before: datetime | None = None,
    ) -> EventId: ...

    def emit(
        self,
        session: ClientSession,
        name: str | None = None,
        payload: Any = None,
        *,
        content_type: str | None = None,
        key: Any = None,
        before: Document | None = MISSING,
        after: Document = MISSING,
        tenant: Tenant | None = None,
        headers: Document | None = None,
        id: EventId | None = None,
        not_before: datetime | None = None,
    ) -> EventId:
        """Writes an event in the session's transaction. It is delivered only if that commits.

        There are two kinds of event:

        - A named event: `emit(session, "placed", order, key=order["_id"])`. The name is 1 to 128
          characters, without whitespace, `*` or `/`, and consumers receive it as the message's
          `type`. The payload is any BSON value, which can also contain UUIDs, decimals, dates,
          enums, dataclasses, and Pydantic models in their JSON form. The key is the id of the entity
          it refers to.
        - An entity change: `emit(session, before=old, after=new)`. For an insert, `before` is None.
          For a delete, `after` is the last state with `_deleted` set to the deletion date. It is
          published as `created`, `updated` or `deleted`, and under custom labels.

        With a `content_type`, such as "application/x-protobuf", the payload of a named event must be
        `bytes`, a `bytearray` or a `memoryview`. It is delivered byte for byte.

        `tenant` names the customer whose endpoints get the event, in the header `toa-tenant`. It is 1
        to 63 bytes, without surrounding whitespace, control characters, `/`, `*`, `,` or quotes. An
        integer, UUID or ObjectId stands for its string form.

        `headers` (strings, numbers and booleans) are attached to every message published for the
        event. If OpenTelemetry is installed, the current trace context is added. Explicit headers
        take precedence.

        In an ordered outbox, the ordering key is `key`, or the `id_field` of `after`. It must be a
        string of 1 to 255 bytes, an ObjectId, a UUID or an integer. An event without one is unordered.

        `id` (a string of 1 to 255 bytes, a UUID or an ObjectId) makes the call idempotent: while the
        outbox retains a row with that id and the same event, nothing is written. The tenant is part of
        the event. The comparison ignores other headers, `not_before` and field order. The default is
        a new UUIDv7.

        `not_before` (an aware datetime, truncated to milliseconds) schedules the event: no sink
        receives it earlier, and `cancel` can delete it. Scheduled events are unordered, even if the
        time is in the past.

        Returns:
            The event id. Consumers receive its string form as `message_id`.

        Raises:
            IdTaken: A different event has this `id`. The transaction can continue.
            InvalidOperation: `session` is not in a transaction, or that ends during the call.
            TypeError: An argument is a coroutine or a future, so an `await` is missing.
            ValueError: An argument is invalid. For a part of the payload, the error names its field.
        """
        codec = self.rows.codec_options
        row_id = uuid7() if id is None else id
        event = build_event(name, payload, content_type, key, before, after, codec)
        row = build_row(row_id, event, tenant, headers, not_before, codec)

        with TransactionGuard(session, "emit") as guard:
            if id is not None:
                # Look it up first, because a duplicate key error would abort the transaction.
                rows = self.rows.with_options(codec_options=LOSSLESS)
                if stored := rows.find_one({"_id": row["_id"]}, COMPARED_FIELDS, **guard.options()):
                    require_same_event(id, row, stored, self.rows.name)
                    return id

            if not_before is None:
                self._assign_sequence(row, event, guard)
            self.rows.insert_one(row, **guard.options())
        return row_id

    def _assign_sequence(self, row: dict[str, Any], event: Document, guard: TransactionGuard) -> None:
        """Gives the row the next number of its key, if the outbox is ordered and the event has a key."""
        if self.keys is None:
            return
        key = ordering_key(event, self._id_field, self.rows.codec_options)
        if key is None:
            return

        counter = self.keys.find_one_and_update({"_id": key}, **_increment(row["lane"]), **guard.options())
        assert counter is not None  # an upsert always returns a document
        row.update(key=key, seq=Int64(counter["seq"]), lane=counter["lane"])

    def cancel(self, session: ClientSession, id: EventId) -> Cancellation:
        """Deletes a scheduled event that is not yet due, in the session's transaction.

        The deletion takes effect only on commit, and the event could become due before that. So the
        result is `CANCELLED` only if the event is due after the latest possible commit: in more
        than 90 seconds, with MongoDB's default `transactionLifetimeLimitSeconds` of 60. That default
        is assumed if the user may not run `getParameter`. An event that is due sooner is deleted
        too, but the result is `MAY_BE_DELIVERED`.

        If the event is already due, is not scheduled or does not exist, nothing changes and the
        result is `MAY_BE_DELIVERED`. The id of a deleted event can be used again.

        Args:
            session: A session in a transaction.
            id: The id that `emit` returned. A UUID and its string form are different ids.

        Raises:
            InvalidOperation: `session` is not in a transaction, or that ends during the call.
            ValueError: `id` is not a valid event id.
        """
        row_id = encode_id(id)
        with TransactionGuard(session, "cancel") as guard:
            if self._limit_seconds is None:
                self._limit_seconds = self._read_limit_seconds()

            for query, result in deletions(row_id, self._limit_seconds):
                if self.rows.delete_one(query, **guard.options()).deleted_count:
                    return result
        return Cancellation.MAY_BE_DELIVERED

    def _read_limit_seconds(self) -> int:
        client = self.rows.database.client
        # Without its own session, the command would join a transaction bound with `session.bind`.
        with client.start_session() as session, _ignore_unreadable_limit():
            reply = client.admin.command({"getParameter": 1, LIMIT_PARAMETER: 1}, session=session)
            return int(reply.get(LIMIT_PARAMETER, DEFAULT_LIMIT_SECONDS))
        return DEFAULT_LIMIT_SECONDS


class AsyncOutbox:
    """`Outbox` for services with an `AsyncMongoClient`."""

    def __init__(
        self, rows: AsyncCollection[Any], keys: AsyncCollection[Any] | None = None, id_field: str = "_id"
    ) -> None:
        self.rows = rows
        """The outbox collection."""
        self.keys = keys
        """The collection with one counter per key, or None if the outbox is not ordered."""
        self._id_field = id_field
        self._limit_seconds: int | None = None

    @classmethod
    async def open(
        cls,
        db: AsyncDatabase[Any],
        collection: str,
        *,
        outbox: str | None = None,
        ordered: bool = False,
        id_field: str = "_id",
    ) -> AsyncOutbox:
        """See `Outbox.open`."""
        require_async(db, "Outbox")
        name = _outbox_name(collection, outbox)
        require_transactions(await db.command("hello"))
        await require_transaction_identity_async(db.client)

        with _ignore_exists_or_unauthorized():
            await db.create_collection(name, check_exists=False)
        if not ordered:
            return cls(db[name])

        keys = db[f"{name}_keys"]
        with _ignore_exists_or_unauthorized():
            await db.create_collection(keys.name, check_exists=False)
        return cls(db[name], keys, id_field)

    async def transaction(self, work: Callable[[AsyncClientSession], Awaitable[T]]) -> T:
        """See `Outbox.transaction`. `work` is an async function."""
        require_no_attempt()
        return await run_transaction_async(self.rows.database.client, work, "its function")

    @overload
    async def emit(
        self,
        session: AsyncClientSession,
        name: str,
        payload: Any = None,
        *,
        content_type: str | None = None,
        key: Any = None,
        tenant: Tenant | None = None,
        headers: Document | None = None,
        id: EventId | None = None,
        not_before: datetime | None = None,
    ) -> EventId: ...

    @overload
    async def emit(
        self,
        session: AsyncClientSession,
        *,
        before: Document | None,
        after: Document,
        tenant: Tenant | None = None,
        headers: Document | None = None,
        id: EventId | None = None,
        not_before: datetime | None = None,
    ) -> EventId: ...

    async def emit(
        self,
        session: AsyncClientSession,
        name: str | None = None,
        payload: Any = None,
        *,
        content_type: str | None = None,
        key: Any = None,
        before: Document | None = MISSING,
        after: Document = MISSING,
        tenant: Tenant | None = None,
        headers: Document | None = None,
        id: EventId | None = None,
        not_before: datetime | None = None,
    ) -> EventId:
        """See `Outbox.emit`."""
        codec = self.rows.codec_options
        row_id = uuid7() if id is None else id
        event = build_event(name, payload, content_type, key, before, after, codec)
        row = build_row(row_id, event, tenant, headers, not_before, codec)

        with TransactionGuard(session, "emit") as guard:
            if id is not None:
                # Look it up first, because a duplicate key error would abort the transaction.
                rows = self.rows.with_options(codec_options=LOSSLESS)
                if stored := await rows.find_one({"_id": row["_id"]}, COMPARED_FIELDS, **guard.options()):
                    require_same_event(id, row, stored, self.rows.name)
                    return id

            if not_before is None:
                await self._assign_sequence(row, event, guard)
            await self.rows.insert_one(row, **guard.options())
        return row_id

    async def _assign_sequence(self, row: dict[str, Any], event: Document, guard: TransactionGuard) -> None:
        """See `Outbox._assign_sequence`."""
        if self.keys is None:
            return
        key = ordering_key(event, self._id_field, self.rows.codec_options)
        if key is None:
            return

        counter = await self.keys.find_one_and_update({"_id": key}, **_increment(row["lane"]), **guard.options())
        assert counter is not None  # an upsert always returns a document
        row.update(key=key, seq=Int64(counter["seq"]), lane=counter["lane"])

    async def cancel(self, session: AsyncClientSession, id: EventId) -> Cancellation:
        """See `Outbox.cancel`."""
        row_id = encode_id(id)
        with TransactionGuard(session, "cancel") as guard:
            if self._limit_seconds is None:
                self._limit_seconds = await self._read_limit_seconds()

            for query, result in deletions(row_id, self._limit_seconds):
                deleted = await self.rows.delete_one(query, **guard.options())
                if deleted.deleted_count:
                    return result
        return Cancellation.MAY_BE_DELIVERED

    async def _read_limit_seconds(self) -> int:
        client = self.rows.database.client
        # Without its own session, the command would join a transaction bound with `session.bind`.
        async with client.start_session() as session:
            with _ignore_unreadable_limit():
                reply = await client.admin.command({"getParameter": 1, LIMIT_PARAMETER: 1}, session=session)
                return int(reply.get(LIMIT_PARAMETER, DEFAULT_LIMIT_SECONDS))
        return DEFAULT_LIMIT_SECONDS


def _outbox_name(collection: str, outbox: str | None) -> str:
    # Otherwise a Collection argument would silently create an outbox named after its repr.
    if not isinstance(collection, str):
        raise TypeError(f'Outbox.open expects a collection name, such as "orders", but it is {describe(collection)}.')
    return outbox or f"{collection}_outbox"


@contextmanager
def _ignore_exists_or_unauthorized() -> Iterator[None]:
    """An insert-only user relies on an administrator to create the collection."""
    try:
        yield
    except OperationFailure as error:
        if error.code != _NAMESPACE_EXISTS and not is_unauthorized(error):
            raise


def _increment(lane: int) -> dict[str, Any]:
    """Returns the arguments that take a key's next sequence number. A new key is assigned `lane`."""
    update = {"$inc": {"seq": Int64(1)}, "$setOnInsert": {"lane": lane}}
    return {"update": update, "upsert": True, "return_document": ReturnDocument.AFTER}


@contextmanager
def _ignore_unreadable_limit() -> Iterator[None]:
    try:
        yield
    except OperationFailure as error:
        if error.code not in _UNREADABLE_LIMIT:
            raise
