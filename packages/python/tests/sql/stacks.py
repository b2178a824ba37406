"""The libraries that the contract suite runs on, behind one async interface.

`source` is what a user passes to `emit`. Within `transaction` and `savepoint`, it is what they
yield. The coroutines of a sync stack never suspend.
"""

import inspect
import json
from contextlib import asynccontextmanager

import asyncpg
import django
import psycopg
import psycopg2.extras
import psycopg2.pool
import psycopg_pool
from django.conf import settings
from django.db import connections, transaction
from drivers import DIALECT, URL, connect, django_database, engine_arguments, run
from psycopg.rows import scalar_row
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

import toa_outbox.django
from toa_outbox import emitted, reset, reset_async, sql

settings.configure(DATABASES={"default": django_database(), "other": django_database()})
django.setup()


async def resolve(result):
    return await result if inspect.isawaitable(result) else result


@asynccontextmanager
async def enter(manager):
    """Enters a sync or an async context manager."""
    if hasattr(manager, "__aenter__"):
        async with manager as value:
            yield value
    else:
        with manager as value:
            yield value


class Stack:
    is_async = False
    begins_on_demand = False
    """A call after the end of a transaction begins the next one, like any other statement."""
    passes_transaction = False
    """Calls get the library's transaction object, which identifies one transaction or savepoint."""

    def __init__(self, cleanup):
        self.cleanup = cleanup

    def closing(self, resource, method="close"):
        self.cleanup.push_async_callback(lambda: resolve(getattr(resource, method)()))
        return resource

    @asynccontextmanager
    async def block(self, manager):
        async with enter(manager) as handle:
            yield handle if self.passes_transaction else self.source

    def emit(self, *arguments, **options):
        return sql.emit_async(*arguments, **options) if self.is_async else _done(sql.emit(*arguments, **options))

    def cancel(self, *arguments):
        return sql.cancel_async(*arguments) if self.is_async else _done(sql.cancel(*arguments))

    def claim(self, *arguments):
        return resolve((sql.AsyncInbox if self.is_async else sql.Inbox)().claim(*arguments))

    async def prune(self, source):
        inbox = await resolve((sql.AsyncInbox if self.is_async else sql.Inbox).open(source))
        return await resolve(inbox.prune(source))

    def reset(self, source):
        return resolve((reset_async if self.is_async else reset)(source))

    @asynccontextmanager
    async def emitted(self, source):
        if self.is_async:
            async with emitted(source) as events:
                yield events
        else:
            with emitted(source) as events:
                yield events


async def _done(result):
    return result


class DbApi(Stack):
    begins_on_demand = True

    async def open(self):
        self.source = self.closing(connect())

    async def open_autocommit(self):
        return self.closing(connect(autocommit=True))

    async def pools(self):
        return []

    @asynccontextmanager
    async def transaction(self):
        if DIALECT == "sqlite":
            run(self.source, "BEGIN")  # sqlite3 sends none before a SAVEPOINT
        try:
            yield self.source
        except BaseException:
            self.source.rollback()
            raise
        self.source.commit()

    @asynccontextmanager
    async def savepoint(self):
        run(self.source, "SAVEPOINT test")
        try:
            yield self.source
        except BaseException:
            run(self.source, "ROLLBACK TO SAVEPOINT test")
            raise
        run(self.source, "RELEASE SAVEPOINT test")


class Psycopg2(DbApi):
    async def open(self):
        self.source = self.closing(psycopg2.connect(URL, cursor_factory=psycopg2.extras.RealDictCursor))

    async def open_autocommit(self):
        connection = self.closing(psycopg2.connect(URL))
        connection.autocommit = True
        return connection

    async def pools(self):
        return [psycopg2.pool.SimpleConnectionPool(0, 1, URL)]


class PsycopgTransaction(DbApi):
    begins_on_demand = False
    passes_transaction = True

    async def open(self):
        self.source = self.closing(connect(row_factory=scalar_row, cursor_factory=psycopg.RawCursor))

    async def pools(self):
        return [psycopg_pool.ConnectionPool(URL, open=False)]

    def transaction(self):
        return self.block(self.source.transaction())

    savepoint = transaction


class AsyncPsycopg(Stack):
    is_async = True

    async def open(self):
        self.source = await self.connect(row_factory=scalar_row)

    async def connect(self, **options):
        return self.closing(await psycopg.AsyncConnection.connect(URL, prepare_threshold=None, **options))

    async def open_autocommit(self):
        return await self.connect(autocommit=True)

    async def query(self):
        await self.source.execute("SELECT 1")

    async def pools(self):
        return [psycopg_pool.AsyncConnectionPool(URL, open=False)]

    def transaction(self):
        return self.block(self.source.transaction())

    savepoint = transaction


class AsyncPsycopgTransaction(AsyncPsycopg):
    passes_transaction = True


class Asyncpg(AsyncPsycopg):
    async def open(self):
        self.pool = self.closing(await asyncpg.create_pool(URL, min_size=0, statement_cache_size=0))
        self.source = await self.cleanup.enter_async_context(self.pool.acquire())
        for name in "json", "jsonb":
            await self.source.set_type_codec(name, encoder=json.dumps, decoder=json.loads, schema="pg_catalog")

    async def open_autocommit(self):
        return self.closing(await asyncpg.connect(URL, statement_cache_size=0))

    async def pools(self):
        return [self.pool]


class SqlAlchemyConnection(Stack):
    begins_on_demand = True
    driver = {"postgres": "psycopg", "mysql": "pymysql", "sqlite": "pysqlite"}[DIALECT]

    async def open(self):
        create = create_async_engine if self.is_async else create_engine
        self.engine = self.closing(create(**engine_arguments(self.driver)), "dispose")
        self.source = await self.connect(self.engine)

    async def connect(self, engine):
        return self.closing(await resolve(engine.connect()))

    async def open_autocommit(self):
        source = await self.connect(self.engine.execution_options(isolation_level="AUTOCOMMIT"))
        await resolve(source.begin())
        return source

    async def pools(self):
        return [self.engine, self.engine.pool, (async_sessionmaker if self.is_async else sessionmaker)(self.engine)]

    def transaction(self):
        return self.block(self.source.begin())

    def savepoint(self):
        return self.block(self.source.begin_nested())


class SqlAlchemySession(SqlAlchemyConnection):
    async def connect(self, engine):
        return self.closing(scoped_session(sessionmaker(engine)))


class SqlAlchemyTransaction(SqlAlchemyConnection):
    begins_on_demand = False
    passes_transaction = True

    async def connect(self, engine):
        return self.closing(Session(engine))


class AsyncSqlAlchemyConnection(SqlAlchemyConnection):
    is_async = True
    begins_on_demand = False
    driver = {"postgres": "asyncpg", "mysql": "aiomysql", "sqlite": "aiosqlite"}[DIALECT]

    async def query(self):
        await self.source.execute(text("SELECT 1"))


class AsyncSqlAlchemySession(AsyncSqlAlchemyConnection):
    async def connect(self, engine):
        return self.closing(AsyncSession(engine))


class AsyncSqlAlchemyTransaction(AsyncSqlAlchemySession):
    passes_transaction = True


class AsyncSqlAlchemyPsycopg(AsyncSqlAlchemySession):
    driver = "psycopg"


class Django(Stack):
    """Its source is an alias."""

    source = "other"

    async def open(self):
        self.closing(connections, "close_all")

    async def open_autocommit(self):
        self.cleanup.enter_context(transaction.atomic(using="other"))
        return "default"

    async def pools(self):
        return []

    def transaction(self):
        return self.block(transaction.atomic(using="other"))

    savepoint = transaction

    async def emit(self, source, *arguments, **options):
        return toa_outbox.django.emit(*arguments, **options, using=source)

    async def cancel(self, source, event_id):
        return toa_outbox.django.cancel(event_id, using=source)

    async def claim(self, source, *arguments):
        return toa_outbox.django.claim(*arguments, using=source)

    async def prune(self, source):
        return toa_outbox.django.prune(using=source)

    async def reset(self, source):
        toa_outbox.django.reset(using=source)

    @asynccontextmanager
    async def emitted(self, source):
        with toa_outbox.django.emitted(using=source) as events:
            yield events


STACKS = [
    DbApi,
    Django,
    SqlAlchemyConnection,
    SqlAlchemySession,
    SqlAlchemyTransaction,
    AsyncSqlAlchemyConnection,
    AsyncSqlAlchemySession,
    AsyncSqlAlchemyTransaction,
]
if DIALECT == "postgres":
    STACKS += [Psycopg2, PsycopgTransaction, AsyncPsycopg, AsyncPsycopgTransaction, Asyncpg, AsyncSqlAlchemyPsycopg]
