-- section: outbox
-- MySQL has no ADD COLUMN IF NOT EXISTS.
SET @toa_outbox_ddl = (
    SELECT IF(count(*), 'DO 0', 'ALTER TABLE {schema}{table}_deliveries ADD COLUMN fault varchar(32)')
    FROM information_schema.columns
    WHERE table_schema = {database} AND table_name = '{table}_deliveries' AND column_name = 'fault'
);
PREPARE toa_outbox_ddl FROM @toa_outbox_ddl;
-- Inserts can queue behind a statement that waits for its lock, so the wait is limited.
SET @toa_outbox_timeout = @@lock_wait_timeout, SESSION lock_wait_timeout = 1;
EXECUTE toa_outbox_ddl;
SET SESSION lock_wait_timeout = @toa_outbox_timeout;
DEALLOCATE PREPARE toa_outbox_ddl;

-- section: manifest
UPDATE {schema}outbox_meta SET body = json_set(body, '$.version', 2)
WHERE kind = 'registry' AND name = '{record}'
    AND json_extract(body, '$.version') REGEXP '^[^0-9]*1[^0-9]*$';
