"""`Endpoints` and the tenant of an event. Each test runs once per entry of `STACKS`."""

import asyncio
import json
import unittest
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from pathlib import Path

from drivers import DIALECT, connect, run
from stacks import STACKS, resolve

import toa_outbox.django
from toa_outbox import sql
from toa_outbox.sql import Endpoint, IdTaken
from toa_outbox.sql.adapters.base import complete

CASES = json.loads((Path(__file__).parents[3] / "contract/endpoints.json").read_text("utf-8"))
ENDPOINT = Endpoint(**CASES["endpoint"])

# On MySQL, this table has the default collation, which ignores case.
CREATE = """CREATE TABLE webhook_endpoints (
    id varchar(255) PRIMARY KEY, tenant varchar(63) NOT NULL, url text NOT NULL, secrets text NOT NULL,
    events text NOT NULL, enabled boolean NOT NULL DEFAULT true, revision varchar(64) NOT NULL DEFAULT '')"""


def setUpModule():
    global admin
    admin = connect(autocommit=True)
    unittest.addModuleCleanup(admin.close)
    run(admin, CREATE)
    unittest.addModuleCleanup(run, admin, "DROP TABLE webhook_endpoints")


def stored(columns="*"):
    return run(admin, f"SELECT {columns} FROM webhook_endpoints ORDER BY id")


class Contract:
    def call(self, method, source, *arguments, **options):
        if isinstance(source, str):  # an alias of Django
            return resolve(getattr(toa_outbox.django.Endpoints(using=source), method)(*arguments, **options))
        endpoints = sql.AsyncEndpoints() if self.stack.is_async else sql.Endpoints()
        return resolve(getattr(endpoints, method)(source, *arguments, **options))

    async def commit(self, method, *arguments, **options):
        async with self.stack.transaction() as source:
            return await self.call(method, source, *arguments, **options)

    async def test_saved_endpoint_is_read_back(self):
        for case in CASES["valid"]:
            endpoint = replace(ENDPOINT, **case["input"])
            await self.commit("save", endpoint)

            expected = replace(endpoint, **{"events": list(endpoint.events), **case.get("stored", {})})
            self.assertEqual(await self.call("list", self.stack.source, tenant=endpoint.tenant), [expected])
            self.assertEqual(await self.commit("get", endpoint.id, tenant=endpoint.tenant), expected)

    async def test_save_replaces_the_row_with_a_new_revision(self):
        revisions = set()
        for _ in range(2):
            await self.commit("save", replace(ENDPOINT, secrets=["whsec_YQ==", "whsec_YWI="], events=["*.a", "*.b"]))
            revisions.update(stored("revision"))

        self.assertEqual(len(revisions), 2)
        self.assertEqual(stored("secrets, events, enabled"), [("whsec_YQ== whsec_YWI=", "*.a *.b", True)])

    async def test_tenant_cannot_reach_the_endpoint_of_another(self):
        await self.commit("save", ENDPOINT)
        before = stored()

        async with self.stack.transaction() as source:
            for tenant in "globex", "Acme":
                with self.assertRaises(IdTaken):
                    await self.call("save", source, replace(ENDPOINT, tenant=tenant, url="https://b.example"))
                self.assertIs(await self.call("delete", source, "ep_1", tenant=tenant), False)
                self.assertIsNone(await self.call("get", source, "ep_1", tenant=tenant))
                self.assertEqual(await self.call("list", source, tenant=tenant), [])

        self.assertEqual(stored(), before)
        self.assertIs(await self.commit("delete", "ep_1", tenant="acme"), True)
        self.assertEqual(stored(), [])

    async def test_writes_need_a_transaction_and_roll_back_with_it(self):
        await self.commit("save", ENDPOINT)
        before = stored()

        with suppress(ZeroDivisionError):
            async with self.stack.transaction() as source:
                await self.call("save", source, replace(ENDPOINT, id="ep_2"))
                await self.call("list", source, tenant="acme")
                await self.call("delete", source, "ep_1", tenant="acme")
                raise ZeroDivisionError

        source = await self.stack.open_autocommit()
        with self.assertRaisesRegex(RuntimeError, "not in a transaction"):
            await self.call("save", source, ENDPOINT)
        with self.assertRaisesRegex(RuntimeError, "not in a transaction"):
            await self.call("delete", source, "ep_1", tenant="acme")
        self.assertEqual(stored(), before)

    async def test_tenant_becomes_a_header(self):
        async with self.stack.emitted(self.stack.source) as events, self.stack.transaction() as source:
            await self.stack.emit(source, "placed", tenant=7, headers={"a": 1})
            with self.assertRaisesRegex(ValueError, "toa-tenant"):
                await self.stack.emit(source, "placed", tenant="acme", headers={"Toa-Tenant": "globex"})

        self.assertEqual(events, [{"name": "placed", "tenant": "7", "headers": {"a": 1}}])
        ((headers,),) = run(admin, "SELECT headers FROM outbox")
        self.assertEqual(headers if DIALECT == "postgres" else json.loads(headers), {"a": 1, "toa-tenant": "7"})


def as_test(stack, function):
    async def main(test):
        async with AsyncExitStack() as cleanup:
            test.stack = stack(cleanup)
            await test.stack.open()
            await function(test)

    def test(self):
        for table in "outbox", "webhook_endpoints":
            run(admin, f"DELETE FROM {table}")
        # Django refuses to work in an event loop.
        (asyncio.run if stack.is_async else complete)(main(self))

    return test


for stack in STACKS:
    tests = {name: as_test(stack, function) for name, function in vars(Contract).items() if name.startswith("test_")}
    globals()[stack.__name__] = type(stack.__name__, (Contract, unittest.TestCase), tests)
