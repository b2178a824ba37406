-- The webhooks that customers register. `secrets` and `events` are lists, separated by spaces.
CREATE TABLE IF NOT EXISTS {schema}`{table}` (
    id       varchar(255) PRIMARY KEY,
    tenant   varchar(63) NOT NULL,
    url      text NOT NULL,
    secrets  text NOT NULL,
    events   text NOT NULL DEFAULT ('*'),
    enabled  boolean NOT NULL DEFAULT true,
    revision varchar(64) NOT NULL DEFAULT '',
    KEY {table}_by_tenant (tenant)
) ENGINE InnoDB /*!80017 COLLATE utf8mb4_0900_bin */ /*M! COLLATE utf8mb4_nopad_bin */;
