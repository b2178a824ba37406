"""A transactional outbox for MongoDB.

`Outbox` writes events in the same transaction as your data, and the `toa-outbox` sidecar delivers
them. `Inbox` deduplicates received messages. `verify` checks webhook signatures, and `emitted`
captures events in tests. For PostgreSQL, MySQL and SQLite, see `toa_outbox.sql`.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from .arguments import IdTaken
from .cancellation import Cancellation
from .identity import MissingId
from .webhooks import InvalidSignature, verify

if TYPE_CHECKING:
    from .inbox import AsyncInbox, Inbox
    from .outbox import AsyncOutbox, Outbox
    from .rows import EventId
    from .testing import emitted
else:
    # These are imported on first use, so that the rest of the package works without pymongo.
    _MONGODB_EXPORTS = {
        "AsyncInbox": ".inbox",
        "AsyncOutbox": ".outbox",
        "EventId": ".rows",
        "Inbox": ".inbox",
        "Outbox": ".outbox",
        "emitted": ".testing",
    }

    def __getattr__(name):
        if name not in _MONGODB_EXPORTS:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(_MONGODB_EXPORTS[name], __name__), name)

    def __dir__():
        return [*globals(), *_MONGODB_EXPORTS]


__all__ = [
    "AsyncInbox",
    "AsyncOutbox",
    "Cancellation",
    "EventId",
    "IdTaken",
    "Inbox",
    "InvalidSignature",
    "MissingId",
    "Outbox",
    "emitted",
    "verify",
]
