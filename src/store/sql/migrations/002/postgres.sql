-- section: outbox
-- Nothing here reads or rewrites rows. Inserts queue behind a statement that waits for its lock, so
-- the wait is limited.
DO $do$
BEGIN
    IF current_setting('lock_timeout') = '0' THEN
        SET LOCAL lock_timeout = '1s';
    END IF;
    ALTER TABLE {schema}"{table}"
        ADD COLUMN IF NOT EXISTS content_type text,
        ADD COLUMN IF NOT EXISTS payload_bytes bytea;
END $do$;
-- The payload of a binary row is JSON that relays of version 1 cannot parse, so they leave the row
-- for a newer one.
CREATE OR REPLACE FUNCTION {schema}toa_outbox_binary_{table}() RETURNS trigger
LANGUAGE plpgsql AS $$
BEGIN
    IF NEW.content_type IS NULL OR NEW.payload::text NOT IN ('null', '{marker}') THEN
        RAISE check_violation USING MESSAGE = 'payload_bytes needs a content_type, and no payload';
    END IF;
    NEW.payload := '{marker}';
    RETURN NEW;
END $$;
CREATE OR REPLACE TRIGGER toa_outbox_binary BEFORE INSERT ON {schema}"{table}" FOR EACH ROW
    WHEN (NEW.payload_bytes IS NOT NULL)
    EXECUTE FUNCTION {schema}toa_outbox_binary_{table}();

-- section: manifest
INSERT INTO {schema}outbox_meta AS stored (kind, name, body)
VALUES ('registry', '{record}', ('{defaults}'::jsonb || '{overrides}')::text)
ON CONFLICT (kind, name) DO UPDATE
SET body = (excluded.body::jsonb || stored.body::jsonb || '{overrides}')::text;
UPDATE {schema}outbox_meta SET body = jsonb_set(body::jsonb, '{version}', '2')::text
WHERE kind = 'registry' AND name = '{record}'
    AND body::jsonb -> 'version' IN ('1', '{"$numberInt":"1"}', '{"$numberLong":"1"}');
