import asyncio
import os
import time
import unittest
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import nullcontext
from datetime import datetime, timedelta, timezone
from unittest import mock
from uuid import UUID, uuid4

from bson import Binary, Decimal128, Int64, ObjectId
from pymongo.errors import InvalidOperation, OperationFailure

from support import AUTH_MONGODB, BINARY, CONTRACT, ID_CASES, MONGODB, run_command, sync_and_async
from toa_outbox import Cancellation, IdTaken, emitted
from toa_outbox.ids import uuid7

try:
    from opentelemetry import baggage, context, trace
except ImportError:
    trace = None

UNAUTHORIZED = 13
CASES = [
    {**case, "input": {field.replace("contentType", "content_type"): value for field, value in case["input"].items()}}
    for case in CONTRACT["emit"] + CONTRACT["binary"]
]


def after(**delay):
    return (datetime.now(timezone.utc) + timedelta(**delay)).replace(microsecond=0)


class Writer:
    ordered = False

    async def asyncSetUp(self):
        await super().asyncSetUp()
        self.outbox = await self.call(self.Outbox.open, self.db, "orders", ordered=self.ordered)

    async def emit(self, *arguments, **options):
        async def work(session):
            return await self.call(self.outbox.emit, session, *arguments, **options)

        return await self.transaction(work)

    async def rows(self):
        return await self.documents(self.db.orders_outbox)

    async def cancel(self, row_id):
        async def work(session):
            return await self.call(self.outbox.cancel, session, row_id)

        return await self.transaction(work)

    def emitted(self):
        """Returns `emitted` as an async context manager for either client."""
        events = emitted(self.outbox)
        return events if self.is_async else AsyncAdapter(events)


@sync_and_async
class Emit(Writer):
    async def test_contract(self):
        if BINARY:
            # `init` installs the schema validator, so MongoDB rejects malformed rows.
            run_command(self.db.name, "init", "orders_outbox")
        for case in CASES:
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

    async def test_tenant_is_part_of_an_idempotent_event(self):
        for event in {"name": "placed"}, {"before": None, "after": {"_id": 1}}:
            for case in ID_CASES:
                with self.subTest(**event, **case):
                    event_id = await self.emit(**event, **case["first"], id=uuid4())
                    rows = await self.rows()

                    with self.assertRaises(IdTaken) if case["taken"] else nullcontext():
                        await self.emit(**event, **case["second"], id=event_id)
                    self.assertEqual(await self.rows(), rows)

    async def test_bytes_of_any_type_are_one_binary_payload(self):
        for payload in memoryview(b"\x00a\xff")[::2], bytearray(b"\x00\xff"), b"\x00\xff":
            await self.emit("placed", payload, content_type="a/b", id="a")
        self.assertEqual([row["event"]["payload"] for row in await self.rows()], [b"\x00\xff"])
        for payload, content_type in (b"\x00", "a/b"), (b"\x00\xff", "a/c"), ([0, 255], None):
            with self.assertRaises(IdTaken):
                await self.emit("placed", payload, content_type=content_type, id="a")
        with self.assertRaisesRegex(ValueError, "needs a content_type"):
            await self.emit("placed", b"a")
        with self.assertRaisesRegex(ValueError, "content_type cannot be combined"):
            await self.emit(before=None, after={}, content_type="a/b")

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

    async def test_emit_and_cancel_require_transaction(self):
        session = self.client.start_session()
        for invalid in (session, None):
            with self.assertRaisesRegex(InvalidOperation, "with_transaction"):
                await self.call(self.outbox.emit, invalid, "placed")
            with self.assertRaisesRegex(InvalidOperation, "with_transaction"):
                await self.call(self.outbox.cancel, invalid, "reminder")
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
            ({"name": "due", "not_before": datetime(2030, 1, 1)}, "no time zone"),
            ({"name": "due", "not_before": 60}, "not_before must be a datetime"),
            *(({"name": "placed", "id": row_id}, "id must be") for row_id in ("", "ü" * 128, 7, b"7")),
        ):
            with self.subTest(event), self.assertRaisesRegex(ValueError, reason):
                await self.emit(**event)
        self.assertEqual(await self.rows(), [])

    async def test_emit_rejects_values_that_were_not_awaited(self):
        coroutine = asyncio.sleep(0)
        self.addCleanup(coroutine.close)
        for value in coroutine, asyncio.get_running_loop().create_future(), Future():
            for event in {"name": "placed", "payload": value}, {"before": None, "after": value}:
                with self.subTest(event), self.assertRaisesRegex(TypeError, "Await it"):
                    await self.emit(**event)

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

    async def test_emitted_returns_named_events_in_order_with_string_keys_and_ids(self):
        inputs = [case["input"] for case in CASES if "event" in case and "name" in case["input"]]
        inputs += [{"name": "placed", "id": row_id} for row_id in ("b", "a", ObjectId(), UUID(int=1))]
        inputs += [{"name": "placed", "key": key} for key in (0, UUID(int=1))]
        inputs.append({"name": "due", "not_before": after(hours=1)})
        await self.emit("before", id=UUID(int=2**128 - 1))
        async with self.emitted() as events:
            for event in inputs:
                await self.emit(**event)
        await self.emit("after")

        expected = [event | {field: str(event[field]) for field in ("key", "id") if field in event} for event in inputs]
        self.assertEqual(events, expected)

    async def test_emitted_names_entity_changes(self):
        order = {"_id": 7, "total": 12.5}
        changes = {
            "created": (None, order),
            "updated": (order, order | {"_deleted": False}),
            "deleted": (order, order | {"_deleted": True}),
        }
        async with self.emitted() as events:
            for old, new in changes.values():
                await self.emit(before=old, after=new)

        expected = [{"name": name, "payload": new, "key": "7", "before": old} for name, (old, new) in changes.items()]
        self.assertEqual(events, expected)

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


@sync_and_async
class Ordered(Writer):
    ordered = True

    async def test_id_field_names_the_key_of_a_change(self):
        self.outbox = await self.call(self.Outbox.open, self.db, "orders", ordered=True, id_field="id")
        await self.emit(before=None, after={"_id": "stored", "id": "a"})
        self.assertEqual([row["key"] for row in await self.rows()], ["a"])

    async def test_native_uuid_is_a_key(self):
        key = uuid4()
        await self.emit("placed", key=key)
        row = await self.call(self.outbox.rows.find_one)
        self.assertEqual((row["key"], row["event"]["key"]), (str(key), Binary.from_uuid(key)))

    async def test_keys_are_numbered_by_their_string_form(self):
        self.assertEqual(set(await self.call(self.db.list_collection_names)), {"orders_outbox", "orders_outbox_keys"})
        if BINARY:
            run_command(self.db.name, "init", "orders_outbox")
        object_id, uuid = ObjectId(), uuid4()
        for text, values in (
            ("-7", [-7, Int64(-7), -7.0, "-7"]),
            ("0", [0, -0.0]),
            (str(object_id), [object_id]),
            (str(uuid), [Binary.from_uuid(uuid)]),
            ("x" * 255, ["x" * 255]),
        ):
            for value in values:
                await self.emit("placed", key=value)
            await self.emit(before=None, after={"_id": values[0]})
            rows = await self.call(self.outbox.rows.find({"key": text}).sort("_id").to_list)
            counter = await self.call(self.db.orders_outbox_keys.find_one, text)
            self.assertEqual([row["seq"] for row in rows], list(range(1, len(values) + 2)))
            self.assertEqual({(type(row["seq"]), row["lane"]) for row in rows}, {(Int64, counter["lane"])})
            self.assertEqual([row["event"]["key"] for row in rows[:-1]], values)

    async def test_invalid_event_takes_no_number(self):
        async def work(session):
            for key in "", "ü" * 128, True, 1.5, 2.0**54, float("nan"), Decimal128("1"), {"a": 1}, b"a":
                with self.subTest(key), self.assertRaisesRegex(ValueError, "ordered outbox, key must be"):
                    await self.call(self.outbox.emit, session, "placed", key=key)
            for invalid in {"payload": object()}, {"headers": {"a": object()}}:
                with self.assertRaisesRegex(ValueError, "is of type object"):
                    await self.call(self.outbox.emit, session, "placed", key="a", **invalid)

        await self.transaction(work)
        self.assertEqual(await self.documents(self.outbox.keys), [])

    async def test_concurrent_writers_of_a_new_key_all_commit(self):
        async def work(session):
            await self.call(self.outbox.emit, session, "placed", key="a")

        sessions = [self.client.start_session() for _ in range(8)]
        await self.concurrently(*((session.with_transaction, self.callback(work)) for session in sessions))
        for session in sessions:
            await self.call(session.end_session)
        rows = await self.rows()
        self.assertEqual(sorted(row["seq"] for row in rows), list(range(1, 9)))
        self.assertEqual(len({row["lane"] for row in rows}), 1)

    async def test_scheduled_and_keyless_events_are_not_numbered(self):
        start, due = int(time.time() * 1000), after(hours=1)
        await self.emit("due", key="a", not_before=due.astimezone(timezone(timedelta(hours=5))))
        await self.emit("due", key="a", not_before=after(hours=-1))
        await self.emit("closed")
        await self.emit(before=None, after={})
        future, past, *_ = rows = await self.rows()
        self.assertEqual((future["notBefore"], future["pending"]), (due.replace(tzinfo=None), due.timestamp() * 1000))
        self.assertGreaterEqual(past["pending"], start)
        self.assertEqual([{"key", "seq"} & set(row) for row in rows], [set()] * 4)
        self.assertEqual(await self.documents(self.outbox.keys), [])

    async def test_id_makes_emit_idempotent(self):
        payload = {
            "lines": [{"sku": "tea", "count": 2}],
            "at": after(hours=0),
            "tags": ("a",),
            "rate": Decimal128("NaN"),
        }
        same = {**dict(reversed(payload.items())), "lines": [{"count": 2, "sku": "tea"}]}
        for seq, row_id in enumerate(("order-1", uuid4(), ObjectId()), 1):
            self.assertEqual(await self.emit("placed", payload, key="a", id=row_id), row_id)
            options = {"headers": {"tenant": "t1"}, "not_before": after(hours=1)}
            self.assertEqual(await self.emit("placed", same, key="a", id=row_id, **options), row_id)
            self.assertEqual([counter["seq"] for counter in await self.documents(self.outbox.keys)], [seq])
        self.assertEqual(len(await self.rows()), 3)
        # Other writers may omit null fields.
        await self.call(self.outbox.rows.insert_one, {"_id": "closed", "event": {"name": "closed"}})
        await self.emit("closed", id="closed")

    async def test_transaction_continues_after_id_taken(self):
        async def work(session):
            await self.call(self.outbox.emit, session, "counted", 1, key="a", id="count")
            for payload in 2, True, None:
                with self.assertRaisesRegex(IdTaken, "orders_outbox.*'count'"):
                    await self.call(self.outbox.emit, session, "counted", payload, key="a", id="count")
            await self.call(self.outbox.emit, session, "counted", 2, key="a")

        await self.transaction(work)
        self.assertEqual(sorted((row["seq"], row["event"]["payload"]) for row in await self.rows()), [(1, 1), (2, 2)])


@sync_and_async
class Cancel(Writer):
    async def test_cancelled_event_is_deleted_on_commit_and_its_id_is_free(self):
        row_id = await self.emit("due", not_before=after(days=1))

        async def roll_back(session):
            await self.call(self.outbox.cancel, session, row_id)
            raise KeyError("declined")

        with self.assertRaises(KeyError):
            await self.transaction(roll_back)
        async with self.emitted() as events:
            self.assertIs(await self.cancel(row_id), Cancellation.CANCELLED)
            await self.emit("overdue", id=row_id)
        self.assertEqual(events, [{"name": "overdue"}])

    async def test_due_unscheduled_and_unknown_events_are_left_alone(self):
        for row_id in await self.emit("due", not_before=after(minutes=-1)), await self.emit("placed"), "unknown":
            self.assertIs(await self.cancel(row_id), Cancellation.MAY_BE_DELIVERED)
        self.assertEqual(len(await self.rows()), 2)

    @unittest.skipUnless(AUTH_MONGODB, "AUTH_MONGODB is not set")
    async def test_margin_follows_the_transaction_limit_if_it_is_readable(self):
        admin = self.auth_database()
        await self.call(admin.command, "createUser", "service", pwd="hunter2", roles=["readWrite"])
        command = admin.client.admin.command
        was = (await self.call(command, "setParameter", transactionLifetimeLimitSeconds=600))["was"]
        self.addAsyncCleanup(self.call, command, "setParameter", transactionLifetimeLimitSeconds=was)
        for db, margin in (admin, 660), (self.auth_database("service"), 90):
            outbox = await self.call(self.Outbox.open, db, "orders")

            async def work(session):
                results = []
                for seconds in margin + 60, margin - 1:
                    row_id = await self.call(outbox.emit, session, "due", not_before=after(seconds=seconds))
                    results.append(await self.call(outbox.cancel, session, row_id))
                return results

            session = db.client.start_session()
            results = await self.call(session.with_transaction, self.callback(work))
            await self.call(session.end_session)
            self.assertEqual(results, [Cancellation.CANCELLED, Cancellation.MAY_BE_DELIVERED])
            self.assertEqual(await self.documents(outbox.rows), [])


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
