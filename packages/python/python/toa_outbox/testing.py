"""Helpers for testing a service without a broker."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from bson import Binary
from pymongo import ReadPreference

from .outbox import AsyncOutbox, Outbox, uuid7


class emitted:
    """Captures the events committed in a block, in write order and in the format `emit` accepts.

        with emitted(outbox) as events:
            place(order)
        assert events == [{"name": "placed", "payload": order, "key": order["_id"]}]

    The list is filled when the block exits. Events are read from MongoDB, so no broker is needed.
    Rolled-back events are excluded, and a retried transaction counts once. Events from concurrent
    writers are included, so give parallel tests separate databases.

    With an `AsyncOutbox`, use `async with`.
    """

    def __init__(self, outbox: Outbox | AsyncOutbox) -> None:
        self._rows: Any = outbox.rows.with_options(read_preference=ReadPreference.PRIMARY)
        self._events: list[dict[str, Any]] = []

    def __enter__(self) -> list[dict[str, Any]]:
        # Ids are monotonic, so this is a lower bound for the rows that the block writes.
        self._start = Binary.from_uuid(uuid7())
        return self._events

    def __exit__(self, *_: object) -> None:
        self._events += [_to_event(row) for row in self._find()]

    async def __aenter__(self) -> list[dict[str, Any]]:
        return self.__enter__()

    async def __aexit__(self, *_: object) -> None:
        self._events += [_to_event(row) async for row in self._find()]

    def _find(self) -> Any:
        return self._rows.find({"_id": {"$gt": self._start}}).sort("_id")


def _to_event(row: Mapping[str, Any]) -> dict[str, Any]:
    """Converts a row back to the arguments of `emit`."""
    event = row["event"]
    if "name" not in event:
        fields = {"before": event["origin"], "after": event["state"]}
    else:
        fields = {field: event[field] for field in ("name", "payload", "key") if event[field] is not None}
    return {**fields, "headers": row["headers"]} if "headers" in row else fields
