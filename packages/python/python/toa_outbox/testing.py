"""Helpers for testing a service without a broker."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import timezone
from typing import Any
from uuid import UUID

from bson import Binary, DatetimeMS
from pymongo import ReadPreference

from .outbox import AsyncOutbox, Outbox


class emitted:
    """Captures the events committed in a block, in write order and in the format `emit` accepts.

        with emitted(outbox) as events:
            place(order)
        assert events == [{"name": "placed", "payload": order, "key": order["_id"]}]

    The list is filled when the block exits. Events are read from MongoDB, so no broker is needed.
    Rolled-back events are excluded, and a retried transaction counts once. Events from concurrent
    writers are included, so give parallel tests separate databases.

    A scheduled event has `not_before`, in UTC, and is excluded if the block also cancels it. An event
    has `id` unless that is a UUIDv7, like the ids that `emit` generates.

    With an `AsyncOutbox`, use `async with`.
    """

    def __init__(self, outbox: Outbox | AsyncOutbox) -> None:
        self._rows: Any = outbox.rows.with_options(read_preference=ReadPreference.PRIMARY)
        self._events: list[dict[str, Any]] = []
        self._is_async = isinstance(outbox, AsyncOutbox)

    def __enter__(self) -> list[dict[str, Any]]:
        if self._is_async:
            raise TypeError("With an AsyncOutbox, use `async with emitted(outbox)`.")
        self._existing = {row["$recordId"] for row in self._find({"_id": True})}
        return self._events

    def __exit__(self, *_: object) -> None:
        self._capture(self._find().to_list())

    async def __aenter__(self) -> list[dict[str, Any]]:
        if not self._is_async:
            raise TypeError("With an Outbox, use `with emitted(outbox)`, without `async`.")
        self._existing = {row["$recordId"] async for row in self._find({"_id": True})}
        return self._events

    async def __aexit__(self, *_: object) -> None:
        self._capture(await self._find().to_list())

    def _find(self, projection: Mapping[str, bool] | None = None) -> Any:
        # Callers can choose and reuse event ids, so rely on MongoDB's record ids and their order.
        return self._rows.find({}, projection, show_record_id=True).sort("$natural")

    def _capture(self, rows: list[Mapping[str, Any]]) -> None:
        self._events += [_to_event(row) for row in rows if row["$recordId"] not in self._existing]



def _to_event(row: Mapping[str, Any]) -> dict[str, Any]:
    """Converts a row back to the arguments of `emit`."""
    event = row["event"]
    if "name" not in event:
        fields = {"before": event["origin"], "after": event["state"]}
    else:
        fields = {field: event[field] for field in ("name", "payload", "key") if event[field] is not None}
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
