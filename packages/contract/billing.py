"""Billing consumer for crash_test.py. Usage: billing.py MONGODB AMQP EXCHANGE QUEUE CRASH_AFTER

Kills itself after committing CRASH_AFTER bills, before acknowledging the last message."""

import json
import os
import signal
import sys

import pika
from pymongo import MongoClient
from toa_outbox import Inbox


def main(mongodb, amqp, exchange, queue, crash_after):
    db = MongoClient(mongodb).get_default_database()
    inbox = Inbox.open(db)
    channel = pika.BlockingConnection(pika.URLParameters(amqp)).channel()
    channel.exchange_declare(exchange, "fanout", durable=True)
    channel.queue_declare(queue, durable=True)
    channel.queue_bind(queue, exchange)
    channel.basic_qos(prefetch_count=20)

    def handle(properties, body):
        bill = {"order": json.loads(body)["_id"], "by": queue}
        return inbox.once(queue, properties, lambda session: db.bills.insert_one(bill, session=session))

    billed = 0
    for method, properties, body in channel.consume(queue):
        if handle(properties, body):
            billed += 1
            if billed == int(crash_after):
                print("killed", flush=True)
                os.kill(os.getpid(), signal.SIGKILL)
        else:
            print("duplicate", flush=True)
        channel.basic_ack(method.delivery_tag)


main(*sys.argv[1:])
