"""Shared fixtures, and a harness that runs each test with both pymongo clients.

A test is written once, as an async function. `Sync` and `Async` adapt it to each client:

- `await self.call(function, …)` calls a sync or async function.
- `self.callback(function)` converts an async function to the callback type the client expects.
"""

import asyncio
import inspect
import json
import logging
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
import unittest
import uuid
from pathlib import Path

from bson import json_util
from pymongo import AsyncMongoClient, MongoClient
from pymongo.monitoring import CommandListener

from toa_outbox import AsyncInbox, AsyncOutbox, Inbox, Outbox

# Silence asyncio's slow-callback warnings, which the blocking client triggers.
logging.getLogger("asyncio").setLevel(logging.ERROR)

MONGODB = os.environ.get("TOA_OUTBOX_STORE", "")
if not MONGODB:
    sys.exit("Set TOA_OUTBOX_STORE to the connection string of a replica set, and run the tests again.")
AMQP = os.environ.get("TOA_OUTBOX_AMQP")
STANDALONE = os.environ.get("STANDALONE_MONGODB")
# The administrator URI of a server with authentication enabled.
AUTH_MONGODB = os.environ.get("AUTH_MONGODB")
BINARY = shutil.which("toa-outbox")

# The number of iterations for tests that depend on a race.
ROUNDS = 1000 if os.environ.get("SOAK") else 100

CONTRACT = json_util.loads(
    (Path(__file__).parents[2] / "contract" / "cases.json").read_text("utf-8"),
    json_options=json_util.JSONOptions(tz_aware=False),
)
ID_CASES = json.loads((Path(__file__).parents[2] / "contract" / "ids.json").read_text("utf-8"))


def unique_name():
    """Returns a unique name for a database, exchange or queue."""
    return f"toa_outbox_python_{uuid.uuid4().hex[:12]}"


def database_uri(database):
    return re.sub(r"(://[^/]+)(/[^?]*)?", rf"\1/{database}", MONGODB, count=1)


def sidecar_env(database):
    """Returns the environment for running toa-outbox against `database`."""
    overrides = {
        "TOA_OUTBOX_STORE": database_uri(database),
        "TOA_OUTBOX_LOG_LEVEL": "error",
        "TOA_ATOMICITY_INTERVAL": "300",
    }
    return {**os.environ, **overrides}


def run_command(database, *arguments):
    """Runs a toa-outbox subcommand to completion."""
    subprocess.run(["toa-outbox", *arguments], check=True, capture_output=True, env=sidecar_env(database))


def start_sidecar(test, database, config="", heartbeat_ms=300, stdout=None):
    """Starts `toa-outbox run` and kills it when the test ends."""
    directory = tempfile.TemporaryDirectory()
    test.addCleanup(directory.cleanup)
    Path(directory.name, "toa-outbox.toml").write_text(config)
    # --pdeathsig kills the sidecar if the test process dies.
    command = ["setpriv", "--pdeathsig", "KILL", "toa-outbox", "run"]
    env = {**sidecar_env(database), "TOA_ATOMICITY_INTERVAL": str(heartbeat_ms)}
    process = subprocess.Popen(command, cwd=directory.name, env=env, stdout=stdout)
    test.addCleanup(process.wait)
    test.addCleanup(process.kill)
    return process


def wait_for(condition, what):
    """Polls `condition` and returns its first truthy result."""
    deadline = time.monotonic() + 120
    while not (result := condition()):
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.02)
    return result


WRITE_CONFLICT = 112


class ConflictCounter(CommandListener):
    """Counts write conflicts."""

    count = 0

    def started(self, event):
        pass

    def succeeded(self, event):
        pass

    def failed(self, event):
        self.count += event.failure.get("code") == WRITE_CONFLICT


class Database:
    """Creates a database for each test and drops it afterwards."""

    async def asyncSetUp(self):
        # unittest enables asyncio's debug mode, which is several times slower.
        asyncio.get_running_loop().set_debug(False)
        self.conflicts = ConflictCounter()
        self.client = self.Client(MONGODB, event_listeners=[self.conflicts])
        self.db = self.client[unique_name()]

    async def asyncTearDown(self):
        await self.call(self.client.drop_database, self.db)
        await self.call(self.client.close)

    async def transaction(self, function):
        session = self.client.start_session()
        try:
            return await self.call(session.with_transaction, self.callback(function))
        finally:
            await self.call(session.end_session)

    def auth_database(self, user=None):
        """Connects to the authenticated server as `user`, or as the administrator by default."""
        options = {"username": user, "password": "hunter2", "authSource": self.db.name} if user else {}
        client = self.Client(AUTH_MONGODB, **options)
        self.addAsyncCleanup(self.call, client.close)
        return client[self.db.name]

    async def documents(self, collection):
        return await self.call(collection.find().sort("_id").to_list)


class Sync(Database):
    Client, Inbox, Outbox = MongoClient, Inbox, Outbox
    is_async = False

    async def call(self, function, *arguments, **options):
        return function(*arguments, **options)

    async def concurrently(self, *calls):
        return await asyncio.gather(*(asyncio.to_thread(*call) for call in calls))

    @staticmethod
    def callback(function):
        def run(*arguments):
            # With the sync client the coroutine never suspends, so one step completes it.
            try:
                function(*arguments).send(None)
            except StopIteration as end:
                return end.value
            raise AssertionError("the callback suspended unexpectedly")

        return run


class Async(Database):
    Client, Inbox, Outbox = AsyncMongoClient, AsyncInbox, AsyncOutbox
    is_async = True

    async def call(self, function, *arguments, **options):
        result = function(*arguments, **options)
        return await result if inspect.isawaitable(result) else result

    async def concurrently(self, *calls):
        return await asyncio.gather(*(function(*arguments) for function, *arguments in calls))

    @staticmethod
    def callback(function):
        return function


def sync_and_async(tests):
    """Generates two test cases from a class, for `MongoClient` and `AsyncMongoClient`."""
    module = inspect.getmodule(tests)
    for client in Sync, Async:
        name = f"{client.__name__}{tests.__name__}"
        case = type(name, (tests, client, unittest.IsolatedAsyncioTestCase), {"__module__": tests.__module__})
        setattr(module, name, case)
    return tests
