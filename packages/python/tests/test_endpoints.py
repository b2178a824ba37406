"""`Endpoints` and the tenant of an event, on MongoDB."""

import json
import traceback
import unittest
from dataclasses import asdict, replace
from pathlib import Path
from uuid import uuid4

from bson import Binary, Int64, ObjectId
from pymongo.errors import InvalidOperation

from support import sync_and_async
from toa_outbox import AsyncEndpoints, Endpoint, Endpoints, IdTaken, emitted, new_secret

CASES = json.loads((Path(__file__).parents[2] / "contract/endpoints.json").read_text("utf-8"))
ENDPOINT = Endpoint(**CASES["endpoint"])

TOO_LARGE = [
    ("id", "é" * 128),
    ("url", "https://a.example/".ljust(2049, "a")),
    ("events", ["*"] * 101),
    ("events", "*" + "a" * 255),
]


class Secrets(unittest.TestCase):
    def test_new_secret_has_32_random_bytes(self):
        self.assertRegex(new_secret(), r"^whsec_[A-Za-z0-9+/]{43}=$")
        self.assertNotEqual(new_secret(), new_secret())

    def test_repr_omits_secrets_and_url(self):
        self.assertNotRegex(repr(ENDPOINT), "whsec_|hunter2")


@sync_and_async
class EndpointTests:
    async def asyncSetUp(self):
        await super().asyncSetUp()
        self.endpoints = await self.call((AsyncEndpoints if self.is_async else Endpoints).open, self.db)

    async def write(self, method, *arguments, **options):
        return await self.transaction(lambda session: self.call(method, session, *arguments, **options))

    async def test_record_has_the_documented_format(self):
        for case in CASES["valid"]:
            await self.call(self.db.webhook_endpoints.delete_many, {})
            endpoint = replace(ENDPOINT, **case["input"])
            await self.write(self.endpoints.save, endpoint)

            expected = {**asdict(endpoint), "events": list(endpoint.events), **case.get("stored", {})}
            (record,) = await self.documents(self.db.webhook_endpoints)
            self.assertIsInstance(record.pop("revision"), str)
            self.assertEqual({"id": record.pop("_id"), **record}, expected)
            found = await self.call(self.endpoints.get, None, endpoint.id, tenant=endpoint.tenant)
            self.assertEqual(found, Endpoint(**expected))

    async def test_invalid_field_is_refused_without_quoting_it(self):
        cases = [(field, value) for field, values in CASES["invalid"].items() for value in values]
        for field, value in cases + TOO_LARGE:
            try:
                await self.write(self.endpoints.save, replace(ENDPOINT, **{field: value}))
            except ValueError as error:
                self.assertIn(f"{field} must", str(error))
                self.assertNotRegex(traceback.format_exc(), "hunter2|aHVudGVy")
            else:
                self.fail(f"accepted {field}={value!r}")
        self.assertEqual(await self.documents(self.db.webhook_endpoints), [])

    async def test_each_save_has_a_new_revision_and_keeps_other_fields(self):
        await self.write(self.endpoints.save, ENDPOINT)
        await self.call(self.db.webhook_endpoints.update_one, {}, {"$set": {"note": "mine"}})
        (before,) = await self.documents(self.db.webhook_endpoints)

        await self.write(self.endpoints.save, replace(ENDPOINT, enabled=False))
        (after,) = await self.documents(self.db.webhook_endpoints)
        self.assertNotEqual(after["revision"], before["revision"])
        self.assertEqual(after, {**before, "enabled": False, "revision": after["revision"]})

    async def test_tenant_cannot_reach_the_endpoint_of_another(self):
        await self.write(self.endpoints.save, ENDPOINT)
        before = await self.documents(self.db.webhook_endpoints)

        async def work(session):
            with self.assertRaises(IdTaken):
                await self.call(self.endpoints.save, session, replace(ENDPOINT, tenant="Acme"))
            self.assertIs(await self.call(self.endpoints.delete, session, "ep_1", tenant="Acme"), False)
            self.assertIsNone(await self.call(self.endpoints.get, session, "ep_1", tenant="Acme"))
            self.assertEqual(await self.call(self.endpoints.list, session, tenant="Acme"), [])
            with self.assertRaises(ValueError):
                await self.call(self.endpoints.delete, session, "ep_1", tenant={"$ne": ""})

        await self.transaction(work)
        self.assertEqual(await self.documents(self.db.webhook_endpoints), before)
        self.assertIs(await self.write(self.endpoints.delete, "ep_1", tenant="acme"), True)
        self.assertEqual(await self.documents(self.db.webhook_endpoints), [])

    async def test_writes_need_a_transaction_and_roll_back_with_it(self):
        await self.write(self.endpoints.save, ENDPOINT)

        async def work(session):
            await self.call(self.endpoints.save, session, replace(ENDPOINT, id="ep_0"))
            found = await self.call(self.endpoints.list, session, tenant="acme")
            self.assertEqual([endpoint.id for endpoint in found], ["ep_0", "ep_1"])
            await self.call(self.endpoints.delete, session, "ep_1", tenant="acme")
            raise ZeroDivisionError

        with self.assertRaises(ZeroDivisionError):
            await self.transaction(work)
        with self.assertRaisesRegex(InvalidOperation, "Cannot save endpoint"):
            await self.call(self.endpoints.save, None, ENDPOINT)
        with self.assertRaisesRegex(InvalidOperation, "Cannot delete endpoint"):
            await self.call(self.endpoints.delete, None, "ep_1", tenant="acme")
        self.assertEqual(await self.call(self.db.webhook_endpoints.distinct, "_id"), ["ep_1"])

    async def test_tenant_becomes_a_header(self):
        outbox = await self.call(self.Outbox.open, self.db, "orders")
        uuid, object_id = uuid4(), ObjectId()
        tenants = [("é" * 31, "é" * 31), (Int64(7), 7), (uuid, uuid), (Binary.from_uuid(uuid), uuid)]
        for tenant, text in [*tenants, (object_id, object_id)]:
            await self.call(outbox.rows.delete_many, {})
            await self.write(outbox.emit, "placed", tenant=tenant, headers={"a": 1, "Toa-Tenant": str(text)})
            await self.write(outbox.emit, before=None, after={"_id": 1}, tenant=tenant)

            headers = [row["headers"] for row in await self.documents(outbox.rows)]
            self.assertEqual(headers, [{"a": 1, "toa-tenant": str(text)}, {"toa-tenant": str(text)}])

    async def test_invalid_or_conflicting_tenant_is_refused(self):
        outbox = await self.call(self.Outbox.open, self.db, "orders")
        for tenant in CASES["invalid"]["tenant"]:
            with self.assertRaisesRegex(ValueError, "tenant must"):
                await self.write(outbox.emit, "placed", tenant=tenant)
        with self.assertRaisesRegex(ValueError, "toa-tenant"):
            await self.write(outbox.emit, "placed", tenant="acme", headers={"TOA-Tenant": "globex"})

    async def test_emitted_reports_the_tenant(self):
        outbox = await self.call(self.Outbox.open, self.db, "orders")
        if self.is_async:
            async with emitted(outbox) as events:
                await self.write(outbox.emit, "placed", tenant="acme")
        else:
            with emitted(outbox) as events:
                await self.write(outbox.emit, "placed", tenant="acme")
        self.assertEqual(events, [{"name": "placed", "tenant": "acme"}])


if __name__ == "__main__":
    unittest.main()
