"""The Python writer. See writers.rs for the protocol."""

import os
import sys
import threading
import time

from pymongo import MongoClient
from pymongo.errors import PyMongoError
from toa_outbox import Outbox


class Rollback(Exception):
    pass


def reply(text):
    # A single write, so that concurrent replies do not mix.
    os.write(1, f"reply {text}\n".encode())


def run_job(job, key, events, pause, hold, end):
    def body(session):
        for name in events.split(","):
            outbox.emit(session, name, {"job": job}, key=key)
        time.sleep(int(hold) / 1000)
        if end == "rollback":
            raise Rollback

    time.sleep(int(pause) / 1000)
    outcome = "unknown"
    try:
        with client.start_session() as session:
            session.with_transaction(body)
        outcome = "committed"
    except Rollback:
        outcome = "rolled-back"
    except PyMongoError as error:
        print(f"job {job} failed: {error}", file=sys.stderr)
    finally:
        reply(f"{job} {outcome}")


client = MongoClient(os.environ["MONGODB"])
outbox = Outbox.open(client.get_default_database(), f"{os.environ['NAMESPACE']}_pots", ordered=True)
reply("ready")
for line in sys.stdin:
    threading.Thread(target=run_job, args=line.split()).start()
