-- toa-outbox migration 1: create the outbox and its manifest

CREATE TABLE IF NOT EXISTS outbox_meta (
    kind       text NOT NULL,
    name       text NOT NULL,
    body       text NOT NULL,
    expires_at bigint,
    PRIMARY KEY (kind, name)
);

CREATE TABLE IF NOT EXISTS "orders_outbox" (
    -- Commit order depends on CACHE 1.
    id         bigint GENERATED ALWAYS AS IDENTITY (CACHE 1) PRIMARY KEY,
    -- The message id. Defaults to a UUIDv7.
    event_id   varchar(255) COLLATE "C" NOT NULL DEFAULT (
                   lpad(to_hex((floor(extract(epoch FROM statement_timestamp()) * 1000)::bigint)), 12, '0')
                   || '7' || substr(replace(gen_random_uuid()::text, '-', ''), 14)
               )::uuid::text CHECK (octet_length(event_id) BETWEEN 1 AND 255),
    name       text NOT NULL,
    payload    json NOT NULL,
    headers    json,
    msg_key    varchar(255) COLLATE "C" CHECK (octet_length(msg_key) BETWEEN 1 AND 255),
    -- All times are Unix milliseconds.
    not_before bigint,
    digest     text,
    -- Writers do not set the remaining columns.
    seq        bigint,
    lane       smallint NOT NULL DEFAULT floor(random() * 128) CHECK (lane BETWEEN 0 AND 127),
    created_at bigint NOT NULL DEFAULT (floor(extract(epoch FROM statement_timestamp()) * 1000)::bigint),
    pending    bigint GENERATED ALWAYS AS (greatest(created_at, not_before)) STORED,
    size       bigint GENERATED ALWAYS AS (
                   octet_length(payload::text) + coalesce(octet_length(headers::text), 0)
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
CREATE UNIQUE INDEX IF NOT EXISTS orders_outbox_by_event ON "orders_outbox" (event_id);
CREATE INDEX IF NOT EXISTS orders_outbox_due ON "orders_outbox" (state, pending, id) WHERE state < 3;
CREATE INDEX IF NOT EXISTS orders_outbox_new ON "orders_outbox" (not_before, id) WHERE state = 0;
CREATE INDEX IF NOT EXISTS orders_outbox_by_key ON "orders_outbox" (msg_key, seq)
    WHERE state = 0 AND seq > 0;
CREATE INDEX IF NOT EXISTS orders_outbox_done ON "orders_outbox" (done_at, id) WHERE state = 3;

-- Indexes the outstanding, dead and unroutable entries of the delivery column.
CREATE TABLE IF NOT EXISTS orders_outbox_deliveries (
    row_id   bigint NOT NULL REFERENCES "orders_outbox" ON DELETE CASCADE,
    sink     text COLLATE "C" NOT NULL,
    label    text COLLATE "C" NOT NULL,
    due      bigint,
    dead_at  bigint,
    replays  bigint NOT NULL,
    attempts bigint NOT NULL,
    error    text,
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
CREATE INDEX IF NOT EXISTS orders_outbox_deliveries_due
    ON orders_outbox_deliveries (sink, label, due, row_id) WHERE due IS NOT NULL;
CREATE INDEX IF NOT EXISTS orders_outbox_deliveries_by_key
    ON orders_outbox_deliveries (sink, msg_key, seq) WHERE seq IS NOT NULL;
CREATE INDEX IF NOT EXISTS orders_outbox_deliveries_dead
    ON orders_outbox_deliveries (dead_at, row_id) WHERE dead_at IS NOT NULL;
CREATE INDEX IF NOT EXISTS orders_outbox_deliveries_unroutable
    ON orders_outbox_deliveries (sink, unroutable, row_id) WHERE unroutable IS NOT NULL;

INSERT INTO orders_outbox (event_id, name, payload, headers, msg_key, not_before, seq, lane, created_at, state, delivery, done_at) VALUES
('delivered', 'placed', '{"order": "delivered"}', '{"tenant":"eu"}', 'delivered', NULL, 1, 54, 1735446578179, 3, '{"routed":[-1116040723,-557957442,-202420579,-1967821315,272579615,1060213138,1563033904,1487764515]}', 1735446578392),
('retrying', 'placed', '{"order": "retrying"}', '{"tenant":"eu"}', 'retrying', NULL, 1, 30, 1735446578183, 1, '{"deliveries":[{"attempts":3,"error":"the destination returned HTTP 500","label":"*","nextAttemptAt":1735446587557,"sink":"shipping"}],"routed":[-1116040723,-557957442,-202420579,-1967821315,272579615,1060213138,1563033904,1487764515]}', NULL),
('dead', 'placed', '{"order": "dead"}', '{"tenant":"eu"}', 'dead', NULL, 1, 102, 1735446578186, 2, '{"dead":[{"at":{"$date":"2024-12-29T04:29:38.365Z"},"attempts":1,"error":"the destination returned HTTP 400; the message was rejected, see the destination''s logs","label":"*","sink":"billing"}],"routed":[-1116040723,-557957442,-202420579,-1967821315,272579615,1060213138,1563033904,1487764515]}', NULL),
('discarded', 'placed', '{"order": "discarded"}', '{"tenant":"eu"}', 'discarded', NULL, 1, 118, 1735446578189, 3, '{"routed":[-1116040723,-557957442,-202420579,-1967821315,272579615,1060213138,1563033904,1487764515],"skipped":[{"at":{"$date":"2024-12-29T04:29:47.355Z"},"label":"*","reason":"discarded","sink":"billing"}]}', 1735446587355),
('replayed', 'placed', '{"order": "replayed"}', '{"tenant":"eu"}', 'replayed', NULL, 1, 65, 1735446578193, 1, '{"deliveries":[{"label":"*","nextAttemptAt":1735446587404,"replays":1,"sink":"billing"}],"reopened":[{"label":"*","replays":1,"sink":"billing"}],"routed":[-1116040723,-557957442,-202420579,-1967821315,272579615,1060213138,1563033904,1487764515]}', NULL),
('key-1', 'placed', '{"order": "key-1"}', '{"tenant":"eu"}', 'k', NULL, 1, 0, 1735446578196, 1, '{"deliveries":[{"attempts":3,"error":"the destination returned HTTP 500","label":"*","nextAttemptAt":1735446585505,"sink":"shipping"}],"routed":[-1116040723,-557957442,-202420579,-1967821315,272579615,1060213138,1563033904,1487764515]}', NULL),
('key-2', 'placed', '{"order": "key-2"}', '{"tenant":"eu"}', 'k', NULL, 2, 0, 1735446578199, 1, '{"deliveries":[{"label":"*","nextAttemptAt":9223372036854775807,"sink":"shipping"}],"routed":[-1116040723,-557957442,-202420579,-1967821315,272579615,1060213138,1563033904,1487764515]}', NULL),
('key-3', 'placed', '{"order": "key-3"}', '{"tenant":"eu"}', 'k', NULL, 3, 0, 1735446587413, 0, NULL, NULL),
('new', 'placed', '{"order": "new"}', '{"tenant":"eu"}', 'new', NULL, 1, 101, 1735446587418, 0, NULL, NULL),
('due', 'placed', '{"order": "due"}', '{"tenant":"eu"}', NULL, 1735446647421, NULL, 119, 1735446587423, 0, NULL, NULL),
('scheduled', 'placed', '{"order": "scheduled"}', '{"tenant":"eu"}', NULL, 4102444800000, NULL, 5, 1735446587427, 0, NULL, NULL);

INSERT INTO orders_outbox_deliveries (row_id, sink, label, due, dead_at, replays, attempts, error, msg_key, seq, unroutable) VALUES
(2, 'shipping', '*', 1735446587557, NULL, 0, 3, 'the destination returned HTTP 500', 'retrying', 1, NULL),
(3, 'billing', '*', NULL, 1735446578365, 0, 1, 'the destination returned HTTP 400; the message was rejected, see the destination''s logs', NULL, NULL, NULL),
(5, 'billing', '*', 1735446587404, NULL, 1, 0, NULL, NULL, NULL, NULL),
(6, 'shipping', '*', 1735446585505, NULL, 0, 3, 'the destination returned HTTP 500', 'k', 1, NULL),
(7, 'shipping', '*', 9223372036854775807, NULL, 0, 0, NULL, 'k', 2, NULL);

CREATE TABLE IF NOT EXISTS orders_outbox_keys (
    msg_key varchar(255) COLLATE "C" PRIMARY KEY,
    seq     bigint NOT NULL,
    lane    smallint NOT NULL
);
-- The function runs as the owner of the counters, so writers need no privilege on them. It is
-- generated, because it must name the tables with their schema.
DO $do$
DECLARE
    outbox_id regclass := '"orders_outbox"';
    counters_id regclass := 'orders_outbox_keys';
    definer regrole := (SELECT relowner FROM pg_class WHERE oid = counters_id);
    namespace regnamespace := (SELECT relnamespace FROM pg_class WHERE oid = counters_id);
BEGIN
    EXECUTE format($create$
        CREATE OR REPLACE FUNCTION toa_outbox_number_orders_outbox() RETURNS trigger
        LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
        BEGIN
            IF TG_RELID <> %L::regclass THEN
                RAISE 'this trigger function is only for the table orders_outbox';
            END IF;
            INSERT INTO %s AS counter (msg_key, seq, lane) VALUES (NEW.msg_key, 1, NEW.lane)
            ON CONFLICT (msg_key) DO UPDATE SET seq = counter.seq + 1
            RETURNING seq, lane INTO NEW.seq, NEW.lane;
            RETURN NEW;
        END $$
    $create$,
        (pg_identify_object('pg_class'::regclass, outbox_id, 0)).identity,
        (pg_identify_object('pg_class'::regclass, counters_id, 0)).identity);
    EXECUTE format('ALTER FUNCTION toa_outbox_number_orders_outbox() OWNER TO %s', definer);
    EXECUTE format('GRANT SELECT, INSERT, UPDATE ON %s TO %s', counters_id, definer);
    IF NOT has_schema_privilege(definer, namespace, 'USAGE') THEN
        EXECUTE format('GRANT USAGE ON SCHEMA %s TO %s', namespace, definer);
    END IF;
END $do$;
REVOKE ALL ON FUNCTION toa_outbox_number_orders_outbox() FROM PUBLIC;
CREATE OR REPLACE TRIGGER orders_outbox_number BEFORE INSERT ON "orders_outbox" FOR EACH ROW
    WHEN (NEW.msg_key IS NOT NULL AND NEW.not_before IS NULL)
    EXECUTE FUNCTION toa_outbox_number_orders_outbox();

INSERT INTO orders_outbox_keys (msg_key, seq, lane) VALUES
('dead', 1, 102),
('delivered', 1, 54),
('discarded', 1, 118),
('k', 3, 0),
('new', 1, 101),
('replayed', 1, 65),
('retrying', 1, 30);

INSERT INTO outbox_meta (kind, name, body) VALUES
('registry', '{"collection":null,"sink":"billing"}', '{"_id":{"collection":null,"sink":"billing"},"activeAt":{"$date":{"$numberLong":"1735446578242"}},"creator":{"$oid":"6b3337326a11c7e6caccea32"},"kind":"sink","order":"none","removed":[],"routes":[{"at":{"$date":{"$numberLong":"1735446578234"}},"grace":{"$numberLong":"604800000"},"route":"billing/[\"*\"]","since":{"$date":{"$numberLong":"1735446578234"}}}],"since":{"$date":{"$numberLong":"1735446578234"}}}'),
('registry', '{"collection":null,"sink":"shipping"}', '{"_id":{"collection":null,"sink":"shipping"},"activeAt":{"$date":{"$numberLong":"1735446578242"}},"creator":{"$oid":"6b3337326a11c7e6caccea33"},"kind":"sink","order":"key","removed":[],"routes":[{"at":{"$date":{"$numberLong":"1735446578235"}},"grace":{"$numberLong":"604800000"},"route":"shipping/[\"*\"]","since":{"$date":{"$numberLong":"1735446578235"}}}],"since":{"$date":{"$numberLong":"1735446578235"}}}'),
('registry', '{"outbox":"orders_outbox"}', '{"_id":{"outbox":"orders_outbox"},"adopted":true,"discoveredBy":["billing","shipping"],"minVersion":{"$numberLong":"1"},"name":"shop.orders","retention":"forever","version":{"$numberLong":"1"}}');
