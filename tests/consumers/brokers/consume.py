"""Passes the messages of every client of a broker to every inbox. Usage: consume.py aws|kafka|nats

tests/integration/clients/brokers.rs describes the environment.
"""

import asyncio
import inspect
import json
import os
import sqlite3
import sys
from collections import Counter
from functools import partial
from itertools import islice
from pathlib import Path

import aiokafka
import confluent_kafka
import kafka
import nats
from pymongo import AsyncMongoClient, MongoClient
from sqlalchemy import text
from sqlalchemy.ext.asyncio import create_async_engine
from toa_outbox import AsyncInbox, Inbox, MissingId, sql

ADDRESS, SOURCE, MONGODB, DATABASE = (os.environ[name] for name in ("ADDRESS", "SOURCE", "MONGODB", "DATABASE"))
COUNT, KEYS, WEBHOOKS = (json.loads(os.environ[name]) for name in ("COUNT", "KEYS", "WEBHOOKS"))
TIMEOUT = 60
SELECT_KEYS = "SELECT message_key FROM inbox"


async def read_confluent_kafka():
    consumer = confluent_kafka.Consumer({"bootstrap.servers": ADDRESS, "group.id": "unused"})
    consumer.assign([confluent_kafka.TopicPartition(SOURCE, 0, 0)])
    return consumer.consume(COUNT, TIMEOUT)


async def read_kafka_python():
    consumer = kafka.KafkaConsumer(SOURCE, bootstrap_servers=ADDRESS, auto_offset_reset="earliest")
    messages = list(islice(consumer, COUNT))
    consumer.close()
    return messages


async def read_aiokafka():
    async with aiokafka.AIOKafkaConsumer(SOURCE, bootstrap_servers=ADDRESS, auto_offset_reset="earliest") as consumer:
        return [await consumer.getone() for _ in range(COUNT)]


async def read_nats_consumer():
    async with await nats.connect(ADDRESS) as connection:
        subscription = await connection.jetstream().subscribe(">", stream=SOURCE, ordered_consumer=True)
        return [await subscription.next_msg(TIMEOUT) for _ in range(COUNT)]


async def read_nats_stream():
    async with await nats.connect(ADDRESS) as connection:
        return [await connection.jetstream().get_msg(SOURCE, index + 1) for index in range(COUNT)]


async def read_boto3():
    return json.loads(await asyncio.to_thread(Path(SOURCE).read_text))


async def resolve(value):
    return await value if inspect.isawaitable(value) else value


async def check(name, messages, claim, list_keys):
    """Claims the messages and then the webhooks in an empty inbox, and compares its keys."""
    outcomes = Counter()
    for message in [*messages, *WEBHOOKS]:
        try:
            outcomes["new" if await resolve(claim(message)) else "duplicate"] += 1
        except MissingId as error:
            assert ("toa-meta" if sys.argv[1] == "aws" else "toa-row") in str(error), error
            outcomes["foreign"] += 1
    keys = sorted(await resolve(list_keys()))
    assert keys == KEYS, (name, keys, KEYS)
    duplicates = COUNT + len(WEBHOOKS) - len(KEYS) - 1
    assert outcomes == {"new": len(KEYS), "duplicate": duplicates, "foreign": 1}, (name, outcomes)
    print(name, dict(outcomes))


async def check_mongodb(name, messages):
    with MongoClient(MONGODB) as client:
        inbox = Inbox.open(client[DATABASE], collection=name)
        once = partial(inbox.once, "billing", work=lambda session: None)
        await check(name, messages, once, lambda: inbox.records.distinct("_id"))


async def check_async_mongodb(name, messages):
    async with AsyncMongoClient(MONGODB) as client:
        inbox = await AsyncInbox.open(client[DATABASE], collection=name)
        once = partial(inbox.once, "billing", work=lambda session: asyncio.sleep(0))
        await check(name, messages, once, lambda: inbox.records.distinct("_id"))


async def check_sql(name, messages):
    connection = sqlite3.connect(":memory:", isolation_level=None)
    claim = partial(sql.Inbox.open(connection).claim, connection, "billing")
    connection.execute("BEGIN")
    await check(name, messages, claim, lambda: [key for (key,) in connection.execute(SELECT_KEYS)])


async def check_async_sql(name, messages):
    engine = create_async_engine("sqlite+aiosqlite://")
    async with engine.begin() as connection:
        claim = partial((await sql.AsyncInbox.open(connection)).claim, connection, "billing")
        await check(name, messages, claim, lambda: connection.scalars(text(SELECT_KEYS)))
    await engine.dispose()


CLIENTS = {
    "aws": [read_boto3],
    "kafka": [read_confluent_kafka, read_kafka_python, read_aiokafka],
    "nats": [read_nats_consumer, read_nats_stream],
}


async def main(broker):
    for read in CLIENTS[broker]:
        messages = await read()
        for check_inbox in (check_mongodb, check_async_mongodb, check_sql, check_async_sql):
            await check_inbox(f"{read.__name__}_{check_inbox.__name__}", messages)


asyncio.run(main(sys.argv[1]))
