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
    """Converts a row back to the arguments of `emit`."""
    event = row["event"]
    if "name" in event:
        fields = {field: event[field] for field in ("name", "payload", "key") if event[field] is not None}
    else:
        fields = {"before": event["origin"], "after": event["state"]}

    key = fields.get("key")
    if isinstance(key, Binary) and key.subtype == UUID_SUBTYPE:
        fields["key"] = key.as_uuid()
    if "contentType" in event:
        fields["content_type"] = event["contentType"]
    if "headers" in row:
        fields["headers"] = row["headers"]

    row_id = row["_id"].as_uuid() if isinstance(row["_id"], Binary) else row["_id"]
    if not isinstance(row_id, UUID) or row_id.version != 7:
        fields["id"] = row_id

    if "notBefore" in row:
        # The client's options decide whether this is a naive datetime, an aware one or milliseconds.
        due = row["notBefore"] if isinstance(row["notBefore"], DatetimeMS) else DatetimeMS(row["notBefore"])
        fields["not_before"] = due.as_datetime().replace(tzinfo=timezone.utc)

    return fields
