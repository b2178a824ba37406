-- section: outbox
-- SQLite has no ADD COLUMN IF NOT EXISTS. Leave out the next two statements to repeat this step.
ALTER TABLE "{table}" ADD COLUMN content_type text;
ALTER TABLE "{table}" ADD COLUMN payload_bytes blob;

DROP TRIGGER IF EXISTS {table}_inserted;
CREATE TRIGGER {table}_inserted AFTER INSERT ON "{table}" WHEN NEW.state < 3 BEGIN
    SELECT RAISE(ABORT, 'payload_bytes needs a content_type such as application/x-protobuf')
    WHERE NEW.payload_bytes IS NOT NULL AND (coalesce(NEW.content_type, '') NOT GLOB '*/*'
        OR NEW.content_type GLOB '*[^ -~]*' OR length(NEW.content_type) > 255);
    SELECT RAISE(ABORT, 'with payload_bytes, set payload to ''null''')
    WHERE NEW.payload_bytes IS NOT NULL AND NEW.payload NOT IN ('null', '{marker}');
    -- The payload of a binary row is JSON that relays of version 1 cannot parse, so they leave the
    -- row for a newer one.
    UPDATE "{table}" SET payload = '{marker}'
    WHERE NEW.payload_bytes IS NOT NULL AND NEW.payload = 'null' AND id = NEW.id;
    UPDATE {table}_usage SET bytes = bytes + NEW.size + coalesce(length(NEW.payload_bytes), 0);
    SELECT RAISE(ABORT, 'the outbox is full') FROM {table}_usage WHERE bytes > max_bytes;
END;
DROP TRIGGER IF EXISTS {table}_updated;
CREATE TRIGGER {table}_updated AFTER UPDATE ON "{table}" BEGIN
    UPDATE {table}_usage SET bytes = bytes
        + (NEW.size + coalesce(length(NEW.payload_bytes), 0)) * (NEW.state < 3)
        - (OLD.size + coalesce(length(OLD.payload_bytes), 0)) * (OLD.state < 3);
END;
DROP TRIGGER IF EXISTS {table}_deleted;
CREATE TRIGGER {table}_deleted AFTER DELETE ON "{table}" BEGIN
    UPDATE {table}_usage SET bytes = bytes - OLD.size - coalesce(length(OLD.payload_bytes), 0)
    WHERE OLD.state < 3;
    DELETE FROM {table}_deliveries WHERE row_id = OLD.id;
END;
UPDATE {table}_usage SET bytes = (
    SELECT coalesce(sum(size + coalesce(length(payload_bytes), 0)), 0) FROM "{table}"
    WHERE state < 3
);

-- section: manifest
INSERT INTO outbox_meta (kind, name, body)
VALUES ('registry', '{record}', json_patch('{defaults}', '{overrides}'))
ON CONFLICT (kind, name) DO UPDATE
SET body = json_patch(json_patch(excluded.body, body), '{overrides}');
UPDATE outbox_meta SET body = json_set(body, '$.version', 2)
WHERE kind = 'registry' AND name = '{record}'
    AND json_extract(body, '$.version') IN (1, '{"$numberInt":"1"}', '{"$numberLong":"1"}');
