-- toa-outbox migration 1: create the outbox and its manifest

CREATE TABLE IF NOT EXISTS outbox_meta (
    kind       varchar(16) NOT NULL,
    name       varchar(512) NOT NULL,
    body       longtext NOT NULL,
    expires_at bigint,
    PRIMARY KEY (kind, name)
) ENGINE InnoDB /*!80017 COLLATE utf8mb4_0900_bin */ /*M! COLLATE utf8mb4_nopad_bin */;

CREATE TABLE IF NOT EXISTS `orders_outbox` (
    id         bigint AUTO_INCREMENT PRIMARY KEY,
    -- The message id.
    event_id   varchar(255) NOT NULL DEFAULT (uuid()) CHECK (length(event_id) BETWEEN 1 AND 255),
    name       text NOT NULL,
    payload    longtext NOT NULL CHECK (json_valid(payload)),
    headers    longtext CHECK (json_valid(headers)),
    msg_key    varchar(255) CHECK (length(msg_key) BETWEEN 1 AND 255),
    -- All times are Unix milliseconds.
    not_before bigint,
    digest     varchar(64),
    -- Writers do not set the remaining columns.
    seq        bigint,
    lane       smallint NOT NULL DEFAULT (floor(rand() * 128)) CHECK (lane BETWEEN 0 AND 127),
    created_at bigint NOT NULL DEFAULT (timestampdiff(MICROSECOND, '1970-01-01', utc_timestamp(3)) DIV 1000),
    pending    bigint AS (greatest(created_at, coalesce(not_before, created_at))) STORED,
    size       bigint AS (length(payload) + coalesce(length(headers), 0)) STORED,
    -- 0 new, 1 partly delivered, 2 only dead letters left, 3 finished.
    state      smallint NOT NULL DEFAULT 0 CHECK (state BETWEEN 0 AND 3),
    delivery   mediumtext,
    done_at    bigint,
    CHECK (state = 0 OR delivery IS NOT NULL),
    UNIQUE KEY orders_outbox_by_event (event_id),
    KEY orders_outbox_due (state, pending, id),
    KEY orders_outbox_new (state, not_before, id),
    KEY orders_outbox_by_key (state, msg_key, seq),
    KEY orders_outbox_done (done_at, id)
) ENGINE InnoDB /*!80017 COLLATE utf8mb4_0900_bin */ /*M! COLLATE utf8mb4_nopad_bin */;

-- Indexes the outstanding, dead and unroutable entries of the delivery column.
CREATE TABLE IF NOT EXISTS orders_outbox_deliveries (
    row_id   bigint NOT NULL,
    sink     varchar(128) NOT NULL,
    label    varchar(512) NOT NULL,
    due      bigint,
    dead_at  bigint,
    replays  bigint NOT NULL,
    attempts bigint NOT NULL,
    error    text,
    msg_key  varchar(255),
    seq      bigint,
    -- The partition that dropped the message.
    unroutable varchar(256),
    PRIMARY KEY (row_id, sink, label),
    FOREIGN KEY (row_id) REFERENCES `orders_outbox` (id) ON DELETE CASCADE,
    KEY orders_outbox_deliveries_due (sink, label, due, row_id),
    KEY orders_outbox_deliveries_by_key (sink, msg_key, seq),
    KEY orders_outbox_deliveries_dead (dead_at, row_id),
    KEY orders_outbox_deliveries_unroutable (sink, unroutable, row_id)
) ENGINE InnoDB /*!80017 COLLATE utf8mb4_0900_bin */ /*M! COLLATE utf8mb4_nopad_bin */;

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
    msg_key varchar(255) PRIMARY KEY,
    seq     bigint NOT NULL,
    lane    smallint NOT NULL
) ENGINE InnoDB /*!80017 COLLATE utf8mb4_0900_bin */ /*M! COLLATE utf8mb4_nopad_bin */;
-- The triggers run as the account that creates them, their definer. Keep that account: without it,
-- every insert fails. The next three statements only fail early if it lacks a privilege.
INSERT INTO orders_outbox_keys SELECT * FROM orders_outbox_keys LIMIT 0;
UPDATE orders_outbox_keys SET seq = seq LIMIT 0;
UPDATE `orders_outbox` SET seq = seq, lane = lane LIMIT 0;
-- DDL is not transactional. Inserts wait for the lock, and if this script is interrupted, the guard
-- refuses them until it is run again.
LOCK TABLES `orders_outbox` WRITE;
CREATE TRIGGER IF NOT EXISTS orders_outbox_guard BEFORE INSERT ON `orders_outbox` FOR EACH ROW
    SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = 'the installation of the outbox triggers is incomplete';
DROP TRIGGER IF EXISTS orders_outbox_number;
DROP TRIGGER IF EXISTS orders_outbox_count;
-- Two triggers of one statement each, so that no client needs DELIMITER.
CREATE TRIGGER orders_outbox_count BEFORE INSERT ON `orders_outbox` FOR EACH ROW
    INSERT INTO orders_outbox_keys (msg_key, seq, lane) SELECT NEW.msg_key, 1, floor(rand() * 128) FROM dual
    WHERE NEW.msg_key IS NOT NULL AND NEW.not_before IS NULL
    ON DUPLICATE KEY UPDATE seq = seq + 1;
CREATE TRIGGER orders_outbox_number BEFORE INSERT ON `orders_outbox` FOR EACH ROW
    FOLLOWS orders_outbox_count
    SET NEW.seq = IF(NEW.msg_key IS NULL OR NEW.not_before IS NOT NULL, NULL,
            (SELECT seq FROM orders_outbox_keys WHERE msg_key = NEW.msg_key)),
        NEW.lane = IF(NEW.seq IS NULL, NEW.lane,
            (SELECT lane FROM orders_outbox_keys WHERE msg_key = NEW.msg_key));
DROP TRIGGER orders_outbox_guard;
UNLOCK TABLES;

INSERT INTO orders_outbox_keys (msg_key, seq, lane) VALUES
('dead', 1, 102),
('delivered', 1, 54),
('discarded', 1, 118),
('k', 3, 0),
('new', 1, 101),
('replayed', 1, 65),
('retrying', 1, 30);

INSERT INTO outbox_meta (kind, name, body) VALUES
('registry', '{"collection":null,"sink":"billing"}', '{"_id":{"collection":null,"sink":"billing"},"activeAt":{"$date":{"$numberLong":"1735446578242"}},"creator":{"$oid":"6b3337326a11c7e6caccea32"},"kind":"sink","order":"none","removed":[],"routes":[{"at":{"$date":{"$numberLong":"1735446578234"}},"grace":{"$numberLong":"604800000"},"route":"billing/[\\"*\\"]","since":{"$date":{"$numberLong":"1735446578234"}}}],"since":{"$date":{"$numberLong":"1735446578234"}}}'),
('registry', '{"collection":null,"sink":"shipping"}', '{"_id":{"collection":null,"sink":"shipping"},"activeAt":{"$date":{"$numberLong":"1735446578242"}},"creator":{"$oid":"6b3337326a11c7e6caccea33"},"kind":"sink","order":"key","removed":[],"routes":[{"at":{"$date":{"$numberLong":"1735446578235"}},"grace":{"$numberLong":"604800000"},"route":"shipping/[\\"*\\"]","since":{"$date":{"$numberLong":"1735446578235"}}}],"since":{"$date":{"$numberLong":"1735446578235"}}}'),
('registry', '{"outbox":"orders_outbox"}', '{"_id":{"outbox":"orders_outbox"},"adopted":true,"discoveredBy":["billing","shipping"],"minVersion":{"$numberLong":"1"},"name":"shop.orders","retention":"forever","version":{"$numberLong":"1"}}');
