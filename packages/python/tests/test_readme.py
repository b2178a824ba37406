"""The service and the consumer of the README, as they stand there but for the addresses, with the program toa-outbox
between them."""

import re
import subprocess
import sys
import time
import unittest
from pathlib import Path

from pymongo import MongoClient

from support import AMQP, PROGRAM, at, run_toa_outbox, toa_outbox, unique

try:
    import pika
except ImportError:
    pika = None

ROOT = Path(__file__).parents[3]
SERVICE, CONSUMER = [
    program
    for program in re.findall(
        r"```python\n(.*?)```", (ROOT / "packages/python/README.md").read_text("utf-8"), re.DOTALL
    )
    if "MongoClient(" in program
]


class Readme(unittest.TestCase):
    def test_the_pages_of_the_project_show_the_programs_of_the_readme(self):
        for page, program in (
            ("README.md", SERVICE),
            ("README.md", CONSUMER),
            ("docs/writing.md", SERVICE),
            ("docs/consuming.md", CONSUMER),
        ):
            self.assertTrue(program in (ROOT / page).read_text("utf-8"), f"{page} has another program")

    @unittest.skipUnless(pika and AMQP and PROGRAM, "pika, RabbitMQ or toa-outbox is missing")
    def test_an_order_is_billed_once_though_its_event_is_sent_twice(self):
        name = unique()
        uri = at(name)
        client = MongoClient(uri)
        db = client[name]
        self.addCleanup(client.close)
        self.addCleanup(client.drop_database, name)

        def python(program):
            program = re.sub('mongodb:[^"]+', uri, program).replace("amqp://localhost", AMQP)
            program = program.replace("shop.", f"{name}.").replace('"billing"', f'"{name}"')
            # pika 1.5 announces that BlockingConnection will go.
            return subprocess.Popen([sys.executable, "-W", "ignore::DeprecationWarning", "-c", program])

        exchange = f"{name}.orders.placed"
        connection = pika.BlockingConnection(pika.URLParameters(AMQP))
        self.addCleanup(connection.close)
        channel = connection.channel()
        channel.exchange_declare(exchange, "fanout", durable=True)
        self.addCleanup(channel.exchange_delete, exchange)
        channel.queue_declare(name, durable=True)
        self.addCleanup(channel.queue_delete, name)
        channel.queue_bind(name, exchange)

        consumer = python(CONSUMER)
        self.addCleanup(consumer.wait)
        self.addCleanup(consumer.kill)
        program = run_toa_outbox(self, name)

        def place(count):
            self.assertEqual(python(SERVICE).wait(30), 0)
            while db.bills.count_documents({}) < count:
                self.assertEqual([consumer.poll(), program.poll()], [None, None])
                time.sleep(0.02)

        place(1)
        # The relay marks the row as delivered shortly after it has sent it.
        while db.orders_outbox.count_documents({"published": True}) < 1:
            time.sleep(0.02)
        toa_outbox(name, "replay", "--state", "delivered")
        place(2)
        orders = [str(order["_id"]) for order in db.orders.find()]
        self.assertEqual(sorted(bill["order"] for bill in db.bills.find()), sorted(orders))


@unittest.skipUnless(pika and AMQP, "pika or RabbitMQ is missing")
class QuorumQueue(unittest.TestCase):
    def test_as_the_documentation_declares_it_a_message_may_come_back_more_than_20_times(self):
        page = (ROOT / "docs/growing.md").read_text("utf-8")
        declare = re.search(r"```python\n(channel\.queue_declare.*?)```", page, re.DOTALL)[1]
        name = unique()
        connection = pika.BlockingConnection(pika.URLParameters(AMQP))
        self.addCleanup(connection.close)
        channel = connection.channel()
        exec(declare.replace("offers", name), {"channel": channel})
        self.addCleanup(channel.queue_delete, name)
        channel.basic_publish("", name, b"{}")
        for returns, (method, _, _) in enumerate(channel.consume(name, inactivity_timeout=30)):
            self.assertIsNotNone(method, f"the message is gone after {returns} returns")
            if returns == 30:
                break
            channel.basic_nack(method.delivery_tag)


if __name__ == "__main__":
    unittest.main()
