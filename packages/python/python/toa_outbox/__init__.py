"""A transactional outbox for MongoDB.

`Outbox` writes events in the same transaction as your data, and the `toa-outbox` sidecar delivers
them. `Inbox` deduplicates received messages. `verify` checks webhook signatures, and `emitted`
captures events in tests.
"""

from .inbox import AsyncInbox, Inbox, MissingId
from .outbox import AsyncOutbox, Outbox
from .testing import emitted
from .webhooks import InvalidSignature, verify

__all__ = ["AsyncInbox", "AsyncOutbox", "Inbox", "InvalidSignature", "MissingId", "Outbox", "emitted", "verify"]
