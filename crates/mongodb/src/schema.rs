//! The entry points for an outbox's indexes, validator, shard key and privileges.

pub(super) mod access;
pub(super) mod catalog;
mod counters;
pub(super) mod ddl;
pub(super) mod drift;
mod hazards;
mod install;
mod legacy_uuids;
pub(super) mod operators;
mod retention;
pub(super) mod sharding;
mod validation;

use async_trait::async_trait;
use toa_outbox_core::{
    error::Result,
    model::retention::Retention,
    settings::Settings,
    store::{FinishedRows, Hazard, InitOptions, RelayRole, Schema, check::Drift},
};

use super::collection::MongoStore;
use access::WriteKind;

#[async_trait]
impl Schema for MongoStore {
    async fn check_access(&self, role: RelayRole) -> Result<()> {
        let write = match role {
            RelayRole::Embedded => WriteKind::Upsert,
            RelayRole::Declaring | RelayRole::Discovering => WriteKind::Update,
        };
        access::check(&self.database(), &self.collection, write).await
    }

    async fn ensure_keys(&self, settings: &Settings) -> Result<()> {
        access::check(&self.database(), self.counters().name(), WriteKind::Upsert).await?;
        // The `insert` privilege, which the counters need anyway, also allows creating them.
        if settings.auto_migrate {
            self.create_counters().await?;
        }
        Ok(())
    }

    async fn init(&self, options: InitOptions) -> Result<Option<String>> {
        self.create().await?;
        if options.ordered {
            self.create_counters().await?;
        }
        self.raise_counters().await.map(|()| None)
    }

    async fn create_key_index(&self) -> Result<()> {
        let result = self.create_indexes(vec![ddl::history_index()]).await;
        result.map_err(|error| self.error("creating the key index", error))
    }

    async fn shard(&self, ordered_sink: Option<&str>, with_keys: bool) -> Result<()> {
        self.shard_by_id(ordered_sink).await?;
        if with_keys {
            let counters = Self::open(self.db.clone(), self.counters().name());
            counters.shard_by_id(None).await?;
        }
        Ok(())
    }

    async fn drift(&self, retention: Option<Retention>) -> Result<Vec<Drift>> {
        let schema = self.schema_drift(retention).await?;
        let mut drift: Vec<_> = schema
            .iter()
            .map(|drift| drift.report(&self.collection))
            .collect();

        drift.extend(self.counter_drift().await?);
        drift.extend(self.legacy_uuid_drift().await?);
        Ok(drift)
    }

    async fn check_sharding(&self, ordered_sink: Option<&str>) -> Result<()> {
        Self::check_sharding(self, ordered_sink).await
    }

    async fn ensure_schema(&self, auto_migrate: bool, role: RelayRole) -> Result<()> {
        self.install(auto_migrate, role).await
    }

    async fn hazards(&self) -> Result<Vec<Hazard>> {
        self.find_hazards().await
    }

    async fn finished_rows(&self) -> Result<FinishedRows> {
        self.read_finished_rows().await
    }

    async fn set_retention(&self, retention: Retention) -> Result<()> {
        self.update_ttl_index(retention).await
    }
}
