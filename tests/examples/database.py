"""Scratch databases on the server of TOA_OUTBOX_STORE, whose user must be able to create them."""

import os
import sqlite3
from contextlib import closing, contextmanager
from tempfile import TemporaryDirectory
from urllib.parse import urlsplit
from uuid import uuid4

import psycopg
import pymysql

SERVER = urlsplit(os.environ["TOA_OUTBOX_STORE"])
DIALECT = SERVER.scheme


class Database:
    def __init__(self, url):
        self.url = url
        self.parts = urlsplit(url)

    def query(self, statement):
        """Runs and commits one statement. Returns its rows."""
        with closing(self._connect()) as connection:
            cursor = connection.cursor()
            cursor.execute(statement)
            return list(cursor.fetchall()) if cursor.description else []

    def tables(self):
        catalog = "SELECT table_name FROM information_schema.tables WHERE table_schema = "
        statement = {
            "postgres": catalog + "current_schema()",
            "mysql": catalog + "database()",
            "sqlite": "SELECT name FROM sqlite_master WHERE type = 'table'",
        }
        return {name for (name,) in self.query(statement[DIALECT])}

    def _connect(self):
        url = self.parts
        if DIALECT == "postgres":
            return psycopg.connect(self.url, autocommit=True)
        if DIALECT == "mysql":
            account = {"user": url.username, "password": url.password or ""}
            return pymysql.connect(host=url.hostname, port=url.port, database=url.path[1:], autocommit=True, **account)
        return sqlite3.connect(url.path, isolation_level=None)


@contextmanager
def scratch_database():
    """Creates an empty database, and drops it afterwards."""
    if DIALECT == "sqlite":
        with TemporaryDirectory() as folder:
            yield Database(f"sqlite://{folder}/shop.db")
        return
    server, name = Database(SERVER.geturl()), f"scratch_{uuid4().hex}"
    server.query(f"CREATE DATABASE {name}")
    try:
        yield Database(SERVER._replace(path=f"/{name}").geturl())
    finally:
        server.query(f"DROP DATABASE {name}" + (" WITH (FORCE)" if DIALECT == "postgres" else ""))
