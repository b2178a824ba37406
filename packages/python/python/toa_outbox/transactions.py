"""Startup checks shared by `Outbox` and `Inbox`."""

from collections.abc import Mapping
from typing import Any

from pymongo.asynchronous.database import AsyncDatabase
from pymongo.database import Database


def require_sync(db: object, name: str) -> None:
    """Rejects an async database, which would otherwise fail with an obscure coroutine error."""
    if isinstance(db, AsyncDatabase):
        raise TypeError(f"{name}.open requires a MongoClient, got an AsyncMongoClient. Use Async{name}.")


def require_async(db: object, name: str) -> None:
    """Rejects a sync database, which would otherwise fail with an obscure await error."""
    if isinstance(db, Database):
        raise TypeError(f"Async{name}.open requires an AsyncMongoClient, got a MongoClient. Use {name}.")


def require_transactions(hello: Mapping[str, Any]) -> None:
    """Rejects a standalone server, given its `hello` response, before any transaction fails."""
    if "setName" not in hello and hello.get("msg") != "isdbgrid":
        raise RuntimeError(
            "MongoDB is a standalone server and does not support transactions. Start it with --replSet rs0 "
            "and run rs.initiate() once in mongosh. A single member is enough."
        )
