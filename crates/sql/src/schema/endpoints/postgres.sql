-- The webhooks that customers register. `secrets` and `events` are lists, separated by spaces.
CREATE TABLE IF NOT EXISTS {schema}"{table}" (
    id       varchar(255) COLLATE "C" PRIMARY KEY,
    tenant   varchar(63) COLLATE "C" NOT NULL,
    url      text NOT NULL,
    secrets  text NOT NULL,
    events   text NOT NULL DEFAULT '*',
    enabled  boolean NOT NULL DEFAULT true,
    revision varchar(64) NOT NULL DEFAULT ''
);
CREATE INDEX IF NOT EXISTS {table}_by_tenant ON {schema}"{table}" (tenant);
