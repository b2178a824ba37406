"""Connects to TOA_OUTBOX_STORE, after `toa-outbox init --ordered outbox tea_pots_outbox`."""

import os
import sys
from urllib.parse import urlsplit

# Importing these now fails, as if they were not installed.
sys.modules.update(pymongo=None, bson=None)

URL = os.environ["TOA_OUTBOX_STORE"]
DIALECT = urlsplit(URL).scheme


def connect(autocommit=False, **options):
    url = urlsplit(URL)
    if DIALECT == "postgres":
        import psycopg

        # The URL may be that of a transaction pooler, which rules out prepared statements.
        return psycopg.connect(URL, autocommit=autocommit, **{"prepare_threshold": None, **options})
    if DIALECT == "mysql":
        import pymysql

        address = {"host": url.hostname, "port": url.port, "user": url.username, "database": url.path[1:]}
        return pymysql.connect(**address, autocommit=autocommit, **options)
    import sqlite3

    return sqlite3.connect(url.path, isolation_level=None if autocommit else "", check_same_thread=False)
