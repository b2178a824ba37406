"""Versions of pymongo that lack the private parts that the package reads."""

import re
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pymongo

from support import MONGODB, sync_and_async

PYPROJECT = (Path(__file__).parents[1] / "pyproject.toml").read_text("utf-8")
SUPPORTED = re.search(r'"(pymongo>=.*?)"', PYPROJECT)[1]
ERROR = ".*".join(map(re.escape, [f"pymongo {pymongo.version}", "_transaction.opts", SUPPORTED]))


class ChangedSession:
    """A session whose `_transaction` is the given object, or missing if that is None."""

    def __init__(self, session, transaction):
        self.session = session
        if transaction is not None:
            self._transaction = transaction

    def __getattr__(self, name):
        if name == "_transaction":
            raise AttributeError(name)
        return getattr(self.session, name)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.session.end_session()

    async def __aenter__(self):
        return self

    async def __aexit__(self, *_):
        await self.session.end_session()


@sync_and_async
class PrivateParts:
    @contextmanager
    def changed_sessions(self, transaction):
        start = self.client.start_session
        with mock.patch.object(self.client, "start_session", lambda: ChangedSession(start(), transaction)):
            yield

    async def assert_open_fails(self, transaction):
        with self.changed_sessions(transaction):
            with self.assertRaisesRegex(RuntimeError, ERROR):
                await self.call(self.Outbox.open, self.db, "orders")
            with self.assertRaisesRegex(RuntimeError, ERROR):
                await self.call(self.Inbox.open, self.db)

        self.assertEqual(await self.call(self.db.list_collection_names), [])

    async def test_open_fails_without_the_transaction(self):
        await self.assert_open_fails(None)

    async def test_open_fails_without_its_options(self):
        await self.assert_open_fails(SimpleNamespace())

    async def test_open_fails_if_transactions_share_their_options(self):
        await self.assert_open_fails(SimpleNamespace(opts=object()))

    async def test_emit_fails_if_open_was_bypassed(self):
        outbox = self.Outbox(self.db.orders_outbox)

        async def emit(session):
            await self.call(outbox.emit, ChangedSession(session, None), "placed")

        with self.assertRaisesRegex(RuntimeError, ERROR):
            await self.transaction(emit)

    async def test_check_does_not_use_the_default_write_concern(self):
        client = self.Client(MONGODB, w=0)
        self.addAsyncCleanup(self.call, client.close)
        db = client.get_database(self.db.name, write_concern=pymongo.WriteConcern(1))

        await self.call(self.Inbox.open, db)
