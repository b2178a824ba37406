import os
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

from bson import Binary, Int64, ObjectId
from pymongo.errors import InvalidOperation, OperationFailure

from support import BINARY, CONTRACT, MONGODB, run_command, sync_and_async
from toa_outbox import emitted
from toa_outbox.outbox import uuid7

try:
    from opentelemetry import baggage, context, trace
except ImportError:
    trace = None

UNAUTHORIZED = 13


@sync_and_async
class Emit:
    async def asyncSetUp(self):
        await super().asyncSetUp()
        self.outbox = await self.call(self.Outbox.open, self.db, "orders")

    async def emit(self, *arguments, **options):
        async def work(session):
            return await self.call(self.outbox.emit, session, *arguments, **options)

        return await self.transaction(work)

    async def rows(self):
        return await self.documents(self.db.orders_outbox)

    async def test_contract(self):
        if BINARY:
            # `init` installs the schema validator, so MongoDB rejects malformed rows.
            run_command(self.db.name, "init", "orders_outbox")
        for case in CONTRACT["emit"]:
            with self.subTest(case["case"]):
                await self.call(self.outbox.rows.delete_many, {})
                if "error" in case:
                    with self.assertRaisesRegex(ValueError, case["error"]):
                        await self.emit(**case["input"])
                    self.assertEqual(await self.rows(), [])
                    continue
                await self.emit(**case["input"])
                [row] = await self.rows()
                self.assertEqual(row["event"], case["event"])
                self.assertEqual(row.get("headers"), case.get("headers"))

    async def test_row_has_required_fields(self):
        for _ in range(20):
            before = time.time() * 1000
            row_id = await self.emit("placed")
            row = await self.call(self.outbox.rows.find_one, {"_id": Binary.from_uuid(row_id)})
            self.assertEqual(set(row), {"_id", "lane", "published", "pending", "event"})
            self.assertIs(row["published"], False)
            self.assertIs(type(row["pending"]), Int64)
            self.assertTrue(int(before) <= row["pending"] <= time.time() * 1000)
        rows = await self.rows()
        self.assertEqual(await self.call(self.outbox.rows.count_documents, {"lane": {"$type": "int"}}), 20)
        lanes = {row["lane"] for row in rows}
        self.assertTrue(lanes <= set(range(128)) and len(lanes) > 10, lanes)

    async def test_emit_requires_transaction(self):
        session = self.client.start_session()
        for invalid in (session, None):
            with self.assertRaisesRegex(InvalidOperation, "with_transaction"):
                await self.call(self.outbox.emit, invalid, "placed")
        await self.call(session.end_session)
        self.assertEqual(await self.rows(), [])

    async def test_emit_rejects_invalid_events(self):
        for event, reason in (
            ({"after": {}}, "before must be.*missing"),  # an update must not be mistaken for an insert
            ({"before": {}, "after": None}, "_deleted"),
            ({"before": None, "after": ObjectId()}, "after must be.*ObjectId"),
            ({"before": None, "after": [{}]}, "after must be.*list"),
            ({"before": None, "after": {}, "key": 1}, "call emit twice"),
            ({"name": "placed", "headers": [1]}, "headers must be.*list"),
            ({"name": "x" * 129}, "128 characters"),
            ({}, "name must be.*missing"),
        ):
            with self.subTest(event), self.assertRaisesRegex(ValueError, reason):
                await self.emit(**event)
        self.assertEqual(await self.rows(), [])

    async def test_retried_transaction_leaves_one_event(self):
        await self.call(self.db.orders.insert_one, {"_id": 1, "total": 0})
        totals = []

        async def work(session):
            order = await self.call(self.db.orders.find_one, {"_id": 1}, session=session)
            totals.append(order["total"])
            await self.call(self.outbox.emit, session, "counted", order["total"])
            if len(totals) == 1:
                # A write outside the transaction causes a write conflict, which forces a retry.
                await self.call(self.db.orders.update_one, {"_id": 1}, {"$set": {"total": 5}})
            await self.call(self.db.orders.update_one, {"_id": 1}, {"$inc": {"total": 1}}, session=session)

        async with self.emitted() as events:
            await self.transaction(work)
        self.assertEqual(totals, [0, 5])
        self.assertEqual(events, [{"name": "counted", "payload": 5}])

    async def test_rolled_back_transaction_leaves_no_event(self):
        async def work(session):
            await self.call(self.outbox.emit, session, "placed")
            raise KeyError("no stock")

        async with self.emitted() as events:
            with self.assertRaisesRegex(KeyError, "no stock"):
                await self.transaction(work)
        self.assertEqual(events, [])
        self.assertEqual(await self.rows(), [])

    async def test_emitted_returns_emit_arguments_in_order(self):
        inputs = [case["input"] for case in CONTRACT["emit"] if "event" in case]
        await self.emit("before")
        async with self.emitted() as events:
            for event in inputs:
                await self.emit(**event)
        await self.emit("after")
        self.assertEqual(events, inputs)

    async def test_open_accepts_custom_name_and_is_idempotent(self):
        for _ in range(2):
            outbox = await self.call(self.Outbox.open, self.db, "orders", outbox="events")
        self.assertEqual(outbox.rows.name, "events")
        self.assertEqual(set(await self.call(self.db.list_collection_names)), {"orders_outbox", "events"})

    async def test_open_rejects_collection_object(self):
        with self.assertRaisesRegex(TypeError, "collection name"):
            await self.call(self.Outbox.open, self.db, self.db.orders)
        self.assertEqual(await self.call(self.db.list_collection_names), ["orders_outbox"])

    async def test_insert_only_user_can_open_outbox(self):
        fail = {"failCommands": ["create"], "errorCode": UNAUTHORIZED, "appName": self.db.name}
        client = self.Client(MONGODB, appname=self.db.name)
        try:
            command = {"configureFailPoint": "failCommand", "mode": {"times": 1}, "data": fail}
            await self.call(client.admin.command, command)
        except OperationFailure:
            self.skipTest("the server was started without enableTestCommands")
        else:
            outbox = await self.call(self.Outbox.open, client[self.db.name], "bills")
            self.assertEqual(outbox.rows.name, "bills_outbox")
            self.assertNotIn("bills_outbox", await self.call(self.db.list_collection_names))
        finally:
            await self.call(client.close)

    @unittest.skipUnless(trace, "opentelemetry-api is not installed")
    async def test_emit_propagates_trace_context(self):
        state = trace.TraceState([("shop", "7")])
        span = trace.SpanContext(
            0x0AF7651916CD43DD8448EB211C80319C, 0xB7AD6B7169203331, True, trace.TraceFlags(1), state
        )
        current = trace.set_span_in_context(trace.NonRecordingSpan(span), baggage.set_baggage("user", "ann"))
        traceparent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
        other = "00-0af7651916cd43dd8448eb211c80319c-00f067aa0ba902b7-01"

        token = context.attach(current)
        try:
            await self.emit("placed", headers={"tenant": "t1"})
            await self.emit("placed", headers={"traceparent": other})
        finally:
            context.detach(token)
        first, second = [row["headers"] for row in await self.rows()]
        self.assertEqual(
            first, {"traceparent": traceparent, "tracestate": "shop=7", "baggage": "user=ann", "tenant": "t1"}
        )
        self.assertEqual(second, {"traceparent": other, "baggage": "user=ann"})

    def emitted(self):
        """Returns `emitted` as an async context manager for either client."""
        events = emitted(self.outbox)
        return events if self.is_async else AsyncAdapter(events)


class AsyncAdapter:
    def __init__(self, manager):
        self.manager = manager

    async def __aenter__(self):
        return self.manager.__enter__()

    async def __aexit__(self, *error):
        return self.manager.__exit__(*error)


class Ids(unittest.TestCase):
    def test_ids_are_v7_and_monotonic_when_clock_moves_backwards(self):
        now = time.time_ns()
        ids = [uuid7() for _ in range(10_000)]
        with mock.patch("time.time_ns", return_value=now - 10**12):
            ids += [uuid7() for _ in range(10_000)]
        self.assertEqual(ids, sorted(set(ids)))
        self.assertEqual({(id.version, id.variant) for id in ids}, {(7, "specified in RFC 4122")})
        self.assertAlmostEqual(ids[0].int >> 80, now // 10**6, delta=1000)

    def test_ids_are_unique_across_threads_and_forks(self):
        # Freeze the clock, so that only the random bits distinguish the two processes.
        with mock.patch("time.time_ns", return_value=0):
            with ThreadPoolExecutor(8) as threads:
                ids = {id.bytes for id in threads.map(lambda _: uuid7(), range(10_000))}
            read, write = os.pipe()
            child = os.fork()
            if child == 0:
                os.write(write, b"".join(uuid7().bytes for _ in range(1000)))
                os._exit(0)
            ids |= {uuid7().bytes for _ in range(1000)}
            os.waitpid(child, 0)
        forked = os.read(read, 16_000)
        ids |= {forked[start : start + 16] for start in range(0, 16_000, 16)}
        self.assertEqual(len(ids), 12_000)


if __name__ == "__main__":
    unittest.main()
