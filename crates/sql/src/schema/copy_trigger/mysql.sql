-- section: install
-- Copies the inserts into {source_name} to the outbox. The trigger runs as the account that creates
-- it. Keep that account: without it, every insert fails. The first statement only fails early if a
-- column or a privilege is missing.
INSERT INTO {outbox} ({columns}) SELECT
    {row_values}
FROM {source} WHERE ({unsent}) {order_by} LIMIT 0;

-- Inserts queue behind a statement that waits for its lock, so the wait is limited.
SET @toa_outbox_timeout = @@lock_wait_timeout, SESSION lock_wait_timeout = 1;

DELETE FROM {meta} WHERE {is_copy_record} AND NOT {is_working};

SET @toa_outbox_copy = {needs_copy};

LOCK TABLES {source} WRITE, {outbox} WRITE, {meta} WRITE;

-- DDL is not transactional. In this order, an interruption can repeat events but not lose any.
INSERT INTO {outbox} ({columns}) SELECT
    {row_values}
FROM {source} WHERE @toa_outbox_copy AND ({unsent}) {order_by};

-- Stands in while the trigger is replaced. Each is one statement, so that no client needs DELIMITER.
CREATE TRIGGER IF NOT EXISTS {source_schema}`{trigger}-new` AFTER INSERT ON {source} FOR EACH ROW
INSERT INTO {trigger_outbox} ({columns}) VALUES (
    {new_values}
);

DROP TRIGGER IF EXISTS {source_schema}`{trigger}`;

CREATE TRIGGER {source_schema}`{trigger}` AFTER INSERT ON {source} FOR EACH ROW
INSERT INTO {trigger_outbox} ({columns}) VALUES (
    {new_values}
);

DROP TRIGGER {source_schema}`{trigger}-new`;

REPLACE INTO {meta} (kind, name, body) VALUES {records};

UNLOCK TABLES;

SET SESSION lock_wait_timeout = @toa_outbox_timeout;

-- section: remove
SET @toa_outbox_timeout = @@lock_wait_timeout, SESSION lock_wait_timeout = 1;

DROP TRIGGER IF EXISTS {source_schema}`{trigger}-new`;

DROP TRIGGER IF EXISTS {source_schema}`{trigger}`;

DELETE FROM {meta} WHERE {is_record};

SET SESSION lock_wait_timeout = @toa_outbox_timeout;
