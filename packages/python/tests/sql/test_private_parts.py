"""Versions of psycopg and Django that lack the private parts that the package reads."""

import re
import unittest
from importlib.metadata import version
from pathlib import Path
from unittest import mock

import psycopg
import stacks  # noqa: F401 (configures Django)
from django.core.management.commands import flush
from django.db import connections

from toa_outbox.django.management.commands.flush import Command
from toa_outbox.sql import AsyncInbox, Inbox, emit, emit_async

PYPROJECT = (Path(__file__).parents[2] / "pyproject.toml").read_text("utf-8")


def error(library, part):
    """Returns a pattern for the library, its version, the part and the range in pyproject.toml."""
    supported = re.search(rf'"({library}>=.*?)"', PYPROJECT)[1]
    return ".*".join(map(re.escape, [f"{library} {version(library)}", part, supported]))


class Psycopg(unittest.IsolatedAsyncioTestCase):
    async def test_connection_without_a_lock_is_refused(self):
        # Only `__init__` creates the lock.
        connection = object.__new__(psycopg.AsyncConnection)

        with self.assertRaisesRegex(RuntimeError, error("psycopg", "AsyncConnection.lock")):
            await AsyncInbox.open(connection)
        with self.assertRaisesRegex(RuntimeError, error("psycopg", "AsyncConnection.lock")):
            await emit_async(connection, "placed")


class Django(unittest.TestCase):
    def test_connection_without_its_state_is_refused(self):
        for part in "connection", "in_atomic_block":
            connection = connections.create_connection("default")
            delattr(connection, part)

            pattern = error("Django", f"DatabaseWrapper.{part}")
            self.assertRaisesRegex(RuntimeError, pattern, Inbox.open, connection)
            self.assertRaisesRegex(RuntimeError, pattern, emit, connection, "placed")

    def test_flush_fails_if_it_cannot_recognize_a_test(self):
        with mock.patch.multiple(flush.Command, stealth_options=(), handle=mock.DEFAULT):
            self.assertRaisesRegex(RuntimeError, error("Django", "allow_cascade"), Command().handle, database="default")
