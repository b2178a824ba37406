-- section: outbox
-- SQLite has no ADD COLUMN IF NOT EXISTS. Leave this statement out if the column exists.
ALTER TABLE {table}_deliveries ADD COLUMN fault text;

-- section: manifest
UPDATE outbox_meta SET body = json_set(body, '$.version', 2)
WHERE kind = 'registry' AND name = '{record}'
    AND json_extract(body, '$.version') IN (1, '{"$numberInt":"1"}', '{"$numberLong":"1"}');
