"""Startup checks shared by `Outbox`, `Inbox` and `Endpoints`."""

from collections.abc import Mapping
from typing import Any

from pymongo.asynchronous.database import AsyncDatabase
from pymongo.database import Database
from pymongo.errors import OperationFailure

_UNAUTHORIZED = 13
# Shared Atlas clusters use this code for whatever their proxy refuses.
_ATLAS_ERROR = 8000


def require_sync(db: object, name: str) -> None:
    """Rejects anything but a sync database, which would otherwise fail with an obscure error."""
    if isinstance(db, AsyncDatabase):
        raise TypeError(f"{name}.open requires a MongoClient, got an AsyncMongoClient. Use Async{name}.")
    if not isinstance(db, Database):
        raise _not_a_database(db, name, name)


def require_async(db: object, name: str) -> None:
    """Rejects anything but an async database, which would otherwise fail with an obscure error."""
    if isinstance(db, Database):
        raise TypeError(f"Async{name}.open requires an AsyncMongoClient, got a MongoClient. Use {name}.")
    if not isinstance(db, AsyncDatabase):
        raise _not_a_database(db, f"Async{name}", name)


def _not_a_database(db: object, opened: str, name: str) -> TypeError:
    if any(base.__module__.startswith("motor.") for base in type(db).__mro__):
        return TypeError(
            f"{opened}.open does not support Motor, which is deprecated. Replace the Motor client with "
            f"pymongo.AsyncMongoClient, and pass its database to Async{name}.open."
        )
    return TypeError(f'{opened}.open expects a pymongo database, such as client["shop"], got {type(db).__name__}.')


def require_transactions(hello: Mapping[str, Any]) -> None:
    """Rejects a standalone server, given its `hello` response, before any transaction fails."""
    if "setName" not in hello and hello.get("msg") != "isdbgrid":
        raise RuntimeError(
            "MongoDB is a standalone server and does not support transactions. Start it with --replSet rs0 "
            "and run rs.initiate() once in mongosh. A single member is enough."
        )


def is_unauthorized(error: OperationFailure) -> bool:
    return error.code == _UNAUTHORIZED or (error.code == _ATLAS_ERROR and "not allowed to do action" in str(error))
