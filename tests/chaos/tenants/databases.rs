//! Creates, drops, backs up and restores the databases of tenants.

use test_support::{
    CliOutput, Fixture, OUTBOX, Store,
    sql::{Dump, run_script},
};

use crate::mongo_dump::MongoDump;

/// Starts the suffix of each tenant that is never dropped or restored.
pub const PERMANENT: &str = "permanent";

pub fn is_permanent(tenant: &str) -> bool {
    tenant.contains(PERMANENT)
}

/// Its methods take the suffix of a tenant's name.
pub struct Databases {
    pub home: Fixture,
    /// Creates an ordered outbox on PostgreSQL. That is much faster than `init` for each tenant.
    migration: Option<String>,
}

pub enum Backup {
    Mongo(MongoDump),
    Postgres(Dump),
}

impl Databases {
    /// Makes `home` the home of the tenants.
    pub async fn new(home: Fixture) -> Self {
        let mut migration = None;
        if !home.store.is_mongo() {
            let output = home.run(&["init", OUTBOX, "--ordered", "--print"]).await;
            migration = Some(output.stdout);
        }
        Self {
            home: home.with_tenants(),
            migration,
        }
    }

    /// Returns a tenant's outbox. All of them share the connections of the home.
    pub fn outbox(&self, suffix: &str) -> Fixture {
        match self.home.store {
            Store::Mongo(_) => self.home.tenant(suffix),
            Store::Sql(_) => {
                let table = format!("{}.{OUTBOX}", self.schema(suffix));
                self.home.sibling(&table)
            }
        }
    }

    fn schema(&self, suffix: &str) -> String {
        format!("\"{}\"", self.home.tenant_name(suffix))
    }

    /// Does nothing on MongoDB, where the first row creates a tenant.
    pub async fn create(&self, suffix: &str) {
        if let Some(migration) = &self.migration {
            let schema = self.schema(suffix);
            let script =
                format!("CREATE SCHEMA {schema}; SET LOCAL search_path = {schema}; {migration}");
            self.home.execute(&script).await;
        }
    }

    pub async fn remove(&self, suffix: &str) {
        match &self.home.store {
            Store::Mongo(_) => self.home.drop_tenant(suffix).await,
            // It can deadlock with a relay.
            Store::Sql(database) => run_script(database, &self.drop_statement(suffix)).await,
        }
    }

    fn drop_statement(&self, suffix: &str) -> String {
        format!("DROP SCHEMA {} CASCADE;", self.schema(suffix))
    }

    pub async fn back_up(&self, suffix: &str) -> Backup {
        let Store::Sql(database) = &self.home.store else {
            return Backup::Mongo(MongoDump::take(self.outbox(suffix).mongo()).await);
        };

        let mut command = database.postgres_tool("pg_dump");
        command.args(["--schema", &self.schema(suffix)]);
        let script = CliOutput::of(command).await.assert_code(0).stdout;
        Backup::Postgres(Dump(format!("{}\n{script}", self.drop_statement(suffix))))
    }

    pub async fn restore(&self, suffix: &str, backup: Backup) {
        match backup {
            Backup::Mongo(dump) => dump.restore(self.outbox(suffix).mongo()).await,
            Backup::Postgres(dump) => dump.restore(self.home.sql()).await,
        }
    }
}
