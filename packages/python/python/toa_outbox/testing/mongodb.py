"""Reads and empties a MongoDB outbox or inbox."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import timezone
from typing import Any
from uuid import UUID

from bson import Binary, DatetimeMS
from bson.binary import UUID_SUBTYPE
from pymongo import ReadPreference

from ..inbox import AsyncInbox, Inbox
from ..outbox import AsyncOutbox, Outbox
from ..tenants import split_tenant


class MongoStore:
    def __init__(self, source: Outbox | AsyncOutbox | Inbox | AsyncInbox) -> None:
        self.is_async = isinstance(source, (AsyncOutbox, AsyncInbox))

        collections: list[Any] = (
            [source.records] if isinstance(source, (Inbox, AsyncInbox)) else [source.rows, source.keys]
        )
        self._collections = [collection for collection in collections if collection is not None]

    async def row_ids(self) -> set[Any]:
        return {row["$recordId"] for row in await self._find({"_id": True})}

    async def events(self, excluded: set[Any]) -> list[dict[str, Any]]:
        return [_to_event(row) for row in await self._find() if row["$recordId"] not in excluded]

    async def reset(self) -> None:
        # Dropping a collection would also drop its indexes and validator.
        for collection in self._collections:
            await self._result(collection.delete_many({}))

    async def _find(self, projection: Mapping[str, bool] | None = None) -> Any:
        rows = self._collections[0].with_options(read_preference=ReadPreference.PRIMARY)
        # Callers can choose and reuse event ids, so rely on MongoDB's record ids and their order.
        return await self._result(rows.find({}, projection, show_record_id=True).sort("$natural").to_list())

    async def _result(self, returned: Any) -> Any:
        return await returned if self.is_async else returned


def _to_event(row: Mapping[str, Any]) -> dict[str, Any]:
    """Converts a row to an element of `emitted`."""
    event = row["event"]
    if "name" in event:
        fields = {"name": event["name"]}
        payload = event["payload"]
        key = event["key"]
    else:
        fields = {"name": _name_change(event), "before": event["origin"]}
        payload = event["state"]
        # Only the rows of an ordered outbox have a key.
        key = row.get("key", payload.get("_id"))

    if payload is not None:
        fields["payload"] = payload
    if key is not None:
        fields["key"] = _to_text(key)
    if "contentType" in event:
        fields["content_type"] = event["contentType"]
    fields.update(split_tenant(row.get("headers")))

    row_id = row["_id"].as_uuid() if isinstance(row["_id"], Binary) else row["_id"]
    if not isinstance(row_id, UUID) or row_id.version != 7:
        fields["id"] = str(row_id)

    if "notBefore" in row:
        # The client's options decide whether this is a naive datetime, an aware one or milliseconds.
        due = row["notBefore"] if isinstance(row["notBefore"], DatetimeMS) else DatetimeMS(row["notBefore"])
        fields["not_before"] = due.as_datetime().replace(tzinfo=timezone.utc)

    return fields


def _name_change(event: Mapping[str, Any]) -> str:
    """Names the change as the relay's default labels do."""
    if event["origin"] is None:
        return "created"

    deleted = event["state"].get("_deleted")
    return "updated" if deleted is None or deleted is False else "deleted"


def _to_text(key: object) -> str:
    if isinstance(key, Binary) and key.subtype == UUID_SUBTYPE:
        return str(key.as_uuid())
    return str(key)
