import asyncio
import base64
import hashlib
import json
import re
import sys
import unittest
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import datetime, timedelta, timezone
from importlib import import_module
from pathlib import Path
from unittest import mock
from uuid import UUID, uuid4

from drivers import DIALECT, URL, connect, engine_arguments, run
from opentelemetry import trace
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from toa_outbox.sql import Cancellation, IdTaken, Inbox, MissingId, cancel, emit

MESSAGE = {"row": "r/1", "label": "placed", "component": "shop.orders"}
TOMORROW = datetime.now(timezone.utc) + timedelta(days=1)
LEVELS = "READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"


def begin(connection, level):
    """Sets the level for one transaction. MySQL's variables do not show it."""
    run(connection, f"SET TRANSACTION ISOLATION LEVEL {level}")


def nested(depth):
    return json.loads("[" * depth + "1" + "]" * depth)


class Sql(unittest.TestCase):
    def setUp(self):
        self.admin, self.db = self.connect(autocommit=True), self.connect()
        self.inbox = Inbox.open(self.admin)
        self.is_mariadb = DIALECT == "mysql" and "MariaDB" in self.admin.get_server_info()
        for table in "outbox", "outbox_keys", "inbox":
            run(self.admin, f"DELETE FROM {table}")

    def connect(self, **options):
        connection = connect(**options)
        self.addCleanup(connection.close)
        return connection

    def engine(self, **options):
        driver = {"postgres": "postgresql+psycopg", "mysql": "mysql+pymysql", "sqlite": "sqlite"}[DIALECT]
        engine = create_engine(f"{driver}://", creator=connect, **options)
        self.addCleanup(engine.dispose)
        return engine

    def committed(self, columns="event_id"):
        return run(self.admin, f"SELECT {columns} FROM outbox ORDER BY id")

    def assert_transactional(self, source, owner=None):
        """Runs every operation on `source` twice. Only the second transaction commits."""
        owner = owner or source
        for end in owner.rollback, owner.commit:
            emit(source, "placed", {"a": 1, "b": "%s ? :x"}, key=7, id="a")
            self.assertEqual(emit(source, "placed", {"b": "%s ? :x", "a": 1}, key="7", id="a", headers={"h": 1}), "a")
            for name, a, key in ("paid", 1, 7), ("placed", True, 7), ("placed", 1, None):
                self.assertRaises(IdTaken, emit, source, name, {"a": a, "b": "%s ? :x"}, key=key, id="a")
            emit(source, "paid", key=7, id="A")
            later = emit(source, "due", not_before=datetime.now(timezone.utc) + timedelta(days=1))
            self.assertIs(cancel(source, UUID(later)), Cancellation.CANCELLED)
            self.assert_binary_is_idempotent(source)
            claims = [Inbox.open(source).claim(source, name, MESSAGE) for name in ("billing", "billing", "mail")]
            self.assertEqual(claims, [True, False, True])
            self.assertEqual(self.inbox.prune(source), 0)
            self.assertEqual(self.committed(), [])
            end()
        self.assertEqual(self.committed("event_id, seq"), [("a", 1), ("A", 2)])

    def assert_binary_is_idempotent(self, source):
        options = {"id": "b", "not_before": TOMORROW}
        for data in b"\x00\xff", b"":
            for payload in memoryview(data), bytearray(data), data:
                emit(source, "due", payload, content_type="a/b", **options)
            for payload, content_type in (b"\x00", "a/b"), (data, "a/c"), (None, None):
                self.assertRaises(IdTaken, emit, source, "due", payload, content_type=content_type, **options)
            self.assertIs(cancel(source, "b"), Cancellation.CANCELLED)
        self.assertRaises(IdTaken, emit, source, "paid", b"", content_type="a/b", key=7, id="A")

    def assert_refused(self, error, source):
        self.assertRaises(error, emit, source, "placed")
        self.assertRaises(error, cancel, source, "a")
        self.assertRaises(error, self.inbox.claim, source, "billing", MESSAGE)
        self.assertEqual(self.committed(), [])

    def test_connection(self):
        self.assert_transactional(self.db)

    def test_binary_payloads_follow_the_contract(self):
        for case in json.loads((Path(__file__).parents[3] / "contract/cases.json").read_bytes())["binary"]:
            name, payload, content_type, key = map(case["input"].get, ("name", "payload", "contentType", "key"))
            if "$binary" in (payload or ""):
                payload = base64.b64decode(payload["$binary"]["base64"])
            options = {"content_type": content_type, "key": key, "integrity": True}
            if "error" in case:
                self.assertRaisesRegex(ValueError, case["error"], emit, self.db, name, payload, **options)
                continue
            emit(self.db, name, payload, **options)
            self.db.commit()
            stored = self.committed("content_type, payload_bytes, digest")[-1]
            self.assertEqual(stored, (content_type, payload, case["digest"]))

    def test_bytes_need_a_content_type_and_payloads_are_limited(self):
        self.assertRaisesRegex(ValueError, "needs a content_type", emit, self.db, "placed", b"a")
        for payload, content_type in (bytes((16 << 20) + 1), "a/b"), ("a" * (16 << 20), None), ("🍵" * (4 << 20), None):
            self.assertRaisesRegex(ValueError, "16 MiB", emit, self.db, "placed", payload, content_type=content_type)

    def test_cursor_keeps_its_results(self):
        cursor = self.db.cursor()
        cursor.execute("SELECT 42")
        self.assert_transactional(cursor, self.db)
        self.assertEqual(cursor.fetchone(), (42,))

    def test_dict_rows(self):
        if DIALECT == "postgres":
            self.db.row_factory = import_module("psycopg.rows").dict_row
        elif DIALECT == "mysql":
            self.db.cursorclass = import_module("pymysql.cursors").DictCursor
        else:
            self.db.row_factory = lambda cursor, row: dict(zip(cursor.description, row))
        self.assert_transactional(self.db)

    def test_sqlalchemy_connection(self):
        with self.engine().connect() as connection:
            self.assert_transactional(connection)

    def test_sqlalchemy_session(self):
        with Session(self.engine()) as session:
            Inbox.open(session, table="session_inbox")
            self.assert_transactional(session)

    @unittest.skipUnless(DIALECT == "postgres", "uses asyncpg")
    def test_sync_functions_work_through_run_sync(self):
        async def main():
            engine = create_async_engine(**engine_arguments("asyncpg"))
            async with engine.execution_options(isolation_level="AUTOCOMMIT").connect() as connection:
                self.assert_refused(TypeError, connection)
                await connection.run_sync(lambda source: self.assert_refused(RuntimeError, source))
            async with AsyncSession(engine) as session:
                self.assert_refused(TypeError, session)
                await session.run_sync(self.assert_transactional)
            await engine.dispose()

        asyncio.run(main())

    def test_pools_and_autocommit_are_refused(self):
        engine = self.engine(isolation_level="AUTOCOMMIT")
        for source in engine, engine.pool, None:
            self.assert_refused(TypeError, source)
        with engine.begin() as connection:
            self.assert_refused(RuntimeError, connection)
        self.assert_refused(RuntimeError, self.admin)

    def test_explicit_transaction_in_autocommit_mode(self):
        run(self.admin, "BEGIN")
        self.assertEqual(UUID(emit(self.admin, "placed")).version, 7)
        run(self.admin, "ROLLBACK")
        self.assert_refused(RuntimeError, self.admin)

    @unittest.skipUnless(DIALECT == "postgres", "threads can share a psycopg connection")
    def test_rollback_just_before_the_write(self):
        class RolledBack(self.db.cursor_factory):
            def execute(cursor, statement, *values):
                if statement.startswith(("INSERT", "DELETE")):
                    cursor.connection.rollback()
                return super().execute(statement, *values)

        emit(self.db, "due", id="a", not_before=datetime.now(timezone.utc) + timedelta(days=1))
        self.db.commit()
        for autocommit in True, False:
            shared = self.connect(autocommit=autocommit, cursor_factory=RolledBack)
            for call, *arguments in (emit, "placed"), (cancel, "a"), (self.inbox.claim, "billing", MESSAGE):
                run(shared, "BEGIN")
                self.assertRaisesRegex(RuntimeError, "not in a transaction", call, shared, *arguments)
                shared.commit()
        self.assertEqual(self.committed(), [("a",)])
        self.assertEqual(run(self.admin, "SELECT * FROM inbox"), [])

    @unittest.skipUnless(DIALECT == "postgres", "uses psycopg")
    def test_pipeline_mode_is_refused_before_the_write(self):
        with self.admin.pipeline():
            run(self.admin, "SET application_name = 'pipeline'")
            self.assertRaises(RuntimeError, emit, self.admin, "placed")
        self.assertEqual(self.committed(), [])

    @unittest.skipUnless(DIALECT == "postgres", "uses asyncpg")
    def test_driver_that_missed_a_rollback_is_refused(self):
        async def main():
            engine = create_async_engine(**engine_arguments("asyncpg"))
            async with engine.connect() as connection:
                await connection.exec_driver_sql("ROLLBACK")
                await connection.run_sync(lambda source: self.assert_refused(RuntimeError, source))
            await engine.dispose()

        asyncio.run(main())

    @unittest.skipUnless(DIALECT == "sqlite", "tests SQLite's automatic rollback")
    def test_writes_after_an_automatic_rollback_are_refused(self):
        connections = [self.connect(autocommit=True)]
        if sys.version_info >= (3, 12):
            self.db.autocommit = False
            connections.append(self.db)
        for connection in connections:
            if not connection.in_transaction:
                run(connection, "BEGIN")
            with self.assertRaises(connection.IntegrityError):
                run(connection, "INSERT OR ROLLBACK INTO inbox (message_key) VALUES (NULL)")
            self.assert_refused(RuntimeError, connection)

    def test_tenant_is_read_from_the_headers_of_other_writers(self):
        for headers, tenant in ('{ "a": 1, "toa-tenant": "acme" }', "acme"), ("{}", None), ("null", None):
            with self.subTest(headers):
                event_id = str(uuid4())
                values = f"'{event_id}', 'placed', 'null', '{headers}'"
                run(self.db, f"INSERT INTO outbox (event_id, name, payload, headers) VALUES ({values})")

                emit(self.db, "placed", id=event_id, tenant=tenant)
                self.assertRaises(IdTaken, emit, self.db, "placed", id=event_id, tenant="globex")

    @unittest.skipIf(DIALECT == "sqlite", "SQLite has no connection encoding")
    def test_text_is_unchanged_in_any_connection_encoding(self):
        encodings = [{"client_encoding": "LATIN1"}]
        if DIALECT == "mysql":
            modes = "STRICT_ALL_TABLES", "ANSI_QUOTES"
            encodings = [{"charset": charset, "sql_mode": mode} for charset in ("utf8mb3", "latin1") for mode in modes]
        text, similar = "Привет🙂é", "Привет🙃é"
        event = {"name": text, "payload": text, "key": text, "headers": {text: text}, "tenant": text, "id": text}
        content = text, text, f'{{"{text}":"{text}","toa-tenant":"{text}"}}', f'"{text}"'
        digest = hashlib.sha256("\n".join(content).encode()).hexdigest()
        for options in encodings:
            with self.subTest(**options), closing(connect(**options)) as db:
                for table in "outbox", "inbox":
                    run(self.admin, f"DELETE FROM {table}")
                for _ in range(2):
                    emit(db, **event, integrity=True)
                for field in "name", "payload", "key", "tenant":
                    self.assertRaises(IdTaken, emit, db, **{**event, field: similar})
                emit(db, "due", id=similar, not_before=datetime.now(timezone.utc) + timedelta(days=1))
                self.assertIs(cancel(db, similar), Cancellation.CANCELLED)
                claims = [self.inbox.claim(db, "c", {"row": row, "label": "l"}) for row in (text, similar, text)]
                self.assertEqual(claims, [True, True, False])
                db.commit()
                columns = "name, msg_key, concat(headers), concat(payload), digest, event_id"
                self.assertEqual(self.committed(columns), [(*content, digest, text)])
                keys = run(self.admin, "SELECT message_key FROM inbox ORDER BY 1")
                self.assertEqual(keys, [(f"c//l/{text}",), (f"c//l/{similar}",)])

    def test_duplicate_committed_after_the_first_read(self):
        run(self.db, "SELECT * FROM outbox")
        for connection in self.connect(), self.db:
            emit(connection, "placed", id="a")
            connection.commit()
        self.assertEqual(self.committed(), [("a",)])

    def test_invalid_input_leaves_the_transaction_usable(self):
        emit(self.db, "placed", nested(31 if self.is_mariadb else 100), id="a")
        unstorable = ["a\0", "\ud800"]
        invalid = {
            "name": ["", "a b", "a/b", "a" * 129, None, *unstorable],
            "payload": [
                [float("nan")],
                float("inf"),
                nested(101),
                {1: 1, "1": 1},
                {1.5: 1},
                {"\0": 1},
                {1},
                b"",
                *unstorable,
            ],
            "key": ["", "é" * 128, 1.5, True, *unstorable],
            "id": ["", "é" * 128, 1, *unstorable],
            "headers": [[], {"a": "\0"}],
            "not_before": [1, datetime(2030, 1, 1)],
            "table": ["", "Outbox", "a.b.c", "outbox\n", "a;b", "a" * 41, None],
        }
        for field, values in invalid.items():
            for value in values:
                with self.subTest(field=field, value=value):
                    self.assertRaises(ValueError, emit, self.db, **{"name": "placed", field: value})
        self.assertRaises(MissingId, self.inbox.claim, self.db, "billing", {})
        for consumer in "a/b", "é" * 384, *unstorable:
            self.assertRaises(ValueError, self.inbox.claim, self.db, consumer, MESSAGE)
        self.assertRaises(ValueError, self.inbox.prune, self.db, keep_days=0)
        self.db.commit()
        self.assertEqual(self.committed(), [("a",)])

    def test_qualified_table(self):
        if DIALECT == "sqlite":
            self.assertRaises(ValueError, emit, self.db, "placed", table="main.outbox")
            return
        schema = "public" if DIALECT == "postgres" else URL.rpartition("/")[2]
        self.assertTrue(Inbox.open(self.db, table=f"{schema}.order").claim(self.db, "billing", MESSAGE))
        emit(self.db, "placed", id="a", table=f"{schema}.outbox")
        self.db.commit()
        self.assertEqual(self.committed(), [("a",)])

    @unittest.skipUnless(DIALECT == "postgres", "tenants are schemas only there")
    def test_schema_may_be_named_like_a_tenant(self):
        run(self.admin, 'CREATE SCHEMA "42-tenant"')
        self.addCleanup(run, self.admin, 'DROP SCHEMA "42-tenant" CASCADE')
        run(self.admin, 'CREATE TABLE "42-tenant".outbox (LIKE outbox INCLUDING ALL)')

        emit(self.db, "placed", id="a", table="42-tenant.outbox")
        self.db.commit()
        self.assertEqual(run(self.admin, 'SELECT event_id FROM "42-tenant".outbox'), [("a",)])

    def test_trace_context_is_added_to_headers(self):
        with trace.use_span(trace.NonRecordingSpan(trace.SpanContext(1, 2, True))):
            emit(self.db, "placed", headers={"tenant": "t1"})
        self.db.commit()
        [(headers,)] = self.committed("headers::text" if DIALECT == "postgres" else "headers")
        self.assertEqual(json.loads(headers), {"traceparent": f"00-{1:032}-{2:016}-00", "tenant": "t1"})

    def test_cancel_deletes_only_events_that_are_not_due(self):
        emit(self.db, "due", id="soon", not_before=datetime.now(timezone.utc) + timedelta(seconds=80))
        emit(self.db, "due", id="past", not_before=datetime.fromisoformat("1970-01-01T01:00:01.001999+01:00"))
        emit(self.db, "due", id="plain")
        self.assertIs(cancel(self.db, "plain"), Cancellation.MAY_BE_DELIVERED)  # sorts just before "soon"
        self.assertIs(cancel(self.db, "soon"), Cancellation.CANCELLED)
        for event_id in "soon", "past", "plain", "unknown":
            self.assertIs(cancel(self.db, event_id), Cancellation.MAY_BE_DELIVERED)
        self.db.commit()
        self.assertEqual(self.committed("event_id, not_before"), [("past", 1001), ("plain", None)])

    def test_emit_sees_a_cancellation_after_its_snapshot(self):
        other, later = self.connect(), datetime.now(timezone.utc) + timedelta(hours=1)
        emit(other, "due", id="r", not_before=later)
        other.commit()
        run(self.db, "SELECT id FROM outbox")
        cancel(other, "r")
        other.commit()
        emit(self.db, "due", id="r", not_before=later)
        self.db.commit()
        self.assertEqual(self.committed("event_id, name"), [("r", "due")])

    def assert_inserts_proceed_after(self, call):
        other = self.connect()
        run(other, "SET innodb_lock_wait_timeout = 1")
        emit(other, "placed", key="k", id="x")
        other.commit()
        call()
        emit(other, "placed", key="k", id="a")
        other.commit()
        self.assertEqual(self.committed("event_id, seq"), [("x", 1), ("a", 2)])

    @unittest.skipUnless(DIALECT == "mysql", "tests InnoDB's gap locks")
    def test_repeated_id_does_not_block_other_inserts(self):
        self.assert_inserts_proceed_after(lambda: emit(self.db, "placed", key="k", id="x"))

    @unittest.skipUnless(DIALECT == "mysql", "tests InnoDB's gap locks")
    def test_cancelling_an_unknown_id_does_not_block_other_inserts(self):
        self.assert_inserts_proceed_after(lambda: cancel(self.db, "unknown"))

    def assert_both_commit(self, *steps, levels=LEVELS):
        """Alternates two transactions through `steps`. Neither may wait or abort."""
        for level in levels:
            with self.subTest(level=level), closing(connect()) as a, closing(connect()) as b:
                # Each round has its own ids: InnoDB locks gaps when an insert reuses a deleted one.
                self.prefix = uuid4().hex
                sides = (a, f"{self.prefix}-a"), (b, f"{self.prefix}-b")
                for db, side in sides:
                    emit(db, "placed", key=side, id=f"{side}-old")
                    emit(db, "due", id=f"{side}-later", not_before=TOMORROW)
                    self.inbox.claim(db, f"{side}-old", MESSAGE)
                    db.commit()
                for db in a, b:
                    begin(db, level)
                    timeout = "innodb_lock_wait_timeout = 1" if DIALECT == "mysql" else "LOCAL lock_timeout = '1s'"
                    run(db, f"SET {timeout}")
                for step in steps:
                    for db, side in sides:
                        step(db, side)
                a.commit()
                b.commit()

    def emit_new(self, db, side):
        emit(db, "placed", key=side, id=f"{self.prefix}-new-{uuid4()}")

    @unittest.skipIf(DIALECT == "sqlite", "SQLite has one writer")
    def test_new_ids_do_not_conflict(self):
        self.assert_both_commit(self.emit_new, self.emit_new)

    @unittest.skipIf(DIALECT == "sqlite", "SQLite has one writer")
    def test_claims_of_different_messages_do_not_conflict(self):
        def claim(consumer, is_new):
            return lambda db, side: self.assertIs(self.inbox.claim(db, f"{side}-{consumer}", MESSAGE), is_new)

        self.assert_both_commit(claim("old", False), claim("new", True), claim("other", True))

    @unittest.skipIf(DIALECT == "sqlite", "SQLite has one writer")
    def test_repeats_and_cancellations_do_not_conflict_with_new_ids(self):
        def repeat(db, side):
            emit(db, "placed", key=side, id=f"{side}-old")
            self.assertRaises(IdTaken, emit, db, "paid", key=side, id=f"{side}-old")
            emit(db, "due", id=f"{side}-later", not_before=TOMORROW)
            for event_id in f"{side}-a", f"{side}-old":
                self.assertIs(cancel(db, event_id), Cancellation.MAY_BE_DELIVERED)
            self.assertIs(cancel(db, f"{side}-later"), Cancellation.CANCELLED)

        def insert_nearby(db, side):
            for event_id in "a-b", "a-m", "b-b", "b-m":
                emit(db, "placed", id=f"{self.prefix}-{event_id}-{side}")

        # PostgreSQL tracks reads by index page, so there only one side may read what the other writes.
        self.assert_both_commit(lambda db, side: (repeat if side.endswith("a") else insert_nearby)(db, side))
        self.assert_both_commit(repeat, insert_nearby, levels=LEVELS if DIALECT == "mysql" else LEVELS[:2])

    @unittest.skipUnless(DIALECT == "postgres", "tests PostgreSQL's snapshots")
    def test_repeatable_read_with_rows_changed_after_the_snapshot(self):
        emit(self.db, "placed", id="sent")
        emit(self.db, "due", id="cancelled", not_before=TOMORROW)
        self.db.commit()
        begin(self.db, "REPEATABLE READ")
        run(self.db, "SELECT 1")
        run(self.admin, "UPDATE outbox SET state = 3, delivery = '{}' WHERE event_id = 'sent'")
        run(self.admin, "DELETE FROM outbox WHERE event_id = 'cancelled'")
        emit(self.db, "placed", id="sent")
        emit(self.db, "due", id="cancelled", not_before=TOMORROW)
        self.db.commit()
        self.assertEqual(self.committed(), [("sent",), ("cancelled",)])

    @unittest.skipUnless(DIALECT == "mysql", "only MySQL's lookup names the index")
    def test_index_with_another_name(self):
        run(self.admin, "ALTER TABLE outbox RENAME INDEX outbox_by_event TO renamed")
        try:
            self.assert_transactional(self.db)
            self.assert_both_commit(
                lambda db, side: emit(db, "placed", key=side, id=f"{side}-old"), self.emit_new, levels=LEVELS[:2]
            )
        finally:
            self.db.rollback()
            run(self.admin, "ALTER TABLE outbox RENAME INDEX renamed TO outbox_by_event")

    @unittest.skipUnless(DIALECT == "sqlite", "only SQLite has a size limit")
    def test_full_outbox_accepts_a_repeated_id(self):
        emit(self.db, "placed", key="k", id="a")
        run(self.db, "UPDATE outbox_usage SET max_bytes = bytes")
        emit(self.db, "placed", key="k", id="a")
        self.assertRaises(IdTaken, emit, self.db, "paid", key="k", id="a")
        self.assertRaisesRegex(self.db.IntegrityError, "full", emit, self.db, "placed", key="k", id="b")
        run(self.db, "UPDATE outbox_usage SET max_bytes = NULL")
        emit(self.db, "placed", key="k", id="c")
        self.db.commit()
        self.assertEqual(self.committed("event_id, seq"), [("a", 1), ("c", 2)])

    @unittest.skipUnless(DIALECT == "postgres", "psycopg prepares a statement that it runs often")
    def test_session_is_unchanged(self):
        db = self.connect(prepare_threshold=1)
        state = """SELECT name, setting FROM pg_settings WHERE source = 'session' AND setting <> reset_val
            UNION ALL SELECT name, statement FROM pg_prepared_statements
            UNION ALL SELECT locktype, mode FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()"""
        self.assert_transactional(db)
        # A pooler hands out the server connection that was released last.
        self.assertEqual(db.execute(state, prepare=False).fetchall(), [])

    def test_one_of_several_starting_consumers_claims_a_message(self):
        def consume(connection):
            inbox = Inbox.open(connection, table="raced")
            is_new = inbox.claim(connection, "billing", MESSAGE)
            connection.commit()
            return is_new

        with ThreadPoolExecutor(4) as pool:
            self.assertEqual(sum(pool.map(consume, [self.connect() for _ in range(4)])), 1)

    @unittest.skipUnless(DIALECT == "postgres", "uses psycopg")
    def test_consumer_of_the_guide_commits_before_it_acknowledges(self):
        page = (Path(__file__).parents[4] / "docs/guides/consuming.md").read_text("utf-8")
        snippet = re.search(r"With psycopg:\s+```python\n(.*?)```", page, re.DOTALL)[1]
        committed = []
        channel = mock.Mock(basic_ack=lambda _: committed.append(len(run(self.admin, "SELECT * FROM inbox"))))
        names = {"connection": self.db, "inbox": Inbox.open(self.db), "channel": channel}
        names.update(method=mock.Mock(), bill=mock.Mock(), order={})
        for row in "aab":
            exec(snippet, {**names, "properties": {**MESSAGE, "row": row}})
        self.assertEqual(committed, [1, 1, 2])

    def test_prune_deletes_only_old_records(self):
        self.inbox.claim(self.db, "billing", MESSAGE)
        run(self.db, "UPDATE inbox SET handled_at = handled_at - 2 * 86400000")
        self.inbox.claim(self.db, "mail", MESSAGE)
        self.assertEqual([self.inbox.prune(self.db, keep_days=days) for days in (3, 1)], [0, 1])
        self.assertEqual(run(self.db, "SELECT message_key FROM inbox"), [("mail/shop.orders/placed/r/1",)])

    def test_inbox_refuses_a_foreign_table(self):
        self.assertRaisesRegex(ValueError, "cannot be the inbox", Inbox.open, self.db, table="outbox")

    def test_inbox_accepts_the_table_of_the_rust_client(self):
        schema = (Path(__file__).parents[4] / f"crates/sql/src/schema/migrations/001/{DIALECT}.sql").read_text()
        create = re.search(r"section: inbox([^;]+)", schema)[1]
        run(self.admin, create.format(schema="", table="rust_inbox", now=0))
        self.assertTrue(Inbox.open(self.db, table="rust_inbox").claim(self.db, "billing", MESSAGE))

    @unittest.skipUnless(DIALECT == "postgres", "only PostgreSQL has default privileges")
    def test_new_inbox_keeps_the_default_privileges_of_all_but_public_roles(self):
        run(self.db, "ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO PUBLIC, pg_monitor")
        Inbox.open(self.db, table="private_inbox")
        roles = "SELECT name FROM unnest(ARRAY['public', 'pg_monitor']) name"
        writers = run(self.db, f"{roles} WHERE has_table_privilege(name, 'private_inbox', 'INSERT')")
        self.db.rollback()
        self.assertEqual(writers, [("pg_monitor",)])

    def test_creating_the_inbox_does_not_commit(self):
        emit(self.db, "placed")
        if DIALECT == "mysql":
            self.assertRaisesRegex(RuntimeError, "would commit", Inbox.open, self.db, table="late")
        else:
            Inbox.open(self.db, table="late")
        self.assertEqual(self.committed(), [])
