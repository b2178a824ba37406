"""A transactional outbox and idempotent inbox.

`Outbox` writes events to MongoDB in the same transaction as your data, and the `toa-outbox` sidecar
delivers them. `Inbox` deduplicates received messages. Both need `toa-outbox[mongodb]`. For
PostgreSQL, MySQL and SQLite, see `toa_outbox.sql` and `toa_outbox.django`.

`Endpoints` stores the webhooks that customers register, and exists in all three modules.

On every database, `verify` checks webhook signatures, and `emitted` and `reset` help with tests.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from .arguments import IdTaken
from .cancellation import Cancellation
from .endpoint import Endpoint, new_secret
from .identity import MissingId
from .private_parts import SUPPORTED as _SUPPORTED
from .testing import emitted, reset, reset_async
from .webhooks import InvalidSignature, verify

if TYPE_CHECKING:
    from .endpoints import AsyncEndpoints, Endpoints
    from .inbox import AsyncInbox, Inbox
    from .outbox import AsyncOutbox, Outbox
    from .rows import EventId
else:
    # These are imported on first use, so that the rest of the package works without pymongo.
    _MONGODB_EXPORTS = {
        "AsyncEndpoints": ".endpoints",
        "AsyncInbox": ".inbox",
        "AsyncOutbox": ".outbox",
        "Endpoints": ".endpoints",
        "EventId": ".rows",
        "Inbox": ".inbox",
        "Outbox": ".outbox",
    }

    def __getattr__(name):
        if name not in _MONGODB_EXPORTS:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")

        try:
            return getattr(import_module(_MONGODB_EXPORTS[name], __name__), name)
        except ImportError as error:
            if (error.name or "").partition(".")[0] not in ("bson", "pymongo"):
                raise
            raise ImportError(
                f"toa_outbox.{name} is for MongoDB and needs pymongo: pip install 'pymongo{_SUPPORTED['pymongo']}'. "
                "For PostgreSQL, MySQL and SQLite, use toa_outbox.sql."
            ) from error

    def __dir__():
        return [*globals(), *_MONGODB_EXPORTS]


__all__ = [
    "AsyncEndpoints",
    "AsyncInbox",
    "AsyncOutbox",
    "Cancellation",
    "Endpoint",
    "Endpoints",
    "EventId",
    "IdTaken",
    "Inbox",
    "InvalidSignature",
    "MissingId",
    "Outbox",
    "emitted",
    "new_secret",
    "reset",
    "reset_async",
    "verify",
]
