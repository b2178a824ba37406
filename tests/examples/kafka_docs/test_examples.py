"""Follows the READMEs of the Spring Boot and Go examples, then observes them from outside."""

import json
import socket
from contextlib import closing, contextmanager, suppress

import psycopg
from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaException, Producer, TopicPartition
from toa_outbox.sql import Inbox

from .page import ROOT, TIMEOUT, PageTest

TOPIC, DEAD_LETTERS = "shop.orders", "billing.dead-letters"
PARTITIONS = range(3)
DAY_MS = 86_400_000


def identity(row, label="placed"):
    return [("toa-component", b"shop.orders"), ("toa-label", label.encode()), ("toa-row", row.encode())]


def payload(customer):
    return json.dumps({"id": 0, "customer": customer, "total_cents": 1250})


class ExampleTests:
    example: str
    migration: str

    def setUp(self):
        super().setUp()
        self.copy_project(self.example)
        blocks = self.blocks(f"{self.example}/README.md", "sh")
        self.start_servers, self.run_service, self.run_relay, self.request, self.replay, self.generate = blocks
        # The customers that must have been billed, once each.
        self.customers = []

    def test_migration_is_current(self):
        (self.project / self.migration).unlink()
        self.sh(self.generate)
        committed = (ROOT / self.example / self.migration).read_text()
        self.assertEqual(committed, (self.project / self.migration).read_text(), "run the README's last command")

    def test_each_order_is_billed_once(self):
        self.sh(self.start_servers)
        self.kafka = {"bootstrap.servers": f"127.0.0.1:{self.ports[9092]}"}
        self.start_service()
        self.start(self.run_relay)

        self.check_replay_is_skipped()
        self.check_order_and_event_commit_together()
        self.check_inbox_is_shared_with_python()
        self.check_database_errors_are_retried()
        self.check_crash_loses_nothing_and_claims_expire()
        self.assertEqual(self.read(DEAD_LETTERS), [])
        self.check_invalid_records_are_dead_lettered()
        self.sh("toa-outbox check")

    def check_replay_is_skipped(self):
        self.place("ada")
        self.assert_billed_once()
        self.sh(self.replay)
        self.wait_for("the replay is skipped", lambda: "skipping a duplicate" in self.log.read_text())
        self.assert_billed_once()

    def check_order_and_event_commit_together(self):
        # A deferred trigger fails the commit, after both inserts have succeeded.
        for table in ("orders", "outbox"):
            with self.failing_inserts(table):
                self.assertEqual(self.post("rolled-back")[0], 500)
                self.assertEqual(self.failures(), 1)
        self.place("after-rollback")
        self.assert_billed_once()
        self.assertCountEqual(self.column("SELECT customer FROM orders"), self.customers)
        self.assertCountEqual({json.loads(record.value())["customer"] for record in self.read(TOPIC)}, self.customers)

    def check_inbox_is_shared_with_python(self):
        insert = "INSERT INTO outbox (event_id, name, msg_key, payload) VALUES (%s, %s, 'key', %s)"
        with psycopg.connect(self.database.url) as connection:
            connection.execute(insert, ["a+b c/é%41🍵", "placed", payload("encoded-id")])
            connection.execute(insert, ["other", "shipped", payload("other-event")])
            connection.execute(insert, ["claimed", "placed", payload("claimed-by-python")])
            self.assertTrue(Inbox().claim(connection, "billing", identity("claimed")))
        self.customers.append("encoded-id")
        # The last of a repeated header wins.
        self.produce([(identity("forged") + identity("claimed"), payload("repeated-headers").encode())])
        self.assert_billed_once()

        with psycopg.connect(self.database.url) as connection, connection.transaction(force_rollback=True):
            unclaimed = [record for record in self.read(TOPIC) if Inbox().claim(connection, "billing", record)]
        self.assertEqual([json.loads(record.value())["customer"] for record in unclaimed], ["other-event"])

    def check_database_errors_are_retried(self):
        with self.failing_inserts("balances"):
            self.place("retried")
            self.wait_for("the consumer has retried", lambda: self.failures() >= 3)
        self.assert_billed_once()

    def check_crash_loses_nothing_and_claims_expire(self):
        waiting = "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'transactionid'"
        with closing(psycopg.connect(self.database.url)) as blocker:
            # Stops the consumer between the claim and the update of this customer.
            blocker.execute("INSERT INTO balances VALUES ('crash-10', 0)")
            for number in range(30):
                self.place(f"crash-{number}")
            self.wait_for("the consumer is blocked", lambda: self.column(waiting + " AND query LIKE '%balances%'"))
            self.kill(self.service)

        for days in (29, 31):
            self.database.query(
                f"INSERT INTO inbox VALUES ('age/{days}', extract(epoch FROM now()) * 1000 - {days * DAY_MS})"
            )
        self.start_service()
        self.assert_billed_once()
        aged = "SELECT message_key FROM inbox WHERE message_key LIKE 'age/%'"
        self.wait_for("the old claim is deleted", lambda: self.column(aged) == ["age/29"])

    def check_invalid_records_are_dead_lettered(self):
        invalid = [
            ([], payload("no-headers").encode()),
            (identity("%zz"), payload("bad-escape").encode()),
            (identity("x" * 800), payload("long-id").encode()),
            (identity("not-json"), b"\xff{"),
            (identity("tombstone"), None),
            (identity("null"), b"null"),
            (identity("empty"), b"{}"),
            (identity("refused-by-postgres"), payload("\0").encode()),
        ]
        self.produce([*invalid, (identity("valid"), payload("after-invalid").encode())])
        self.customers.append("after-invalid")
        self.assert_billed_once()

        dead = self.read(DEAD_LETTERS)
        ours = lambda record: [header for header in record.headers() if header[0].startswith("toa-")]
        self.assertCountEqual([(ours(record), record.value()) for record in dead], invalid)
        self.assertEqual(self.column("SELECT 1 FROM inbox WHERE message_key LIKE '%/refused-by-postgres'"), [])

    def assert_billed_once(self):
        """Waits until everything is delivered and consumed, then checks the balances."""
        self.wait_for("the outbox is drained", lambda: not self.column("SELECT 1 FROM outbox WHERE state < 3"))
        with closing(Consumer({**self.kafka, "group.id": "billing"})) as observer:
            partitions = [TopicPartition(TOPIC, partition) for partition in PARTITIONS]
            ends = [observer.get_watermark_offsets(partition, TIMEOUT)[1] for partition in partitions]

            def is_consumed():
                # This fails until the group has a coordinator.
                with suppress(KafkaException):
                    return [max(each.offset, 0) for each in observer.committed(partitions, TIMEOUT)] == ends

            self.wait_for("all offsets are committed", is_consumed)
        balances = dict(self.database.query("SELECT customer, cents FROM balances"))
        self.assertEqual(balances, dict.fromkeys(self.customers, 1250))

    def start_service(self):
        self.service = self.start(self.run_service)

        def is_listening():
            self.assertIsNone(self.service.poll(), self.log.read_text())
            with suppress(ConnectionRefusedError), socket.create_connection(("127.0.0.1", self.ports[8080])):
                return True

        self.wait_for("the service listens", is_listening)

    def post(self, customer):
        request = self.request.replace('"ada"', json.dumps(customer)).rstrip()
        body, _, status = self.sh(request + r" --silent --write-out '\n%{http_code}'").rpartition("\n")
        return int(status), body

    def place(self, customer):
        status, body = self.post(customer)
        self.assertEqual(status, 201, body)
        self.customers.append(customer)

    @contextmanager
    def failing_inserts(self, table):
        """Fails the commit of every transaction that inserts into `table`."""
        self.database.query(f"""
            CREATE SEQUENCE failures;
            CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql
                AS $$ BEGIN PERFORM nextval('failures'); RAISE disk_full; END $$;
            CREATE CONSTRAINT TRIGGER fail AFTER INSERT ON {table} INITIALLY DEFERRED
                FOR EACH ROW EXECUTE FUNCTION fail()""")
        yield
        self.database.query("DROP FUNCTION fail CASCADE; DROP SEQUENCE failures")

    def failures(self):
        return self.column("SELECT CASE WHEN is_called THEN last_value ELSE 0 END FROM failures")[0]

    def column(self, query):
        return [value for (value,) in self.database.query(query)]

    def produce(self, records):
        producer = Producer(self.kafka)
        for headers, value in records:
            producer.produce(TOPIC, value, headers=headers, partition=0)
        self.assertEqual(producer.flush(TIMEOUT), 0)

    def read(self, topic):
        with closing(Consumer({**self.kafka, "group.id": "reader", "enable.auto.commit": False})) as reader:
            partitions = [TopicPartition(topic, partition, OFFSET_BEGINNING) for partition in PARTITIONS]
            count = sum(reader.get_watermark_offsets(partition, TIMEOUT)[1] for partition in partitions)
            reader.assign(partitions)
            records = reader.consume(count, TIMEOUT)
        self.assertEqual([record.error() for record in records], [None] * count)
        return records


class GoTest(ExampleTests, PageTest):
    example, migration = "examples/go", "migrations/00002_outbox.sql"


class SpringBootTest(ExampleTests, PageTest):
    example, migration = "examples/spring-boot", "src/main/resources/db/migration/V2__outbox.sql"
