"""Decides whether deleting a scheduled row is certain to prevent its delivery."""

from __future__ import annotations

from collections.abc import Iterator
from enum import Enum
from typing import Any

LIMIT_PARAMETER = "transactionLifetimeLimitSeconds"
DEFAULT_LIMIT_SECONDS = 60


class Cancellation(Enum):
    """The result of `Outbox.cancel` and `sql.cancel`."""

    CANCELLED = "cancelled"
    """If the transaction commits, no sink receives the event."""

    MAY_BE_DELIVERED = "may-be-delivered"
    """The event is due (on MongoDB, also due soon), is not scheduled, or does not exist."""

    def __bool__(self) -> bool:
        """Returns True only for `CANCELLED`."""
        return self is Cancellation.CANCELLED


def deletions(row_id: Any, limit_seconds: int) -> Iterator[tuple[dict[str, Any], Cancellation]]:
    """Yields the delete filters to try in turn, each with the result if it matches."""
    # MongoDB aborts expired transactions only periodically, so one can outlive the limit.
    margin_ms = limit_seconds * 1000 + min(limit_seconds * 500, 60_000)

    attempts = [(margin_ms, Cancellation.CANCELLED), (0, Cancellation.MAY_BE_DELIVERED)]
    for due_in_ms, result in attempts:
        is_due_later = {"$gt": ["$notBefore", {"$add": ["$$NOW", due_in_ms]}]}
        yield {"_id": row_id, "notBefore": {"$type": "date"}, "$expr": is_due_later}, result
