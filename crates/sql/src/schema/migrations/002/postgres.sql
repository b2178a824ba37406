-- section: outbox
-- ADD COLUMN IF NOT EXISTS would lock the table, and need its owner, even with nothing to add.
DO $do$
DECLARE
    timeout text := current_setting('lock_timeout');
BEGIN
    IF NOT EXISTS (
        SELECT FROM pg_attribute
        WHERE attrelid = '{schema}{table}_deliveries'::regclass AND attname = 'fault')
    THEN
        -- Relays queue behind a statement that waits for its lock, so the wait is limited.
        PERFORM set_config('lock_timeout', coalesce(nullif(timeout, '0'), '1s'), true);
        ALTER TABLE {schema}{table}_deliveries ADD COLUMN fault text;
        PERFORM set_config('lock_timeout', timeout, true);
    END IF;
END $do$;

-- section: manifest
UPDATE {schema}outbox_meta SET body = jsonb_set(body::jsonb, '{version}', '2')::text
WHERE kind = 'registry' AND name = '{record}'
    AND body::jsonb -> 'version' IN ('1', '{"$numberInt":"1"}', '{"$numberLong":"1"}');
