"""Runs the routing example in docs/guides/routing.md with pika, amqplib and comq consumers."""

import json
import re
import shutil
import subprocess
import sys
import time
import unittest
from pathlib import Path

from pymongo import MongoClient

from support import AMQP, BINARY, database_uri, start_sidecar, unique_name

try:
    import pika
except ImportError:
    pika = None

ROOT = Path(__file__).parents[3]
TRACE = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"

# Node consumers that print each message from an already bound queue.
AMQPLIB = """
require('amqplib').connect(uri).then(async (connection) => {
  const channel = await connection.createChannel()
  await channel.consume(queue, (message) => (report(JSON.parse(message.content), message.properties), channel.ack(message)))
})"""
COMQ = "require('comq').connect(uri).then((io) => io.process(queue, report))"
NODE = """
const [uri, queue] = process.argv.slice(1)
const report = (body, { type, headers }) => console.log(JSON.stringify([body, type, headers.traceparent]))
"""


def documented_example():
    """Returns the configuration and the service code from the guide."""
    page = (ROOT / "docs/guides/routing.md").read_text("utf-8")
    config, service = (re.search(rf"```{kind}\n(.*?)```", page, re.DOTALL)[1] for kind in ("toml", "python"))
    return config, service


@unittest.skipUnless(
    pika and AMQP and BINARY and shutil.which("node"),
    "pika, RabbitMQ, toa-outbox or Node is missing",
)
class Routing(unittest.TestCase):
    def test_each_queue_receives_only_matching_messages(self):
        name = unique_name()
        client = MongoClient(database_uri(name))
        self.addCleanup(client.close)
        self.addCleanup(client.drop_database, name)
        connection = pika.BlockingConnection(pika.URLParameters(AMQP))
        self.addCleanup(connection.close)
        channel = connection.channel()
        exchange = f"{name}.events"
        channel.exchange_declare(exchange, "topic", durable=True)
        self.addCleanup(channel.exchange_delete, exchange)
        for key in "orders.de", "orders.*", "#":
            channel.queue_declare(name + key, durable=True)
            self.addCleanup(channel.queue_delete, name + key)
            channel.queue_bind(name + key, exchange, key)

        config, service = documented_example()
        # A short lease could expire before a confirm, which would repeat the message.
        start_sidecar(self, name, config.replace("shop.events", exchange), heartbeat_ms=2000)
        service = re.sub('mongodb:[^"]+', database_uri(name), service)
        for country in "fr", "de.berlin", "at", "de":
            service += f'place({{"country": "{country}", "total": 7}}, "{TRACE}")\n'
        subprocess.run([sys.executable, "-c", service], check=True)

        # A row is marked published after the confirm, when the message is in all matching queues.
        orders = client[name].orders_outbox
        while orders.count_documents({"published": True}) < 4:
            time.sleep(0.02)
        queue_depth = lambda key: channel.queue_declare(name + key, passive=True).method.message_count
        for key, read, countries in (
            ("orders.de", read_with_pika, ["de"]),
            ("orders.*", node_reader(AMQPLIB), ["at", "de", "fr"]),
            ("#", node_reader(COMQ), ["at", "de", "de.berlin", "fr"]),
        ):
            messages = read(channel, name + key, queue_depth(key))
            self.assertEqual(sorted(body["country"] for body, _, _ in messages), countries)
            for body, label, trace in messages:
                self.assertEqual((set(body), label, trace), ({"order", "country", "total"}, "placed", TRACE))


def read_with_pika(channel, queue, count):
    deliveries = [channel.basic_get(queue, auto_ack=True) for _ in range(count)]
    return [
        (json.loads(body), properties.type, properties.headers["traceparent"]) for _, properties, body in deliveries
    ]


def node_reader(script):
    def read(channel, queue, count):
        # With -e, Node resolves packages from the working directory.
        command = ["node", "-e", NODE + script, AMQP, queue]
        with subprocess.Popen(command, cwd=ROOT / "packages/js", stdout=subprocess.PIPE) as node:
            messages = [json.loads(node.stdout.readline()) for _ in range(count)]
            node.kill()
        return messages

    return read


if __name__ == "__main__":
    unittest.main()
