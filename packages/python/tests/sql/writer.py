"""Writes the events that tests/e2e/clients/sql.rs expects the relay to verify."""

from drivers import connect

from toa_outbox.sql import emit

connection = connect()
options = {"table": "tea_pots_outbox", "integrity": True}
emit(connection, "brewed", id="tampered", **options)
emit(connection, "brewed", id="bare", **options)
emit(connection, "brewed", {"tea": "thé 🍵\n", "cups": 2.5}, key=7, headers={"tenant": "t1"}, id="full", **options)
options.update(key=7, headers={"tenant": "t1"}, content_type="application/x-protobuf")
emit(connection, "brewed", b"\x00\xff\n", id="packed", **options)
connection.commit()
