#!/usr/bin/env python3
"""Example service that writes entity changes. Usage: writer.py URI COUNT

Creates COUNT teapots, then boils the first. Each change commits together with its event. The URI
must include the database, as in mongodb://localhost/tea?replicaSet=rs0.

Setup: pip install './packages/python[mongodb]'
"""

import sys

from pymongo import MongoClient
from toa_outbox import Outbox


class Orders:
    def __init__(self, uri):
        self.client = MongoClient(uri)
        self.pots = self.client.get_default_database().tea_pots
        self.outbox = Outbox.open(self.pots.database, self.pots.name)

    def place(self, table):
        pot = {"table": table, "tea": "Assam", "temperature": 20, "_version": 1}

        def save(session):
            self.pots.insert_one(pot, session=session)
            self.outbox.emit(session, before=None, after=pot)

        self.commit(save)
        return pot["_id"]

    def boil(self, pot):
        def save(session):
            change = {"$set": {"temperature": 100}, "$inc": {"_version": 1}}
            before = self.pots.find_one_and_update({"_id": pot}, change, session=session)
            after = self.pots.find_one({"_id": pot}, session=session)
            self.outbox.emit(session, before=before, after=after)

        self.commit(save)

    def commit(self, save):
        with self.client.start_session() as session:
            session.with_transaction(save)


def main(uri, count):
    orders = Orders(uri)
    pots = [orders.place(table) for table in range(int(count))]
    if pots:
        orders.boil(pots[0])


if __name__ == "__main__":
    main(*sys.argv[1:])
