"""The contract that every adapter fulfils. Each test runs once per entry of `STACKS`."""

import asyncio
import gc
import inspect
import json
import unittest
import warnings
from contextlib import AsyncExitStack, nullcontext, suppress
from datetime import datetime, timedelta, timezone
from pathlib import Path
from uuid import UUID, uuid4

from django.db import connections
from drivers import DIALECT, connect, run
from stacks import STACKS

import toa_outbox.django
from toa_outbox import reset, sql
from toa_outbox.sql import Cancellation, IdTaken
from toa_outbox.sql.adapters.base import complete

MESSAGE = {"row": "r/1", "label": "placed", "component": "shop.orders"}
TOMORROW = datetime.now(timezone.utc).replace(microsecond=0) + timedelta(days=1)
AWKWARD = "%s %(a)s 100% ? :name $1 \\ ' \" Привет🙂"
ID_CASES = json.loads((Path(__file__).parents[3] / "contract" / "ids.json").read_text("utf-8"))


class Failure(Exception):
    """The application's own error, which rolls its transaction back."""


def setUpModule():
    global admin
    admin = connect(autocommit=True)
    unittest.addModuleCleanup(admin.close)
    sql.Inbox.open(admin)


def published(columns="name"):
    rows = run(admin, f"SELECT {columns} FROM outbox ORDER BY id")
    return rows if "," in columns else [value for (value,) in rows]


def claimed():
    return [key.partition("/")[0] for (key,) in run(admin, "SELECT message_key FROM inbox ORDER BY 1")]


class Contract:
    async def write(self, source, name):
        """Makes each kind of write. It cancels the event of `schedule`."""
        await self.stack.emit(source, name, key="k")
        self.assertIs(await self.stack.claim(source, name, MESSAGE), True)
        self.assertIs(await self.stack.cancel(source, "reminder"), Cancellation.CANCELLED)

    async def schedule(self):
        async with self.stack.transaction() as source:
            await self.stack.emit(source, "due", id="reminder", not_before=TOMORROW)

    async def assert_refused(self, source, error=RuntimeError, message="not in a transaction"):
        calls = [
            (self.stack.emit, "refused"),
            (self.stack.cancel, "reminder"),
            (self.stack.claim, "refused", MESSAGE),
        ]
        for function, *arguments in calls:
            with self.assertRaisesRegex(error, message):
                await function(source, *arguments)

    async def test_commit_publishes(self):
        await self.schedule()
        async with self.stack.transaction() as source:
            await self.write(source, "placed")
            self.assertEqual((published(), claimed()), (["due"], []))
        self.assertEqual((published("name, seq"), claimed()), ([("placed", 1)], ["placed"]))

    async def test_rollback_publishes_nothing(self):
        await self.schedule()
        with suppress(Failure):
            async with self.stack.transaction() as source:
                await self.write(source, "placed")
                raise Failure
        self.assertEqual((published(), claimed()), (["due"], []))

    async def test_savepoint_rollback_discards_only_its_writes(self):
        await self.schedule()
        async with self.stack.transaction() as source:
            await self.stack.emit(source, "before", key="k")
            with suppress(Failure):
                async with self.stack.savepoint() as inner:
                    await self.write(inner, "discarded")
                    raise Failure
            async with self.stack.savepoint() as inner:
                await self.stack.emit(inner, "released", key="k")
            await self.stack.emit(source, "after", key="k")
        self.assertEqual(published("name, seq"), [("due", None), ("before", 1), ("released", 2), ("after", 3)])
        self.assertEqual(claimed(), [])

    async def test_rollback_discards_a_released_savepoint(self):
        await self.schedule()
        with suppress(Failure):
            async with self.stack.transaction():
                async with self.stack.savepoint() as inner:
                    await self.write(inner, "discarded")
                raise Failure
        self.assertEqual((published(), claimed()), (["due"], []))

    async def test_handle_after_its_transaction_publishes_nothing(self):
        await self.schedule()
        for commits in True, False:
            with suppress(Failure):
                async with self.stack.transaction() as stale:
                    if not commits:
                        raise Failure
            if not self.stack.begins_on_demand:
                await self.assert_refused(stale)
        if self.stack.begins_on_demand:
            await self.write(stale, "late")
        if self.stack.passes_transaction:
            async with self.stack.transaction():
                async with self.stack.savepoint() as released:
                    await self.assert_refused(stale)
                await self.assert_refused(released)
        await self.stack.cleanup.aclose()
        self.assertEqual((published(), claimed()), (["due"], []))

    async def test_pools_and_autocommit_are_refused(self):
        await self.schedule()
        for pool in await self.stack.pools():
            await self.assert_refused(pool, TypeError, "A pool or an Engine")
        await self.assert_refused(await self.stack.open_autocommit())
        await self.stack.cleanup.aclose()
        self.assertEqual((published(), claimed()), (["due"], []))

    async def test_own_id_is_idempotent(self):
        event_id, key = uuid4(), uuid4()
        for payload in {"a": 1, "b": AWKWARD}, {"b": AWKWARD, "a": 1}:
            async with self.stack.transaction() as source:
                for given in event_id, str(event_id):
                    self.assertEqual(await self.stack.emit(source, "placed", payload, key=key, id=given), str(event_id))
                with self.assertRaises(IdTaken):
                    await self.stack.emit(source, "placed", {**payload, "a": True}, key=key, id=event_id)
                await self.stack.emit(source, "paid", key=key, id="next")
        self.assertEqual(published("event_id, msg_key, seq"), [(str(event_id), str(key), 1), ("next", str(key), 2)])

    async def test_tenant_is_part_of_an_idempotent_event(self):
        async with self.stack.transaction() as source:
            for event in {"payload": 1}, {"payload": b"a", "content_type": "a/b", "not_before": TOMORROW}:
                for case in ID_CASES:
                    event_id = await self.stack.emit(source, "placed", **event, **case["first"], id=uuid4())
                    with self.assertRaises(IdTaken, msg=case) if case["taken"] else nullcontext():
                        await self.stack.emit(source, "placed", **event, **case["second"], id=event_id)
        self.assertEqual(len(published()), 2 * len(ID_CASES))

    async def test_cancel_deletes_only_scheduled_events(self):
        async with self.stack.transaction() as source:
            ids = [await self.stack.emit(source, "due", not_before=due) for due in (TOMORROW, None)]
        async with self.stack.transaction() as source:
            results = [await self.stack.cancel(source, UUID(event_id)) for event_id in (*ids, ids[0])]
        self.assertEqual(results, [Cancellation.CANCELLED, *[Cancellation.MAY_BE_DELIVERED] * 2])
        self.assertEqual(published("event_id"), ids[1:])

    async def test_payloads_are_stored_unchanged(self):
        data = bytes(range(256))
        async with self.stack.transaction() as source:
            for _ in range(2):
                for text in AWKWARD, AWKWARD[:-7]:
                    await self.stack.emit(source, "text", {text: text}, key=text, headers={"h": text}, id=text)
                await self.stack.emit(source, "binary", data, content_type="a/b", id="binary")
        as_text = "::text" if DIALECT == "postgres" else ""
        *texts, binary = published(f"payload{as_text}, headers{as_text}, msg_key, event_id, payload_bytes")
        for text, (payload, headers, key, event_id, _) in zip((AWKWARD, AWKWARD[:-7]), texts):
            self.assertEqual((json.loads(payload), json.loads(headers)), ({text: text}, {"h": text}))
            self.assertEqual((key, event_id), (text, text))
        self.assertEqual((len(texts), binary[-1]), (2, data))

    async def test_message_is_claimed_once_per_consumer(self):
        results = []
        for consumers in ("billing", "billing"), ("billing", "mail"):
            async with self.stack.transaction() as source:
                results += [await self.stack.claim(source, consumer, MESSAGE) for consumer in consumers]
        self.assertEqual(results, [True, False, False, True])
        run(admin, "UPDATE inbox SET handled_at = 0 WHERE message_key LIKE 'mail/%'")
        async with self.stack.transaction() as source:
            self.assertEqual(await self.stack.prune(source), 1)
        self.assertEqual(claimed(), ["billing"])

    async def test_open_and_prune_end_the_transactions_that_they_begin(self):
        run(admin, "INSERT INTO inbox (message_key, handled_at) VALUES ('old', 0)")
        self.assertEqual(await self.stack.prune(self.stack.source), 1)
        self.assertEqual(claimed(), [])
        # This would be a savepoint or an error if they had left a transaction open.
        async with self.stack.transaction() as source:
            await self.stack.claim(source, "billing", MESSAGE)
        self.assertEqual(claimed(), ["billing"])

    async def test_prune_does_not_commit_an_open_transaction(self):
        with suppress(Failure):
            async with self.stack.transaction() as source:
                await self.stack.claim(source, "billing", MESSAGE)
                await self.stack.prune(source)
                raise Failure
        self.assertEqual(claimed(), [])

    async def test_emitted_and_reset(self):
        inputs = [
            {"name": "placed", "payload": {"text": AWKWARD}, "key": "k", "headers": {"tenant": "t1"}},
            {"name": "packed", "payload": b"\x00\xff", "content_type": "a/b", "id": "é"},
            {"name": "due", "payload": False, "not_before": TOMORROW},
        ]
        await self.schedule()
        async with self.stack.emitted(self.stack.source) as events:
            async with self.stack.transaction() as source:
                for arguments in inputs:
                    await self.stack.emit(source, **arguments)
                await self.stack.claim(source, "billing", MESSAGE)
            # This would be a savepoint or an error if `emitted` had left a transaction open.
            self.assertEqual(len(published()), 4)
        self.assertEqual(events, inputs)
        await self.stack.reset(self.stack.source)
        self.assertEqual((published(), claimed(), run(admin, "SELECT * FROM outbox_keys")), ([], [], []))

    async def test_helpers_do_not_commit_an_open_transaction(self):
        await self.schedule()
        with suppress(Failure):
            async with self.stack.transaction() as source:
                await self.stack.emit(source, "before")
                async with self.stack.emitted(self.stack.source) as events:
                    await self.stack.emit(source, "placed")
                await self.stack.reset(self.stack.source)
                raise Failure
        self.assertEqual((events, published()), ([{"name": "placed"}], ["due"]))


class AsyncContract(Contract):
    async def race(self, block, call, *, ticks):
        """Makes `call` in one branch of `gather`, while the other raises after `ticks` loop iterations.

        A negative number delays the call instead. Returns once both branches have ended.
        """

        async def branch(delay, function):
            for _ in range(delay):
                await asyncio.sleep(0)
            await function()

        async def fail():
            raise Failure

        # A driver may also reject the rollback, because the connection is busy.
        with suppress(Exception):
            async with block as source:
                # SQLAlchemy cannot roll back while it connects. `test_adapters` covers that.
                await self.stack.query()
                tasks = [asyncio.create_task(branch(*part)) for part in ((-ticks, lambda: call(source)), (ticks, fail))]
                await asyncio.gather(*tasks)
        await asyncio.gather(*tasks, return_exceptions=True)

    def racing_calls(self):
        return [
            lambda source: self.stack.emit(source, "raced"),
            lambda source: self.stack.emit(source, "raced", id="raced"),
            lambda source: self.stack.cancel(source, "reminder"),
            lambda source: self.stack.claim(source, "raced", MESSAGE),
        ]

    async def test_failing_branch_publishes_nothing(self):
        await self.schedule()
        expected = ["due"]
        for ticks in -20, -3, -2, 0, 3, 40:
            for call in self.racing_calls():
                await self.race(self.stack.transaction(), call, ticks=ticks)
                # Whatever was left behind on the connection would be committed now.
                async with self.stack.transaction() as source:
                    await self.stack.emit(source, "next")
                expected.append("next")
                self.assertEqual((published(), claimed()), (expected, []), f"{ticks=}")

    async def test_failing_branch_in_a_savepoint_publishes_nothing(self):
        await self.schedule()
        async with self.stack.transaction() as source:
            await self.stack.emit(source, "before")
            # After the savepoint has ended, only its own object tells a call from one of the outer block.
            for ticks in (-20, -3, -2, 0, 3, 40) if self.stack.passes_transaction else (0, 3, 40):
                for call in self.racing_calls():
                    await self.race(self.stack.savepoint(), call, ticks=ticks)
            await self.stack.emit(source, "after")
        self.assertEqual((published(), claimed()), (["due", "before", "after"], []))

    async def test_cancelled_call_publishes_nothing(self):
        # Like a TaskGroup, which cancels the other branches and waits for them.
        for ticks in 0, 1, 4:
            with suppress(Failure):
                async with self.stack.transaction() as source:
                    await self.stack.query()
                    emitting = asyncio.create_task(self.stack.emit(source, "raced"))
                    for _ in range(ticks):
                        await asyncio.sleep(0)
                    emitting.cancel()
                    await asyncio.wait([emitting])
                    raise Failure
        async with self.stack.transaction() as source:
            await self.stack.emit(source, "next")
        self.assertEqual(published(), ["next"])

    async def test_call_that_is_awaited_after_its_transaction_is_refused(self):
        with suppress(Failure):
            async with self.stack.transaction() as source:
                late = self.stack.emit(source, "late")
                raise Failure
        with self.assertRaisesRegex(RuntimeError, "not in a transaction"):
            await late
        self.assertEqual(published(), [])

    async def test_forgotten_await_is_reported(self):
        async with self.stack.transaction() as source:
            with self.assertLogs("toa_outbox", "ERROR") as logs, warnings.catch_warnings():
                warnings.simplefilter("ignore")
                sql.emit_async(source, "placed")
                with self.assertRaisesRegex(TypeError, "must be awaited"):
                    bool(sql.AsyncInbox().claim(source, "billing", MESSAGE))
                gc.collect(0)
        self.assertIn("'placed' was never awaited", logs.output[0])

    async def test_sync_functions_are_refused(self):
        async with self.stack.transaction() as source:
            self.assertRaisesRegex(TypeError, "await emit_async", sql.emit, source, "placed")
            self.assertRaisesRegex(TypeError, "await cancel_async", sql.cancel, source, "a")
            self.assertRaisesRegex(TypeError, "await AsyncInbox.claim", sql.Inbox().claim, source, "billing", MESSAGE)
            self.assertRaisesRegex(TypeError, "await reset_async", reset, source)


class DjangoWithoutAutocommit(unittest.TestCase):
    def test_prune_commits(self):
        self.addCleanup(connections.close_all)
        connections["other"].set_autocommit(False)
        run(admin, "INSERT INTO inbox (message_key, handled_at) VALUES ('old', 0)")
        toa_outbox.django.prune(using="other")
        self.assertNotIn("old", claimed())


def as_test(stack, function):
    async def main(test):
        async with AsyncExitStack() as cleanup:
            test.stack = stack(cleanup)
            await test.stack.open()
            await function(test)

    def test(self):
        for table in "outbox", "outbox_keys", "inbox":
            run(admin, f"DELETE FROM {table}")
        # Django refuses to work in an event loop.
        (asyncio.run if stack.is_async else complete)(main(self))

    return test


for stack in STACKS:
    contract = AsyncContract if stack.is_async else Contract
    functions = inspect.getmembers(contract, inspect.iscoroutinefunction)
    tests = {name: as_test(stack, function) for name, function in functions if name.startswith("test_")}
    globals()[stack.__name__] = type(stack.__name__, (contract, unittest.TestCase), tests)
