"""Connects to TOA_OUTBOX_STORE, after `toa-outbox init --ordered outbox tea_pots_outbox`."""

import os
import sys
from urllib.parse import urlsplit
from uuid import uuid4

# Importing these now fails, as if they were not installed.
sys.modules.update(pymongo=None, bson=None)

URL = os.environ["TOA_OUTBOX_STORE"]
DIALECT = urlsplit(URL).scheme
# PyMySQL spends 40 ms per connection on loading certificates.
_PYMYSQL = {"ssl_disabled": True}


def connect(autocommit=False, **options):
    url = urlsplit(URL)
    if DIALECT == "postgres":
        import psycopg

        # The URL may be that of a transaction pooler, which rules out prepared statements.
        return psycopg.connect(URL, autocommit=autocommit, **{"prepare_threshold": None, **options})
    if DIALECT == "mysql":
        import pymysql

        address = {"host": url.hostname, "port": url.port, "user": url.username, "database": url.path[1:]}
        return pymysql.connect(**address, **_PYMYSQL, autocommit=autocommit, **options)
    import sqlite3

    return sqlite3.connect(url.path, isolation_level=None if autocommit else "", check_same_thread=False)


def run(connection, statement):
    cursor = connection.cursor()
    cursor.execute(statement)
    return list(cursor.fetchall()) if cursor.description else None


def engine_arguments(driver):
    """Returns the arguments for a SQLAlchemy engine that works through a transaction pooler."""
    url = urlsplit(URL)
    options = {
        "psycopg": {"prepare_threshold": None},
        "pymysql": _PYMYSQL,
        "asyncpg": {
            "statement_cache_size": 0,
            "prepared_statement_cache_size": 0,
            "prepared_statement_name_func": lambda: str(uuid4()),
        },
    }
    scheme = f"{DIALECT.replace('postgres', 'postgresql')}+{driver}"
    address = f"/{url.path}" if DIALECT == "sqlite" else url.netloc + url.path
    return {"url": f"{scheme}://{address}", "connect_args": options.get(driver, {})}


def django_database():
    """Returns an entry for Django's DATABASES."""
    url = urlsplit(URL)
    if DIALECT == "sqlite":
        return {"ENGINE": "django.db.backends.sqlite3", "NAME": url.path}
    if DIALECT == "mysql":
        import pymysql

        pymysql.install_as_MySQLdb()  # mysqlclient would need a compiler
    engine = f"django.db.backends.{DIALECT.replace('postgres', 'postgresql')}"
    return {"ENGINE": engine, "HOST": url.hostname, "PORT": url.port, "USER": url.username, "NAME": url.path[1:]}
