-- section: outbox
-- Nothing here reads or rewrites rows. Inserts queue behind a statement that waits for its lock, so
-- the wait is limited.
DO $do$
DECLARE
    outbox_id regclass := '{schema}"{table}"';
    replaced name;
BEGIN
    IF current_setting('lock_timeout') = '0' THEN
        SET LOCAL lock_timeout = '1s';
    END IF;
    ALTER TABLE {schema}"{table}"
        ADD COLUMN IF NOT EXISTS content_type text,
        ADD COLUMN IF NOT EXISTS payload_bytes bytea;

    -- A trigger replaces CHECK constraints, which the server parses again for each statement. Those
    -- on `state` stay, because an UPDATE that broke them would hide the row from the relay.
    CREATE OR REPLACE FUNCTION {schema}toa_outbox_check_{table}() RETURNS trigger
    LANGUAGE plpgsql AS $$
    BEGIN
        IF octet_length(NEW.event_id) NOT BETWEEN 1 AND 255
            OR octet_length(NEW.msg_key) NOT BETWEEN 1 AND 255
        THEN
            RAISE check_violation USING MESSAGE = 'event_id and msg_key must have 1 to 255 bytes';
        ELSIF NEW.lane NOT BETWEEN 0 AND 127 THEN
            RAISE check_violation USING MESSAGE = 'lane must be between 0 and 127';
        ELSIF NEW.payload_bytes IS NULL THEN
            RETURN NEW;
        ELSIF NEW.content_type IS NULL OR NEW.content_type::text !~ '^(?=.*/)[ -~]{1,255}$' THEN
            RAISE check_violation USING
                MESSAGE = 'payload_bytes needs a content_type such as application/x-protobuf';
        ELSIF NEW.payload::text NOT IN ('null', '{marker}') THEN
            RAISE check_violation USING MESSAGE = 'set either payload or payload_bytes, not both';
        END IF;
        -- Relays of version 1 cannot parse this JSON, so they leave the row for a newer one.
        NEW.payload := '{marker}';
        RETURN NEW;
    END $$;
    CREATE OR REPLACE TRIGGER toa_outbox_check BEFORE INSERT ON {schema}"{table}" FOR EACH ROW
        EXECUTE FUNCTION {schema}toa_outbox_check_{table}();
    -- By definition, because a renamed or copied table has other names, and may have the user's.
    FOR replaced IN SELECT conname FROM pg_constraint
        WHERE conrelid = outbox_id AND pg_get_expr(conbin, conrelid, true) IN (
            'octet_length(event_id::text) >= 1 AND octet_length(event_id::text) <= 255',
            'octet_length(msg_key::text) >= 1 AND octet_length(msg_key::text) <= 255',
            'lane >= 0 AND lane <= 127')
    LOOP
        EXECUTE format('ALTER TABLE %s DROP CONSTRAINT %I', outbox_id, replaced);
    END LOOP;

    -- PostgreSQL 18 has a cheaper way to generate the default message id.
    IF to_regprocedure('pg_catalog.uuidv7()') IS NOT NULL AND EXISTS (
        SELECT FROM pg_attrdef JOIN pg_attribute ON (attrelid, attnum) = (adrelid, adnum)
        WHERE adrelid = outbox_id AND attname = 'event_id'
            AND pg_get_expr(adbin, adrelid) LIKE '%lpad(to_hex(%gen_random_uuid()%')
    THEN
        ALTER TABLE {schema}"{table}" ALTER COLUMN event_id SET DEFAULT uuidv7()::text;
    END IF;
END $do$;

-- section: manifest
INSERT INTO {schema}outbox_meta AS stored (kind, name, body)
VALUES ('registry', '{record}', ('{defaults}'::jsonb || '{overrides}')::text)
ON CONFLICT (kind, name) DO UPDATE
SET body = (excluded.body::jsonb || stored.body::jsonb || '{overrides}')::text;
UPDATE {schema}outbox_meta SET body = jsonb_set(body::jsonb, '{version}', '2')::text
WHERE kind = 'registry' AND name = '{record}'
    AND body::jsonb -> 'version' IN ('1', '{"$numberInt":"1"}', '{"$numberLong":"1"}');
