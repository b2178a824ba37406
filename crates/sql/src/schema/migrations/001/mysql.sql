-- section: meta
CREATE TABLE IF NOT EXISTS {schema}outbox_meta (
    kind       varchar(16) NOT NULL,
    name       varchar(512) NOT NULL,
    body       longtext NOT NULL,
    expires_at bigint,
    PRIMARY KEY (kind, name)
) ENGINE InnoDB /*!80017 COLLATE utf8mb4_0900_bin */ /*M! COLLATE utf8mb4_nopad_bin */;

-- section: outbox
CREATE TABLE IF NOT EXISTS {schema}`{table}` (
    id         bigint AUTO_INCREMENT PRIMARY KEY,
    -- The message id.
    event_id   varchar(255) NOT NULL DEFAULT (uuid()) CHECK (length(event_id) BETWEEN 1 AND 255),
    name       text NOT NULL,
    -- A row has either a JSON payload, or bytes with their content type.
    payload    longtext CHECK (json_valid(payload)),
    content_type text,
    payload_bytes longblob,
    headers    longtext CHECK (json_valid(headers)),
    msg_key    varchar(255) CHECK (length(msg_key) BETWEEN 1 AND 255),
    -- All times are Unix milliseconds.
    not_before bigint,
    digest     varchar(64),
    -- Writers do not set the remaining columns.
    seq        bigint,
    lane       smallint NOT NULL DEFAULT (floor(rand() * 128)) CHECK (lane BETWEEN 0 AND 127),
    created_at bigint NOT NULL DEFAULT {now},
    pending    bigint AS (greatest(created_at, coalesce(not_before, created_at))) STORED,
    size       bigint AS (
                   coalesce(length(payload), length(payload_bytes), 0) + coalesce(length(headers), 0)
               ) STORED,
    -- 0 new, 1 partly delivered, 2 only dead letters left, 3 finished.
    state      smallint NOT NULL DEFAULT 0 CHECK (state BETWEEN 0 AND 3),
    delivery   mediumtext,
    done_at    bigint,
    -- Set if the row was finished by something other than a relay.
    unconfirmed_at bigint AS (CASE
                   WHEN state = 3
                       AND (instr(delivery, '"routed":') = 0 OR instr(delivery, '"deliveries":') > 0)
                   THEN coalesce(done_at, -1)
               END) STORED,
    CHECK (state = 0 OR delivery IS NOT NULL),
    -- An error shows only the name of its constraint. Names with this prefix follow a renamed table.
    CONSTRAINT {table}_chk_name_1_to_128_chars CHECK (char_length(name) BETWEEN 1 AND 128),
    CONSTRAINT {table}_chk_name_no_whitespace CHECK (
        -- MariaDB takes U+180E for a space.
        replace(name, CONVERT(x'e1a08e' USING utf8mb4), '') NOT REGEXP '[[:space:]]'
    ),
    CONSTRAINT {table}_chk_name_no_star_slash CHECK (instr(name, '*') + instr(name, '/') = 0),
    CONSTRAINT {table}_chk_headers_are_object CHECK (json_type(headers) IN ('OBJECT', 'NULL')),
    CONSTRAINT {table}_chk_payload_or_bytes CHECK ((payload IS NULL) <> (payload_bytes IS NULL)),
    CONSTRAINT {table}_chk_bytes_content_type CHECK (payload_bytes IS NULL OR (
        instr(coalesce(content_type, ''), '/') > 0 AND length(content_type) <= 255
        AND content_type NOT REGEXP '[^ -~]'
    )),
    UNIQUE KEY {table}_by_event (event_id),
    KEY {table}_due (state, pending, id),
    KEY {table}_new (state, not_before, id),
    KEY {table}_by_key (state, msg_key, seq),
    KEY {table}_done (done_at, id),
    KEY {table}_unconfirmed (unconfirmed_at, id)
) ENGINE InnoDB /*!80017 COLLATE utf8mb4_0900_bin */ /*M! COLLATE utf8mb4_nopad_bin */;

-- Indexes the pending, retrying, dead and unroutable entries of the delivery column.
CREATE TABLE IF NOT EXISTS {schema}{table}_deliveries (
    row_id   bigint NOT NULL,
    sink     varchar(128) NOT NULL,
    label    varchar(512) NOT NULL,
    due      bigint,
    dead_at  bigint,
    replays  bigint NOT NULL,
    attempts bigint NOT NULL,
    error    text,
    fault    varchar(32),
    msg_key  varchar(255),
    seq      bigint,
    -- The partition that dropped the message.
    unroutable varchar(256),
    PRIMARY KEY (row_id, sink, label),
    FOREIGN KEY (row_id) REFERENCES {schema}`{table}` (id) ON DELETE CASCADE,
    KEY {table}_deliveries_due (sink, label, due, row_id),
    KEY {table}_deliveries_by_key (sink, msg_key, seq),
    KEY {table}_deliveries_dead (dead_at, row_id),
    KEY {table}_deliveries_dead_sink (sink, dead_at, row_id),
    KEY {table}_deliveries_unroutable (sink, unroutable, row_id)
) ENGINE InnoDB /*!80017 COLLATE utf8mb4_0900_bin */ /*M! COLLATE utf8mb4_nopad_bin */;

-- section: keys
CREATE TABLE IF NOT EXISTS {schema}{table}_keys (
    msg_key varchar(255) PRIMARY KEY,
    seq     bigint NOT NULL,
    lane    smallint NOT NULL
) ENGINE InnoDB /*!80017 COLLATE utf8mb4_0900_bin */ /*M! COLLATE utf8mb4_nopad_bin */;
-- The triggers run as the account that creates them, their definer. Keep that account: without it,
-- every insert fails. The next three statements only fail early if it lacks a privilege.
INSERT INTO {schema}{table}_keys SELECT * FROM {schema}{table}_keys LIMIT 0;
UPDATE {schema}{table}_keys SET seq = seq LIMIT 0;
UPDATE {schema}`{table}` SET seq = seq, lane = lane LIMIT 0;
-- DDL is not transactional. Inserts wait for the lock, and if this script is interrupted, the guard
-- refuses them until it is run again.
LOCK TABLES {schema}`{table}` WRITE;
CREATE TRIGGER IF NOT EXISTS {schema}{table}_guard BEFORE INSERT ON {schema}`{table}` FOR EACH ROW
    SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = 'the installation of the outbox triggers is incomplete';
DROP TRIGGER IF EXISTS {schema}{table}_number;
DROP TRIGGER IF EXISTS {schema}{table}_count;
-- Two triggers of one statement each, so that no client needs DELIMITER.
CREATE TRIGGER {schema}{table}_count BEFORE INSERT ON {schema}`{table}` FOR EACH ROW
    INSERT INTO {table}_keys (msg_key, seq, lane) SELECT NEW.msg_key, 1, floor(rand() * 128) FROM dual
    WHERE NEW.msg_key IS NOT NULL AND NEW.not_before IS NULL
    ON DUPLICATE KEY UPDATE seq = seq + 1;
CREATE TRIGGER {schema}{table}_number BEFORE INSERT ON {schema}`{table}` FOR EACH ROW
    FOLLOWS {table}_count
    SET NEW.seq = IF(NEW.msg_key IS NULL OR NEW.not_before IS NOT NULL, NULL,
            (SELECT seq FROM {table}_keys WHERE msg_key = NEW.msg_key)),
        NEW.lane = IF(NEW.seq IS NULL, NEW.lane,
            (SELECT lane FROM {table}_keys WHERE msg_key = NEW.msg_key));
DROP TRIGGER {schema}{table}_guard;
UNLOCK TABLES;

-- section: manifest
-- The outbox's name, retention and format version.
INSERT INTO {schema}outbox_meta (kind, name, body)
VALUES ('registry', '{record}', json_merge_patch('{defaults}', '{overrides}'))
ON DUPLICATE KEY UPDATE
body = json_merge_patch('{defaults}', body, '{overrides}');

-- section: inbox
CREATE TABLE IF NOT EXISTS {schema}`{table}` (
    message_key varchar(768) PRIMARY KEY,
    handled_at  bigint NOT NULL DEFAULT {now},
    KEY {table}_handled (handled_at)
) ENGINE InnoDB /*!80017 COLLATE utf8mb4_0900_bin */ /*M! COLLATE utf8mb4_nopad_bin */;
