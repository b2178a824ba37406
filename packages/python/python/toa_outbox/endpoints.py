"""Stores customers' webhooks in the MongoDB collection that a sink with `endpoints` reads."""

from __future__ import annotations

from typing import Any

from pymongo.asynchronous.client_session import AsyncClientSession
from pymongo.asynchronous.collection import AsyncCollection
from pymongo.asynchronous.database import AsyncDatabase
from pymongo.client_session import ClientSession
from pymongo.collection import Collection
from pymongo.database import Database

from .arguments import Document
from .endpoint import DEFAULT_NAME, Endpoint, build_record, id_taken, validate_id, validate_tenant
from .guard import TransactionGuard, require_transaction_identity, require_transaction_identity_async
from .transactions import require_async, require_sync, require_transactions


class Endpoints:
    """The webhooks that customers register. With an `AsyncMongoClient`, use `AsyncEndpoints`.

    Every method is confined to one tenant, and raises `ValueError` for an invalid argument.
    """

    def __init__(self, records: Collection[Any]) -> None:
        self.records = records
        """The collection, with one document per endpoint."""

    @classmethod
    def open(cls, db: Database[Any], *, collection: str = DEFAULT_NAME) -> Endpoints:
        """Opens the collection that the sink's `endpoints` names. Call this once at startup.

        Raises:
            RuntimeError: MongoDB is a standalone server, or this version of pymongo is not supported.
            TypeError: `db` is not a database of a `MongoClient`.
        """
        require_sync(db, "Endpoints")
        require_transactions(db.command("hello"))
        require_transaction_identity(db.client)
        return cls(db[collection])

    def save(self, session: ClientSession, endpoint: Endpoint) -> None:
        """Creates or updates the endpoint in the session's transaction.

        This also enables an endpoint that the relay has disabled. Other fields of its document are kept.

        Raises:
            IdTaken: Another tenant has this id. The transaction can continue.
            InvalidOperation: `session` is not in a transaction, or that ends during the call.
        """
        foreign, own, update = _plan_save(endpoint)
        with TransactionGuard(session, "save", "endpoint") as guard:
            # Look it up first, because a duplicate key error would abort the transaction.
            if self.records.find_one(foreign, ["_id"], **guard.options()):
                raise id_taken()
            self.records.update_one(own, update, upsert=True, **guard.options())

    def delete(self, session: ClientSession, id: str, *, tenant: str) -> bool:
        """Deletes the tenant's endpoint in the session's transaction. Returns False if there is none."""
        with TransactionGuard(session, "delete", "endpoint") as guard:
            return self.records.delete_one(_own(id, tenant), **guard.options()).deleted_count > 0

    def get(self, session: ClientSession | None, id: str, *, tenant: str) -> Endpoint | None:
        """Returns the tenant's endpoint, or None if there is none. This needs no transaction."""
        record = self.records.find_one(_own(id, tenant), session=session)
        return None if record is None else _to_endpoint(record)

    def list(self, session: ClientSession | None, *, tenant: str) -> list[Endpoint]:
        """Returns the tenant's endpoints, sorted by id. This needs no transaction."""
        records = self.records.find({"tenant": validate_tenant(tenant)}, session=session).sort("_id")
        return [_to_endpoint(record) for record in records]


class AsyncEndpoints:
    """`Endpoints` for services with an `AsyncMongoClient`."""

    def __init__(self, records: AsyncCollection[Any]) -> None:
        self.records = records
        """The collection, with one document per endpoint."""

    @classmethod
    async def open(cls, db: AsyncDatabase[Any], *, collection: str = DEFAULT_NAME) -> AsyncEndpoints:
        """See `Endpoints.open`."""
        require_async(db, "Endpoints")
        require_transactions(await db.command("hello"))
        await require_transaction_identity_async(db.client)
        return cls(db[collection])

    async def save(self, session: AsyncClientSession, endpoint: Endpoint) -> None:
        """See `Endpoints.save`."""
        foreign, own, update = _plan_save(endpoint)
        with TransactionGuard(session, "save", "endpoint") as guard:
            # Look it up first, because a duplicate key error would abort the transaction.
            if await self.records.find_one(foreign, ["_id"], **guard.options()):
                raise id_taken()
            await self.records.update_one(own, update, upsert=True, **guard.options())

    async def delete(self, session: AsyncClientSession, id: str, *, tenant: str) -> bool:
        """See `Endpoints.delete`."""
        with TransactionGuard(session, "delete", "endpoint") as guard:
            deleted = await self.records.delete_one(_own(id, tenant), **guard.options())
        return deleted.deleted_count > 0

    async def get(self, session: AsyncClientSession | None, id: str, *, tenant: str) -> Endpoint | None:
        """See `Endpoints.get`."""
        record = await self.records.find_one(_own(id, tenant), session=session)
        return None if record is None else _to_endpoint(record)

    async def list(self, session: AsyncClientSession | None, *, tenant: str) -> list[Endpoint]:
        """See `Endpoints.list`."""
        records = self.records.find({"tenant": validate_tenant(tenant)}, session=session).sort("_id")
        return [_to_endpoint(record) async for record in records]


def _own(endpoint_id: str, tenant: str) -> Document:
    return {"_id": validate_id(endpoint_id), "tenant": validate_tenant(tenant)}


def _plan_save(endpoint: Endpoint) -> tuple[Document, Document, Document]:
    """Returns the filters for another tenant's record and for the tenant's own, and the update."""
    record = build_record(endpoint)
    own = {"_id": record.pop("id"), "tenant": record.pop("tenant")}
    foreign = {**own, "tenant": {"$ne": own["tenant"]}}
    return foreign, own, {"$set": record}


def _to_endpoint(record: Document) -> Endpoint:
    optional = {field: record[field] for field in ("events", "enabled") if field in record}
    return Endpoint(record["_id"], record["tenant"], record["url"], record["secrets"], **optional)
