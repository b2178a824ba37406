//! The entry points for an outbox's indexes, validator, shard key and privileges.

pub(crate) mod access;
pub(crate) mod catalog;
pub(crate) mod counters;
pub(crate) mod ddl;
pub(crate) mod drift;
pub(crate) mod hazards;
mod install;
pub(crate) mod retention;
pub(crate) mod sharding;

use async_trait::async_trait;

use super::collection::MongoStore;
use crate::{
    error::Result,
    model::retention::Retention,
    settings::Settings,
    store::{FinishedRows, Hazard, InitOptions, RelayRole, Schema, Store, check::Drift},
};
use access::WriteKind;
use counters::KeyCounters;

#[async_trait]
impl Schema for MongoStore {
    async fn check_access(&self, role: RelayRole) -> Result<()> {
        let write = match role {
            RelayRole::Embedded => WriteKind::Upsert,
            RelayRole::Declaring | RelayRole::Discovering => WriteKind::Update,
        };
        access::check(&self.database(), self.collection(), write).await
    }

    async fn ensure_keys(&self, settings: &Settings) -> Result<()> {
        KeyCounters::new(self).prepare(settings).await
    }

    async fn init(&self, options: InitOptions) -> Result<Option<String>> {
        self.create().await?;
        if options.ordered {
            KeyCounters::new(self).create().await?;
        }
        self.raise_counters().await.map(|()| None)
    }

    async fn shard(&self, ordered_sink: Option<&str>, with_keys: bool) -> Result<()> {
        self.shard_by_id(ordered_sink).await?;
        if with_keys {
            KeyCounters::new(self).shard().await?;
        }
        Ok(())
    }

    async fn drift(&self, retention: Option<Retention>) -> Result<Vec<Drift>> {
        let drift = self.schema_drift(retention).await?;
        let drift = drift.iter().map(|it| it.report(self.collection()));
        Ok(drift.chain(self.counter_drift().await?).collect())
    }

    async fn check_sharding(&self, ordered_sink: Option<&str>) -> Result<()> {
        Self::check_sharding(self, ordered_sink).await
    }

    async fn ensure_schema(&self, auto_migrate: bool, _: RelayRole) -> Result<()> {
        Self::ensure_schema(self, auto_migrate).await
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
