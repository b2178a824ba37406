-- The webhooks that customers register. `secrets` and `events` are lists, separated by spaces.
CREATE TABLE IF NOT EXISTS "{table}" (
    id       text NOT NULL PRIMARY KEY,
    tenant   text NOT NULL,
    url      text NOT NULL,
    secrets  text NOT NULL,
    events   text NOT NULL DEFAULT '*',
    enabled  integer NOT NULL DEFAULT 1,
    revision text NOT NULL DEFAULT ''
) STRICT;
CREATE INDEX IF NOT EXISTS {table}_by_tenant ON "{table}" (tenant);
