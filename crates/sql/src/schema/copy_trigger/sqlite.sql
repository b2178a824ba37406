-- section: install
-- Copies the inserts into {source_name} to the outbox. A savepoint is atomic both within a
-- transaction and outside of one.
SAVEPOINT toa_outbox;

DELETE FROM {meta} WHERE {is_copy_record} AND NOT {is_working};

-- This also fails if a column is missing, which creating the trigger would not.
INSERT INTO {outbox} ({columns}) SELECT
    {row_values}
FROM {source} WHERE {needs_copy} AND ({unsent}) {order_by};

DROP TRIGGER IF EXISTS "{trigger}";

CREATE TRIGGER "{trigger}" AFTER INSERT ON {source} BEGIN
INSERT INTO {outbox} ({columns}) VALUES (
    {new_values}
);
END;

REPLACE INTO {meta} (kind, name, body) VALUES {records};

RELEASE toa_outbox;

-- section: remove
DROP TRIGGER IF EXISTS "{trigger}";

DELETE FROM {meta} WHERE {is_record};
