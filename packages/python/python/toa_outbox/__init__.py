"""A transactional outbox for MongoDB.

`Outbox` writes events in the same transaction as your data, and the `toa-outbox` sidecar delivers
them. `Inbox` deduplicates received messages. `verify` checks webhook signatures, and `emitted`
captures events in tests.
"""

from .cancellation import Cancellation
from .inbox import AsyncInbox, Inbox, MissingId
from .outbox import AsyncOutbox, Outbox
from .rows import EventId, IdTaken
from .testing import emitted
from .webhooks import InvalidSignature, verify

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
