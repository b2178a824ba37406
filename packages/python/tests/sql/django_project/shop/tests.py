"""Run by `test_django`. Each test fails if an earlier one has left a row behind."""

from django.db import connection, transaction
from django.test import TestCase, TransactionTestCase

from toa_outbox.django import claim, emit, emitted


class WritesTwice:
    def test_first(self):
        with emitted() as events, transaction.atomic():
            self.assertTrue(claim("billing", {"row": "r", "label": "placed"}))
            emit("placed", {"total": 1}, key="k")
        self.assertEqual(events, [{"name": "placed", "payload": {"total": 1}, "key": "k"}])
        with connection.cursor() as cursor:
            cursor.execute("SELECT name, seq FROM outbox")
            self.assertEqual(list(cursor.fetchall()), [("placed", 1)])

    test_second = test_first


class RolledBack(WritesTwice, TestCase):
    pass


class Flushed(WritesTwice, TransactionTestCase):
    pass


class FlushedWithoutSignal(WritesTwice, TransactionTestCase):
    available_apps = ("shop", "toa_outbox.django")
