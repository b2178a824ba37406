"""Measures the CPU time of `emit` and the inbox, beside the same work written by hand.

Usage: TOA_OUTBOX_BIN=… python3 bench/cost.py --mongodb URI --postgres URL [--rounds N]

Creates and drops a database on MongoDB and a schema on PostgreSQL. Prints one JSON line per case,
with the median microseconds of process CPU time per event, including the transaction. That covers
the work of SQLite, which runs in the process, but not that of a server.

Each round runs both variants in random order, so that machine load affects them equally.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import sqlite3
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from datetime import datetime, timezone
from functools import partial
from typing import Any
from uuid import uuid4

import psycopg
from bson import Binary, Int64
from documents import SHAPES, Shape
from pymongo import MongoClient, ReturnDocument, WriteConcern
from pymongo.read_concern import ReadConcern

from toa_outbox import Inbox, Outbox, sql

OPERATIONS = ("emit", "emit ordered", "emit model", "emit many", "inbox")
SIZES = {"1 KB": 1_000, "100 KB": 100_000}
DOCUMENTS = 8  # per size
MANY = 100  # events per transaction
MIN_ROUNDS = 5

Variant = Callable[[Any], object]


class MongoDb:
    name = "mongodb"

    def __init__(self, db: Any) -> None:
        self.client = db.client
        self.plain = Outbox.open(db, "plain")
        self.ordered = Outbox.open(db, "ordered", ordered=True)
        self.inbox = Inbox.open(db)

    def transaction(self, write: Callable[..., object], payloads: list[Any], **options: Any) -> None:
        with self.client.start_session() as session:
            session.with_transaction(lambda _: [write(session, payload) for payload in payloads], **options)

    def emit(self, session: Any, payload: Any, key: str | None = None) -> None:
        outbox = self.ordered if key else self.plain
        outbox.emit(session, "placed", payload, key=key)

    def insert(self, session: Any, payload: Any, key: str | None = None) -> None:
        outbox = self.ordered if key else self.plain
        row = {
            "_id": Binary.from_uuid(uuid4()),
            "lane": random.randrange(128),
            "published": False,
            "pending": Int64(time.time() * 1000),
            "event": {"name": "placed", "payload": payload, "key": key},
        }

        if key:
            update = {"$inc": {"seq": Int64(1)}, "$setOnInsert": {"lane": row["lane"]}}
            counter = outbox.keys.find_one_and_update(
                {"_id": key}, update, upsert=True, return_document=ReturnDocument.AFTER, session=session
            )
            row.update(key=key, seq=counter["seq"], lane=counter["lane"])
        outbox.rows.insert_one(row, session=session)

    def insert_model(self, session: Any, model: Any) -> None:
        self.insert(session, model.model_dump(by_alias=True))

    def consume(self, message: dict[str, Any]) -> None:
        self.inbox.once("billing", message, lambda _: None)

    def consume_by_hand(self, message: dict[str, Any]) -> None:
        def claim(session: Any, key: str) -> None:
            self.inbox.records.insert_one({"_id": key, "at": datetime.now(timezone.utc)}, session=session)

        durable = WriteConcern("majority", wtimeout=10_000)
        self.transaction(claim, [message_key(message)], read_concern=ReadConcern("majority"), write_concern=durable)

    def take_events(self) -> list[Any]:
        """Returns the stored events, and deletes them."""
        events = [row["event"] for outbox in (self.plain, self.ordered) for row in outbox.rows.find()]
        self.clear()
        return events

    def clear(self) -> None:
        for outbox in self.plain, self.ordered:
            outbox.rows.delete_many({})


class Sql:
    """On an ordered table, a trigger takes the number, so both variants run the same insert."""

    def __init__(self, name: str, connection: Any, placeholder: str) -> None:
        self.name = name
        self.connection = connection
        self.inbox = sql.Inbox.open(connection)

        values = ", ".join([placeholder] * 4)
        self.insert_plain = f"INSERT INTO outbox (event_id, name, msg_key, payload) VALUES ({values})"
        self.insert_ordered = self.insert_plain.replace("outbox", "ordered_outbox")
        self.insert_claim = f"INSERT INTO inbox (message_key) VALUES ({placeholder}) ON CONFLICT DO NOTHING"

    def transaction(self, write: Callable[..., object], payloads: list[Any]) -> None:
        for payload in payloads:
            write(self.connection, payload)
        self.connection.commit()

    def emit(self, connection: Any, payload: Any, key: str | None = None) -> None:
        sql.emit(connection, "placed", payload, key=key, table="ordered_outbox" if key else "outbox")

    def insert(self, connection: Any, payload: Any, key: str | None = None) -> None:
        text = json.dumps(payload, ensure_ascii=False, separators=(",", ":"), default=to_text)
        connection.execute(self.insert_ordered if key else self.insert_plain, (str(uuid4()), "placed", key, text))

    def insert_model(self, connection: Any, model: Any) -> None:
        connection.execute(self.insert_plain, (str(uuid4()), "placed", None, model.model_dump_json(by_alias=True)))

    def consume(self, message: dict[str, Any]) -> None:
        self.inbox.claim(self.connection, "billing", message)
        self.connection.commit()

    def consume_by_hand(self, message: dict[str, Any]) -> None:
        self.connection.execute(self.insert_claim, (message_key(message),))
        self.connection.commit()

    def take_events(self) -> list[Any]:
        """Returns the stored events, and deletes them."""
        select = "SELECT name, msg_key, CAST(payload AS text) FROM"
        rows = self.connection.execute(f"{select} outbox UNION ALL {select} ordered_outbox").fetchall()
        self.clear()
        return [(name, key, json.loads(payload)) for name, key, payload in rows]

    def clear(self) -> None:
        for table in "outbox", "ordered_outbox":
            self.connection.execute(f"DELETE FROM {table}")
        self.connection.commit()


def to_text(value: object) -> str:
    if isinstance(value, datetime):
        return value.astimezone(timezone.utc).isoformat(timespec="milliseconds").replace("+00:00", "Z")
    return str(value)


def message_key(message: dict[str, Any]) -> str:
    return f"billing/{message['component']}/{message['label']}/{message['row']}"


def unique_name() -> str:
    return f"toa_outbox_bench_{uuid4().hex[:12]}"


def create_tables(*options: str) -> None:
    # The binary takes these variables for settings, and refuses unknown ones such as TOA_OUTBOX_BIN.
    env = {name: value for name, value in os.environ.items() if not name.startswith("TOA_OUTBOX_")}
    for arguments in ["outbox"], ["--ordered", "ordered_outbox"]:
        command = [os.environ["TOA_OUTBOX_BIN"], "init", *options, *arguments]
        subprocess.run(command, check=True, env=env, stdout=subprocess.DEVNULL)


@contextmanager
def open_mongodb(uri: str) -> Iterator[MongoDb]:
    with MongoClient(uri, uuidRepresentation="standard") as client:
        db = client[unique_name()]
        try:
            yield MongoDb(db)
        finally:
            client.drop_database(db)


@contextmanager
def open_postgres(url: str) -> Iterator[Sql]:
    schema = unique_name()
    with psycopg.connect(url) as connection:
        connection.execute(f"CREATE SCHEMA {schema}")
        connection.execute(f"SET search_path = {schema}")
        connection.commit()
        try:
            create_tables("--store", url, "--schema", schema)
            yield Sql("postgres", connection, "%s")
        finally:
            connection.rollback()
            connection.execute(f"DROP SCHEMA {schema} CASCADE")
            connection.commit()


@contextmanager
def open_sqlite() -> Iterator[Sql]:
    with tempfile.TemporaryDirectory() as directory:
        path = os.path.join(directory, "shop.db")
        with closing(sqlite3.connect(path)) as connection:
            create_tables("--store", f"sqlite://{path}")
            yield Sql("sqlite", connection, "?")


def select_variants(store: MongoDb | Sql, operation: str) -> dict[str, Variant]:
    if operation == "inbox":
        return {"ours": store.consume, "bare": store.consume_by_hand}

    key = "order-7" if operation == "emit ordered" else None
    bare = store.insert_model if operation == "emit model" else partial(store.insert, key=key)
    return {"ours": partial(store.transaction, partial(store.emit, key=key)), "bare": partial(store.transaction, bare)}


def measure(store: MongoDb | Sql, operation: str, payloads: list[Any], rounds: int) -> dict[str, float]:
    """Returns the median microseconds per event of each variant."""
    variants = select_variants(store, operation)
    count = MANY if operation == "emit many" else 1

    def next_argument(payload: Any) -> Any:
        if operation == "inbox":
            return {"row": str(uuid4()), "label": "placed", "component": "shop.orders", "data": payload}
        return [payload, *random.choices(payloads, k=count - 1)]

    # This also warms up caches and prepared statements.
    for payload in payloads:
        for variant in variants.values():
            variant(next_argument(payload) if operation == "inbox" else [payload])
        events = store.take_events()
        if events[:1] != events[1:]:
            raise AssertionError(f"the variants of {operation} store different events on {store.name}")

    times: dict[str, list[int]] = {name: [] for name in variants}
    for _ in range(rounds):
        payload = random.choice(payloads)
        for name in random.sample(list(variants), len(variants)):
            argument = next_argument(payload)
            start = time.process_time_ns()
            variants[name](argument)
            times[name].append(time.process_time_ns() - start)

    store.clear()
    return {name: round(statistics.median(samples) / count / 1000, 1) for name, samples in times.items()}


def run_cases(store: MongoDb | Sql, shape: Shape, rounds: int) -> None:
    for label, size in SIZES.items():
        documents = [shape.generate(random.Random(seed), size) for seed in range(DOCUMENTS)]
        models = [shape.model.model_validate(document) for document in documents]

        for operation in OPERATIONS:
            payloads = models if operation == "emit model" else documents
            divisor = (1 if label == "1 KB" else 4) * (25 if operation == "emit many" else 1)
            result = measure(store, operation, payloads, max(MIN_ROUNDS, rounds // divisor))
            print(json.dumps({"store": store.name, "operation": operation, "payload": label, **result}), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mongodb", metavar="URI", required=True, help="a replica set")
    parser.add_argument("--postgres", metavar="URL", required=True)
    parser.add_argument(
        "--rounds", metavar="N", type=int, default=200, help="of one 1 KB event; larger cases run fewer"
    )
    parser.add_argument("--shape", choices=SHAPES, default="orders", help="the kind of documents")
    arguments = parser.parse_args()
    if "TOA_OUTBOX_BIN" not in os.environ:
        parser.error("set TOA_OUTBOX_BIN to the path of toa-outbox")

    for opening in open_mongodb(arguments.mongodb), open_postgres(arguments.postgres), open_sqlite():
        with opening as store:
            run_cases(store, SHAPES[arguments.shape], arguments.rounds)


if __name__ == "__main__":
    main()
