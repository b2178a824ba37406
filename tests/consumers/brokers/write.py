"""Writes the Python half of the events of tests/integration/clients/brokers.rs."""

import os
from uuid import uuid4

from bson import ObjectId
from pymongo import MongoClient
from toa_outbox import Outbox

# As if the event carried the headers of the message that caused it.
HEADERS = {"toa-row": "forged", "Toa-Label": "forged", "ce-toarow": "forged", "row": "forged", "message_id": "forged"}

client = MongoClient(os.environ["MONGODB"])
for name, ordered in (("orders", False), ("parcels", True)):
    outbox = Outbox.open(client[os.environ["DATABASE"]], name, ordered=ordered)
    for id in (" python %20+/ü🍵 ", uuid4(), ObjectId()):
        with client.start_session() as session, session.start_transaction():
            outbox.emit(session, "placé", {}, key="clé 7", headers=HEADERS, id=id)
