#!/usr/bin/env python3
"""Test consumer using pika. Usage: pika_consumer.py URI EXCHANGE QUEUE COUNT [SECONDS]

Prints `ready` once the queue is bound, then one {id, type, body} line per message. Exits after
COUNT distinct messages."""

import json
import sys
import time

import pika


def report(line):
    print(line, flush=True)


def main(uri, exchange, queue, count, seconds=60):
    deadline, seen = time.monotonic() + int(seconds), set()
    connection = pika.BlockingConnection(pika.URLParameters(uri))
    channel = connection.channel()
    channel.exchange_declare(exchange, "fanout", durable=True)
    channel.queue_declare(queue, durable=True)
    channel.queue_bind(queue, exchange)
    report("ready")

    for method, properties, body in channel.consume(queue, inactivity_timeout=0.1):
        if method:
            report(json.dumps({"id": properties.message_id, "type": properties.type, "body": json.loads(body)}))
            channel.basic_ack(method.delivery_tag)
            seen.add(properties.message_id)
        if len(seen) >= int(count):
            break
        if time.monotonic() > deadline:
            sys.exit(f"{len(seen)} of {count} messages from {exchange} within {seconds} s")
    connection.close()


main(*sys.argv[1:])
