-- section: outbox
-- Only a compressed table is rewritten. Inserts queue behind a statement that waits for its lock, so
-- the wait is limited.
SET @toa_outbox_timeout = @@lock_wait_timeout, SESSION lock_wait_timeout = 1;
-- The payload of a binary row is JSON that relays of version 1 cannot parse, so they leave the row
-- for a newer one. The default cannot depend on other columns, which are unset if there is a
-- trigger. 5c is a backslash in every SQL mode.
ALTER TABLE {schema}`{table}` ALGORITHM = INSTANT, ALTER COLUMN payload
    SET DEFAULT (concat('{"', CONVERT(unhex('5c') USING utf8mb4), 'u0000":"payload_bytes"}'));
-- Only an online rebuild can add a column to a compressed table.
SET @toa_outbox_method = (
    SELECT IF(row_format = 'Compressed', 'LOCK = NONE', 'ALGORITHM = INSTANT')
    FROM information_schema.tables WHERE table_schema = {database} AND table_name = '{table}'
);
-- MySQL has no ADD COLUMN IF NOT EXISTS.
SET @toa_outbox_ddl = (
    SELECT concat('ALTER TABLE {schema}`{table}` ', @toa_outbox_method,
        IF(sum(column_name = 'content_type'), '', ', ADD COLUMN content_type text'),
        IF(sum(column_name = 'payload_bytes'), '', ', ADD COLUMN payload_bytes longblob'))
    FROM information_schema.columns WHERE table_schema = {database} AND table_name = '{table}'
);
PREPARE toa_outbox_ddl FROM @toa_outbox_ddl;
EXECUTE toa_outbox_ddl;
DEALLOCATE PREPARE toa_outbox_ddl;
SET SESSION lock_wait_timeout = @toa_outbox_timeout;

-- section: manifest
INSERT INTO {schema}outbox_meta (kind, name, body)
VALUES ('registry', '{record}', json_merge_patch('{defaults}', '{overrides}'))
ON DUPLICATE KEY UPDATE
body = json_merge_patch('{defaults}', body, '{overrides}');
UPDATE {schema}outbox_meta SET body = json_set(body, '$.version', 2)
WHERE kind = 'registry' AND name = '{record}'
    AND json_extract(body, '$.version') REGEXP '^[^0-9]*1[^0-9]*$';
