-- section: meta
CREATE TABLE IF NOT EXISTS {schema}outbox_meta (
    kind       text NOT NULL,
    name       text NOT NULL,
    body       text NOT NULL,
    expires_at bigint,
    PRIMARY KEY (kind, name)
);

-- section: outbox
CREATE TABLE IF NOT EXISTS {schema}"{table}" (
    -- Commit order depends on CACHE 1.
    id         bigint GENERATED ALWAYS AS IDENTITY (CACHE 1) PRIMARY KEY,
    -- The message id. Defaults to a UUIDv7.
    event_id   varchar(255) COLLATE "C" NOT NULL DEFAULT (
                   lpad(to_hex({now}), 12, '0')
                   || '7' || substr(replace(gen_random_uuid()::text, '-', ''), 14)
               )::uuid::text,
    name       text NOT NULL,
    -- A row has either a JSON payload, or bytes with their content type.
    payload    json,
    content_type text,
    payload_bytes bytea,
    headers    json,
    msg_key    varchar(255) COLLATE "C",
    -- All times are Unix milliseconds.
    not_before bigint,
    digest     text,
    -- Writers do not set the remaining columns.
    seq        bigint,
    lane       smallint NOT NULL DEFAULT floor(random() * 128),
    created_at bigint NOT NULL DEFAULT {now},
    pending    bigint GENERATED ALWAYS AS (greatest(created_at, not_before)) STORED,
    size       bigint GENERATED ALWAYS AS (
                   coalesce(octet_length(payload::text), octet_length(payload_bytes), 0)
                   + coalesce(octet_length(headers::text), 0)
               ) STORED,
    -- 0 new, 1 partly delivered, 2 only dead letters left, 3 finished.
    state      smallint NOT NULL DEFAULT 0 CHECK (state BETWEEN 0 AND 3),
    delivery   text,
    done_at    bigint,
    CHECK (state = 0 OR delivery IS NOT NULL)
) WITH (
    autovacuum_vacuum_scale_factor = 0,
    autovacuum_vacuum_threshold = 20000,
    vacuum_index_cleanup = on
);
CREATE UNIQUE INDEX IF NOT EXISTS {table}_by_event ON {schema}"{table}" (event_id);
CREATE INDEX IF NOT EXISTS {table}_due ON {schema}"{table}" (state, pending, id) WHERE state < 3;
CREATE INDEX IF NOT EXISTS {table}_new ON {schema}"{table}" (not_before, id) WHERE state = 0;
CREATE INDEX IF NOT EXISTS {table}_by_key ON {schema}"{table}" (msg_key, seq)
    WHERE state = 0 AND seq > 0;
CREATE INDEX IF NOT EXISTS {table}_done ON {schema}"{table}" (done_at, id) WHERE state = 3;
CREATE INDEX IF NOT EXISTS {table}_unconfirmed ON {schema}"{table}" (done_at, id)
    WHERE state = 3 AND (strpos(delivery, '"routed":') = 0 OR strpos(delivery, '"deliveries":') > 0);

-- A trigger is cheaper than CHECK constraints, which the server parses again for each statement.
-- Those on `state` are needed, because an UPDATE that broke them would hide the row from the relay.
CREATE OR REPLACE FUNCTION {schema}toa_outbox_check_{table}() RETURNS trigger
LANGUAGE plpgsql AS $$
DECLARE
    problem text := CASE
        WHEN length(NEW.name) NOT BETWEEN 1 AND 128 OR NEW.name COLLATE "C" ~ {not_in_name}
            THEN 'name must have 1 to 128 characters, without whitespace, * or /'
        WHEN octet_length(NEW.event_id) NOT BETWEEN 1 AND 255
            OR octet_length(NEW.msg_key) NOT BETWEEN 1 AND 255
            THEN 'event_id and msg_key must have 1 to 255 bytes'
        WHEN NEW.lane NOT BETWEEN 0 AND 127 THEN 'lane must be between 0 and 127'
        WHEN json_typeof(NEW.headers::json) NOT IN ('object', 'null')
            THEN 'headers must be a JSON object'
        WHEN (NEW.payload IS NULL) = (NEW.payload_bytes IS NULL)
            THEN 'set either payload or payload_bytes'
        WHEN NEW.payload_bytes IS NOT NULL
            AND coalesce(NEW.content_type, '') !~ '^(?=.*/)[ -~]{1,255}$'
            THEN 'payload_bytes needs a content_type such as application/x-protobuf'
    END;
BEGIN
    IF problem IS NOT NULL THEN
        RAISE check_violation USING MESSAGE = problem;
    END IF;
    RETURN NEW;
END $$;
CREATE OR REPLACE TRIGGER toa_outbox_check BEFORE INSERT ON {schema}"{table}" FOR EACH ROW
    EXECUTE FUNCTION {schema}toa_outbox_check_{table}();

-- PostgreSQL 18 has a cheaper way to generate the default message id.
DO $do$
BEGIN
    IF to_regprocedure('pg_catalog.uuidv7()') IS NOT NULL AND EXISTS (
        SELECT FROM pg_attrdef JOIN pg_attribute ON (attrelid, attnum) = (adrelid, adnum)
        WHERE adrelid = '{schema}"{table}"'::regclass AND attname = 'event_id'
            AND pg_get_expr(adbin, adrelid) LIKE '%lpad(to_hex(%gen_random_uuid()%')
    THEN
        ALTER TABLE {schema}"{table}" ALTER COLUMN event_id SET DEFAULT uuidv7()::text;
    END IF;
END $do$;

-- Indexes the pending, retrying, dead and unroutable entries of the delivery column.
CREATE TABLE IF NOT EXISTS {schema}{table}_deliveries (
    row_id   bigint NOT NULL REFERENCES {schema}"{table}" ON DELETE CASCADE,
    sink     text COLLATE "C" NOT NULL,
    label    text COLLATE "C" NOT NULL,
    due      bigint,
    dead_at  bigint,
    replays  bigint NOT NULL,
    attempts bigint NOT NULL,
    error    text,
    fault    text,
    msg_key  text COLLATE "C",
    seq      bigint,
    -- The partition that dropped the message.
    unroutable text COLLATE "C",
    PRIMARY KEY (row_id, sink, label)
) WITH (
    autovacuum_vacuum_scale_factor = 0,
    autovacuum_vacuum_threshold = 20000,
    vacuum_index_cleanup = on
);
CREATE INDEX IF NOT EXISTS {table}_deliveries_due
    ON {schema}{table}_deliveries (sink, label, due, row_id) WHERE due IS NOT NULL;
CREATE INDEX IF NOT EXISTS {table}_deliveries_by_key
    ON {schema}{table}_deliveries (sink, msg_key, seq) WHERE seq IS NOT NULL;
CREATE INDEX IF NOT EXISTS {table}_deliveries_dead
    ON {schema}{table}_deliveries (dead_at, row_id) WHERE dead_at IS NOT NULL;
CREATE INDEX IF NOT EXISTS {table}_deliveries_dead_sink
    ON {schema}{table}_deliveries (sink, dead_at, row_id) WHERE dead_at IS NOT NULL;
CREATE INDEX IF NOT EXISTS {table}_deliveries_unroutable
    ON {schema}{table}_deliveries (sink, unroutable, row_id) WHERE unroutable IS NOT NULL;

-- section: keys
CREATE TABLE IF NOT EXISTS {schema}{table}_keys (
    msg_key varchar(255) COLLATE "C" PRIMARY KEY,
    seq     bigint NOT NULL,
    lane    smallint NOT NULL
);
-- The function runs as the owner of the counters, so writers need no privilege on them. It is
-- generated, because it must name the tables with their schema.
DO $do$
DECLARE
    outbox_id regclass := '{schema}"{table}"';
    counters_id regclass := '{schema}{table}_keys';
    definer regrole := (SELECT relowner FROM pg_class WHERE oid = counters_id);
    namespace regnamespace := (SELECT relnamespace FROM pg_class WHERE oid = counters_id);
BEGIN
    EXECUTE format($create$
        CREATE OR REPLACE FUNCTION {schema}toa_outbox_number_{table}() RETURNS trigger
        LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
        BEGIN
            IF (%L::regclass IN (TG_RELID::regclass, pg_partition_root(TG_RELID))) IS NOT TRUE THEN
                RAISE 'this trigger function is only for the table {table}';
            END IF;
            INSERT INTO %s AS counter (msg_key, seq, lane) VALUES (NEW.msg_key, 1, NEW.lane)
            ON CONFLICT (msg_key) DO UPDATE SET seq = counter.seq + 1
            RETURNING seq, lane INTO NEW.seq, NEW.lane;
            RETURN NEW;
        END $$
    $create$,
        (pg_identify_object('pg_class'::regclass, outbox_id, 0)).identity,
        (pg_identify_object('pg_class'::regclass, counters_id, 0)).identity);
    EXECUTE format('ALTER FUNCTION {schema}toa_outbox_number_{table}() OWNER TO %s', definer);
    EXECUTE format('GRANT SELECT, INSERT, UPDATE ON %s TO %s', counters_id, definer);
    IF NOT has_schema_privilege(definer, namespace, 'USAGE') THEN
        EXECUTE format('GRANT USAGE ON SCHEMA %s TO %s', namespace, definer);
    END IF;
END $do$;
REVOKE ALL ON FUNCTION {schema}toa_outbox_number_{table}() FROM PUBLIC;
CREATE OR REPLACE TRIGGER {table}_number BEFORE INSERT ON {schema}"{table}" FOR EACH ROW
    WHEN (NEW.msg_key IS NOT NULL AND NEW.not_before IS NULL)
    EXECUTE FUNCTION {schema}toa_outbox_number_{table}();

-- section: manifest
-- The outbox's name, retention and format version.
INSERT INTO {schema}outbox_meta AS stored (kind, name, body)
VALUES ('registry', '{record}', ('{defaults}'::jsonb || '{overrides}')::text)
ON CONFLICT (kind, name) DO UPDATE
SET body = (excluded.body::jsonb || stored.body::jsonb || '{overrides}')::text;

-- section: inbox
CREATE TABLE IF NOT EXISTS {schema}"{table}" (
    message_key varchar(768) COLLATE "C" PRIMARY KEY,
    handled_at  bigint NOT NULL DEFAULT {now}
);
CREATE INDEX IF NOT EXISTS {table}_handled ON {schema}"{table}" (handled_at);
