-- section: meta
CREATE TABLE IF NOT EXISTS outbox_meta (
    kind       text NOT NULL,
    name       text NOT NULL,
    body       text NOT NULL,
    expires_at integer,
    PRIMARY KEY (kind, name)
) STRICT;

-- section: outbox
CREATE TABLE IF NOT EXISTS "{table}" (
    -- Without AUTOINCREMENT, ids are reused.
    id         integer PRIMARY KEY AUTOINCREMENT,
    -- The message id. Defaults to a UUIDv7.
    event_id   text NOT NULL DEFAULT (printf('%08x-%04x-7%03x-%04x-%012x',
                   {now} >> 16,
                   {now} & 0xffff,
                   random() & 0xfff, 0x8000 | (random() & 0x3fff), random() & 0xffffffffffff
               )) CHECK (length(CAST(event_id AS blob)) BETWEEN 1 AND 255),
    name       text NOT NULL,
    -- A row has either a JSON payload, or bytes with their content type.
    payload    text CHECK (payload IS NULL OR json_valid(payload)),
    content_type text,
    payload_bytes blob,
    headers    text CHECK (headers IS NULL OR json_valid(headers)),
    msg_key    text CHECK (length(CAST(msg_key AS blob)) BETWEEN 1 AND 255),
    -- All times are Unix milliseconds.
    not_before integer,
    digest     text,
    -- Writers do not set the remaining columns.
    seq        integer,
    lane       integer NOT NULL DEFAULT (random() & 127) CHECK (lane BETWEEN 0 AND 127),
    created_at integer NOT NULL DEFAULT {now},
    pending    integer AS (max(created_at, coalesce(not_before, created_at))) STORED,
    size       integer AS (
                   coalesce(length(CAST(payload AS blob)), length(payload_bytes), 0)
                   + coalesce(length(CAST(headers AS blob)), 0)
               ) STORED,
    -- 0 new, 1 partly delivered, 2 only dead letters left, 3 finished.
    state      integer NOT NULL DEFAULT 0 CHECK (state BETWEEN 0 AND 3),
    delivery   text,
    done_at    integer,
    CHECK (state = 0 OR delivery IS NOT NULL)
) STRICT;
CREATE UNIQUE INDEX IF NOT EXISTS {table}_by_event ON "{table}" (event_id);
CREATE INDEX IF NOT EXISTS {table}_due ON "{table}" (state, pending, id) WHERE state < 3;
CREATE INDEX IF NOT EXISTS {table}_new ON "{table}" (not_before, id) WHERE state = 0;
CREATE INDEX IF NOT EXISTS {table}_by_key ON "{table}" (msg_key, seq) WHERE state = 0 AND seq > 0;
CREATE INDEX IF NOT EXISTS {table}_done ON "{table}" (done_at, id) WHERE state = 3;
CREATE INDEX IF NOT EXISTS {table}_unconfirmed ON "{table}" (done_at, id)
    WHERE state = 3 AND (instr(delivery, '"routed":') = 0 OR instr(delivery, '"deliveries":') > 0);

-- Indexes the pending, retrying, dead and unroutable entries of the delivery column.
CREATE TABLE IF NOT EXISTS {table}_deliveries (
    row_id   integer NOT NULL,
    sink     text NOT NULL,
    label    text NOT NULL,
    due      integer,
    dead_at  integer,
    replays  integer NOT NULL,
    attempts integer NOT NULL,
    error    text,
    fault    text,
    msg_key  text,
    seq      integer,
    -- The partition that dropped the message.
    unroutable text,
    PRIMARY KEY (row_id, sink, label)
) STRICT, WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS {table}_deliveries_due
    ON {table}_deliveries (sink, label, due, row_id) WHERE due IS NOT NULL;
CREATE INDEX IF NOT EXISTS {table}_deliveries_by_key
    ON {table}_deliveries (sink, msg_key, seq) WHERE seq IS NOT NULL;
CREATE INDEX IF NOT EXISTS {table}_deliveries_dead
    ON {table}_deliveries (dead_at, row_id) WHERE dead_at IS NOT NULL;
CREATE INDEX IF NOT EXISTS {table}_deliveries_dead_sink
    ON {table}_deliveries (sink, dead_at, row_id) WHERE dead_at IS NOT NULL;
CREATE INDEX IF NOT EXISTS {table}_deliveries_unroutable
    ON {table}_deliveries (sink, unroutable, row_id) WHERE unroutable IS NOT NULL;

-- One row: the total size of the unfinished rows, and its limit.
CREATE TABLE IF NOT EXISTS {table}_usage (bytes integer NOT NULL, max_bytes integer) STRICT;
INSERT INTO {table}_usage (bytes) SELECT 0 WHERE NOT EXISTS (SELECT 1 FROM {table}_usage);
UPDATE {table}_usage SET bytes = (SELECT coalesce(sum(size), 0) FROM "{table}" WHERE state < 3);
-- Unlike a constraint, this also fails an INSERT OR IGNORE.
CREATE TRIGGER IF NOT EXISTS {table}_inserted AFTER INSERT ON "{table}" WHEN NEW.state < 3 BEGIN
    SELECT RAISE(ABORT, 'name must have 1 to 128 characters, without whitespace, * or /')
    WHERE length(NEW.name) NOT BETWEEN 1 AND 128
        OR NEW.name GLOB '*[' || {not_in_name} || ']*';
    SELECT RAISE(ABORT, 'headers must be a JSON object')
    WHERE json_type(NEW.headers) NOT IN ('object', 'null');
    SELECT RAISE(ABORT, 'set either payload or payload_bytes')
    WHERE (NEW.payload IS NULL) = (NEW.payload_bytes IS NULL);
    SELECT RAISE(ABORT, 'payload_bytes needs a content_type such as application/x-protobuf')
    WHERE NEW.payload_bytes IS NOT NULL AND (instr(coalesce(NEW.content_type, ''), '/') = 0
        OR NEW.content_type GLOB '*[^ -~]*' OR length(NEW.content_type) > 255);
    UPDATE {table}_usage SET bytes = bytes + NEW.size;
    SELECT RAISE(ABORT, 'the outbox is full') FROM {table}_usage WHERE bytes > max_bytes;
END;
CREATE TRIGGER IF NOT EXISTS {table}_updated AFTER UPDATE ON "{table}" BEGIN
    UPDATE {table}_usage
    SET bytes = bytes + NEW.size * (NEW.state < 3) - OLD.size * (OLD.state < 3);
END;
-- Unlike a foreign key, this also works for connections with default settings.
CREATE TRIGGER IF NOT EXISTS {table}_deleted AFTER DELETE ON "{table}" BEGIN
    UPDATE {table}_usage SET bytes = bytes - OLD.size WHERE OLD.state < 3;
    DELETE FROM {table}_deliveries WHERE row_id = OLD.id;
END;

-- section: keys
CREATE TABLE IF NOT EXISTS {table}_keys (
    msg_key text PRIMARY KEY,
    seq     integer NOT NULL,
    lane    integer NOT NULL
) STRICT, WITHOUT ROWID;
CREATE TRIGGER IF NOT EXISTS {table}_number AFTER INSERT ON "{table}"
WHEN NEW.msg_key IS NOT NULL AND NEW.not_before IS NULL BEGIN
    INSERT INTO {table}_keys (msg_key, seq, lane) VALUES (NEW.msg_key, 1, NEW.lane)
    ON CONFLICT (msg_key) DO UPDATE SET seq = seq + 1;
    UPDATE "{table}"
    SET (seq, lane) = (SELECT seq, lane FROM {table}_keys WHERE msg_key = NEW.msg_key)
    WHERE id = NEW.id;
END;

-- section: manifest
-- The outbox's name, retention and format version.
INSERT INTO outbox_meta (kind, name, body)
VALUES ('registry', '{record}', json_patch('{defaults}', '{overrides}'))
ON CONFLICT (kind, name) DO UPDATE
SET body = json_patch(json_patch(excluded.body, body), '{overrides}');

-- section: inbox
CREATE TABLE IF NOT EXISTS "{table}" (
    message_key text PRIMARY KEY,
    handled_at  integer NOT NULL DEFAULT {now}
) STRICT, WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS {table}_handled ON "{table}" (handled_at);
