"""Behaviour that is specific to one library. The rest is in `test_contract`."""

import asyncio
import re
import sys
import unittest
from contextlib import AsyncExitStack, suppress
from pathlib import Path

import asyncpg
import psycopg_pool
import stacks
from django.db import IntegrityError, connection, transaction
from django.db.transaction import TransactionManagementError
from drivers import DIALECT, URL, connect, engine_arguments, run
from sqlalchemy import create_engine
from sqlalchemy.exc import SQLAlchemyError

import toa_outbox
from toa_outbox import emitted, reset, reset_async
from toa_outbox.sql import AsyncInbox, Inbox, cancel_async, emit, emit_async


class Failure(Exception):
    pass


async def fail():
    raise Failure


class Database:
    def setUp(self):
        self.admin = connect(autocommit=True)
        self.addCleanup(self.admin.close)
        Inbox.open(self.admin)
        run(self.admin, "DELETE FROM outbox")

    def published(self):
        return [name for (name,) in run(self.admin, "SELECT name FROM outbox ORDER BY id")]


class Sync(Database, unittest.TestCase):
    def engine(self):
        engine = create_engine(**engine_arguments(stacks.SqlAlchemyConnection.driver))
        self.addCleanup(engine.dispose)
        return engine

    def test_async_functions_are_refused_before_they_are_awaited(self):
        self.assertRaisesRegex(TypeError, "without await", emit_async, self.admin, "placed")
        self.assertRaisesRegex(TypeError, "without await", cancel_async, self.admin, "a")
        self.assertRaisesRegex(TypeError, "without await", AsyncInbox().prune, self.admin)
        self.assertRaisesRegex(TypeError, "without await", reset_async, self.admin)

    def test_mongodb_api_names_the_missing_driver(self):
        self.assertIsNone(sys.modules["pymongo"])
        for name in "Outbox", "AsyncInbox", "EventId":
            self.assertRaisesRegex(ImportError, "pip install 'pymongo>=", getattr, toa_outbox, name)

    def test_helpers_borrow_from_an_engine(self):
        engine = self.engine()
        with emitted(engine) as events, engine.begin() as db:
            emit(db, "placed")
        reset(engine)
        self.assertEqual((events, self.published()), ([{"name": "placed"}], []))

    def test_testing_example_of_the_readme_passes(self):
        readme = (Path(__file__).parents[2] / "README.md").read_text("utf-8")
        snippets = re.findall(r"```python\n(.*?)```", readme, re.DOTALL)
        example = next(snippet for snippet in snippets if "emitted(engine)" in snippet)
        engine = self.engine()

        def place(order):
            with engine.begin() as db:
                emit(db, "placed", order, key=order["id"])

        exec(example, {"engine": engine, "place": place, "order": {"id": 7, "total": 12.5}})

    def test_reset_leaves_other_tables_alone(self):
        with self.engine().begin() as db:
            for table in "outbox", "tea_pots_outbox":
                emit(db, "placed", table=table)
        run(self.admin, "CREATE TABLE archived_outbox AS SELECT * FROM outbox")
        self.addCleanup(run, self.admin, "DROP TABLE archived_outbox")
        schema = {"postgres": "public.", "mysql": URL.rpartition("/")[2] + ".", "sqlite": ""}[DIALECT]
        reset(self.admin, table=f"{schema}tea_pots_outbox")
        self.assertEqual((self.published(), run(self.admin, "SELECT id FROM tea_pots_outbox")), (["placed"], []))
        self.assertRaisesRegex(ValueError, "not an outbox", reset, self.admin, table="archived_outbox")
        reset(self.admin)
        self.assertEqual((self.published(), run(self.admin, "SELECT name FROM archived_outbox")), ([], [("placed",)]))
        self.assertNotEqual(run(self.admin, "SELECT name FROM outbox_meta"), [])

    def test_django_connection_and_cursor(self):
        self.addCleanup(connection.close)
        with connection.cursor() as cursor:
            for source in connection, cursor:
                self.assertRaisesRegex(RuntimeError, "not in a transaction", emit, source, "refused")
                with transaction.atomic():
                    emit(source, "placed")
        self.assertEqual(self.published(), ["placed"] * 2)

    def test_django_refuses_a_doomed_block_and_a_commit_hook(self):
        self.addCleanup(connection.close)
        with transaction.atomic():
            with suppress(IntegrityError), transaction.atomic(savepoint=False):
                raise IntegrityError
            self.assertRaises(TransactionManagementError, toa_outbox.django.emit, "doomed")
        with self.assertRaisesRegex(RuntimeError, r"atomic\(using='default'\)"), transaction.atomic():
            transaction.on_commit(lambda: toa_outbox.django.emit("late"))
        self.assertEqual(self.published(), [])


class Async(Database, unittest.IsolatedAsyncioTestCase):
    async def open(self, stack):
        asyncio.get_running_loop().set_debug(False)
        cleanup = AsyncExitStack()
        self.addAsyncCleanup(cleanup.aclose)
        opened = stack(cleanup)
        await opened.open()
        return opened

    async def test_concurrent_calls_commit(self):
        # asyncpg allows only one operation at a time.
        for kind in stacks.AsyncSqlAlchemySession, *[stacks.AsyncPsycopg] * (DIALECT == "postgres"):
            stack = await self.open(kind)
            async with emitted(stack.source) as events, stack.transaction() as source:
                await stack.query()
                await asyncio.gather(*(emit_async(source, "placed", id=f"{kind}-{n}") for n in range(20)))
            self.assertEqual(len(events), 20)

    async def test_branch_fails_while_the_session_connects(self):
        stack = await self.open(stacks.AsyncSqlAlchemySession)
        # SQLAlchemy rejects the rollback in that state, so the transaction lasts until `close`.
        with self.assertRaises(SQLAlchemyError):
            async with stack.transaction() as session:
                emitting = asyncio.create_task(emit_async(session, "raced"))
                await asyncio.gather(emitting, fail())
        await asyncio.wait([emitting])
        await session.close()
        async with stack.transaction():
            await emit_async(session, "next")
        self.assertEqual(self.published(), ["next"])

    @unittest.skipUnless(DIALECT == "postgres", "uses psycopg")
    async def test_call_that_queues_behind_a_rollback_begins_no_transaction(self):
        stack = await self.open(stacks.AsyncPsycopg)

        async def branch():
            await stack.query()
            await emit_async(stack.source, "raced")

        with suppress(Failure):
            async with stack.transaction():
                emitting = asyncio.create_task(branch())
                await asyncio.gather(emitting, fail())
        with self.assertRaisesRegex(RuntimeError, "not in a transaction"):
            await emitting
        self.assertEqual(stack.source.info.transaction_status.name, "IDLE")

    @unittest.skipUnless(DIALECT == "postgres", "uses psycopg")
    async def test_later_call_does_not_revive_one_from_a_failed_savepoint(self):
        stack = await self.open(stacks.AsyncPsycopg)
        async with stack.transaction():
            for event_id in [None, "raced"] * 5:
                with suppress(Failure):
                    async with stack.savepoint():
                        emitting = asyncio.create_task(emit_async(stack.source, "raced", id=event_id))
                        await asyncio.gather(emitting, fail())
                await emit_async(stack.source, "fallback")
                await asyncio.gather(emitting, return_exceptions=True)
        self.assertEqual(self.published(), ["fallback"] * 10)

    @unittest.skipUnless(DIALECT == "postgres", "uses asyncpg")
    async def test_commit_that_collides_with_a_call_publishes_nothing(self):
        stack = await self.open(stacks.Asyncpg)
        with self.assertRaises(asyncpg.InterfaceError):
            async with stack.transaction() as source:
                emitting = asyncio.create_task(emit_async(source, "raced"))
                await asyncio.sleep(0)  # starts the task
        with self.assertRaisesRegex(RuntimeError, "not in a transaction"):
            await emitting
        self.assertFalse(source.is_in_transaction())
        self.assertEqual(self.published(), [])

    async def test_helpers_borrow_from_a_pool(self):
        stack = await self.open(stacks.AsyncSqlAlchemySession)
        pools = [stack.engine]
        if DIALECT == "postgres":
            pool = psycopg_pool.AsyncConnectionPool(URL, min_size=1, open=False)
            pools += [await stack.cleanup.enter_async_context(pool), (await self.open(stacks.Asyncpg)).pool]
        for pool in pools:
            async with emitted(pool) as events, stack.transaction() as source:
                await emit_async(source, "placed")
            await reset_async(pool)
            self.assertEqual((events, self.published()), ([{"name": "placed"}], []))
