"""Receives what the sidecar publishes with the common AMQP clients and the CloudEvents SDK."""

import asyncio
import json
import unittest

import aio_pika
import aiormq
import kombu
import pika
from cloudevents.core.bindings import rabbitmq
from cloudevents.core.formats.json import JSONFormat
from cloudevents.core.v03.event import CloudEvent as CloudEventV03
from cloudevents.v1 import http as v1_http
from cloudevents.v1 import pydantic as v1_pydantic
from cloudevents.v1.pydantic import v1 as v1_pydantic_v1
from cloudevents.v1.sdk import marshaller
from cloudevents.v1.sdk.event import v1 as v1_sdk
from pymongo import MongoClient

from support import AMQP, BINARY, database_uri, start_sidecar, unique_name, wait_for
from toa_outbox import Inbox, Outbox

ROW = "order 7%20ü"
CONFIG = """
[[component]]
namespace = "{name}"
name = "orders"
collection = "orders"

[[sink]]
name = "amqp"
kind = "amqp"
cloud_events = true
"""


class Consumer(unittest.TestCase):
    def setUp(self):
        self.name = unique_name()
        self.client = MongoClient(database_uri(self.name))
        self.addCleanup(self.client.close)
        self.addCleanup(self.client.drop_database, self.name)
        self.db = self.client[self.name]
        self.inbox = Inbox.open(self.db)

    def assert_identifies_event(self, messages):
        for index, (library, message) in enumerate(messages.items()):
            with self.subTest(library):
                self.assertTrue(self.inbox.once(str(index), message, lambda session: None))
                self.assertIsNotNone(self.db.inbox.find_one(f"{index}/{self.name}.orders/placed/{ROW}"))


class CloudEvents(Consumer):
    def test_once_accepts_every_event_class_of_the_sdk(self):
        attributes = {"id": "1", "source": f"{self.name}.orders", "type": "placed", "toarow": ROW, "toalabel": "placed"}
        # Event headers become extension attributes, which the pydantic classes expose as fields.
        attributes["items"] = "2"
        body = json.dumps({**attributes, "specversion": "1.0", "data": {}})
        headers = {"content-type": "application/cloudevents+json"}
        self.assert_identifies_event(
            {
                "core": JSONFormat().read(None, body),
                "core 0.3": CloudEventV03({**attributes, "specversion": "0.3"}),
                "v1 http": v1_http.from_http(headers, body),
                "v1 pydantic 2": v1_pydantic.from_http(headers, body),
                "v1 pydantic 1": v1_pydantic_v1.from_http(headers, body),
                "v1 sdk": marshaller.NewDefaultHTTPMarshaller().FromRequest(v1_sdk.Event(), headers, body, str),
            }
        )


@unittest.skipUnless(AMQP and BINARY, "RabbitMQ or toa-outbox is missing")
class RabbitMq(Consumer):
    def publish(self, queues):
        """Has the sidecar publish one event, and returns a channel and the queues that hold it."""
        connection = pika.BlockingConnection(pika.URLParameters(AMQP))
        self.addCleanup(connection.close)
        channel, exchange = connection.channel(), f"{self.name}.orders.placed"
        channel.exchange_declare(exchange, "fanout", durable=True)
        self.addCleanup(channel.exchange_delete, exchange)
        names = [f"{self.name}.{index}" for index in range(queues)]
        for queue in names:
            channel.queue_declare(queue, durable=True)
            self.addCleanup(channel.queue_delete, queue)
            channel.queue_bind(queue, exchange)
        outbox = Outbox.open(self.db, "orders")
        options = {"key": "7", "id": ROW, "headers": {"x-tenant": "t1"}}
        with self.client.start_session() as session:
            session.with_transaction(lambda session: outbox.emit(session, "placed", {"total": 12.5}, **options))
        start_sidecar(self, self.name, CONFIG.format(name=self.name))
        wait_for(lambda: outbox.rows.find_one({"published": True}), "the delivery")
        return channel, names

    def test_sdk_binding_accepts_published_cloud_event(self):
        channel, [queue] = self.publish(1)
        _, properties, body = channel.basic_get(queue, auto_ack=True)
        message = rabbitmq.RabbitMQMessage(properties.headers, properties.content_type, body)
        event = rabbitmq.from_rabbitmq_event(message)
        self.assertEqual((event.get_type(), event.get_subject()), (f"{self.name}.orders.placed", "7"))
        self.assertEqual((event.get_data(), event.get_extension("xtenant")), ({"total": 12.5}, "t1"))
        # The SDK invents an id and a time if their headers are missing.
        self.assertEqual(event.get_id(), properties.headers["ce-id"])
        self.assertIn("ce-time", properties.headers)
        self.assert_identifies_event({"event": event, "headers": properties.headers})

    def test_once_accepts_messages_of_common_clients(self):
        channel, queues = self.publish(5)
        messages = {"pika": channel.basic_get(queues.pop(), auto_ack=True)[1]}
        with kombu.Connection(AMQP) as connection:
            messages["kombu"] = kombu.Queue(queues.pop(), channel=connection.default_channel).get(no_ack=True)
            messages["py-amqp"] = connection.default_channel.basic_get(queues.pop(), no_ack=True)

        async def receive():
            async with await aio_pika.connect(AMQP) as connection:
                queue = await (await connection.channel()).get_queue(queues.pop())
                messages["aio-pika"] = await queue.get(no_ack=True, timeout=None)
            connection = await aiormq.connect(AMQP)
            messages["aiormq"] = await (await connection.channel()).basic_get(queues.pop(), no_ack=True)
            await connection.close()

        asyncio.run(receive())
        self.assert_identifies_event(messages)


if __name__ == "__main__":
    unittest.main()
