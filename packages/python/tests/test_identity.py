"""The shapes of Kafka and NATS messages. tests/consumers/brokers has the real clients."""

import json
import unittest
from collections import namedtuple
from types import SimpleNamespace

from toa_outbox import MissingId
from toa_outbox.identity import record_id

HEADERS = [
    ("toa-row", "forged"),
    ("row", "an event header"),
    ("message_id", "an event header"),
    ("toa-row", "a%20b%2520/%C3%BC+"),
    ("toa-label", "plac%C3%A9"),
    ("toa-component", "shop.orders"),
    ("toa-key", "k"),
    ("toa-seq", "7"),
]

ConsumerRecord = namedtuple("ConsumerRecord", "topic headers")


def messages(headers):
    pairs = [(name, value.encode()) for name, value in headers]
    return {
        "confluent-kafka": SimpleNamespace(headers=lambda: pairs or None),
        "kafka-python": ConsumerRecord("orders", pairs),
        "aiokafka": SimpleNamespace(headers=tuple(pairs)),
        "a header list": pairs,
        "nats-py": SimpleNamespace(headers=dict(headers) or None, header=dict(headers) or None),
    }


class IdentityTest(unittest.TestCase):
    def test_message_has_key_of_rabbitmq_message(self):
        key = record_id("billing", SimpleNamespace(message_id="a b%20/ü+", type="placé", app_id="shop.orders"))
        as_dict = {name: value.encode() for name, value in HEADERS}
        for client, message in {**messages(HEADERS), "a header dict": as_dict}.items():
            with self.subTest(client):
                self.assertEqual(record_id("billing", message), key)

    def test_foreign_message_raises_missing_id(self):
        for headers in (
            [],
            [("row", "7"), ("label", "placed")],
            [("toa-row", "7")],
            [("toa-row", "%FF"), ("toa-label", "placed")],
        ):
            for client, message in messages(headers).items():
                with self.subTest((client, headers)), self.assertRaisesRegex(MissingId, r"toa-\w+ in Kafka and NATS"):
                    record_id("billing", message)

    def test_rabbitmq_properties_win_over_forwarded_headers(self):
        properties = SimpleNamespace(message_id="7", type="billed", app_id="shop.bills", headers=dict(HEADERS))
        self.assertEqual(record_id("mail", properties), "mail/shop.bills/billed/7")

    def test_toa_message_has_key_of_its_id_whoever_sent_it(self):
        envelope = {"payload": {"id": "pot"}, "id": "5d1c6b2f3e0a5c7d9b8e4f6a1c2d3e4f"}
        body, headers = json.dumps(envelope).encode(), {"toa.io/amqp": "0"}
        properties = SimpleNamespace(message_id=None, headers=headers)
        for client, message in {
            "pika": envelope,
            "aio-pika": SimpleNamespace(body=body, message_id=None, headers=headers),
            "aiormq": SimpleNamespace(body=body, header=SimpleNamespace(properties=properties)),
            "from a relay": SimpleNamespace(body=body, message_id="7", type="created", headers=headers),
        }.items():
            with self.subTest(client):
                self.assertEqual(record_id("mail", message), f"mail//toa/{envelope['id']}")

        without_id = SimpleNamespace(body=b'{"payload": {}}', message_id=None, headers=headers)
        without_header = SimpleNamespace(body=body, message_id=None, headers={})
        for message in (without_id, without_header, properties, {"id": envelope["id"]}, {"id": "7", "payload": 1}):
            with self.subTest(message), self.assertRaisesRegex(MissingId, "Toa"):
                record_id("mail", message)
