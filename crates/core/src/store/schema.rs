//! The tables, indexes and privileges of an outbox.

use std::time::Duration;

use async_trait::async_trait;

use super::{
    RelayRole, Store,
    check::{Drift, Writers},
    migration,
};
use crate::{
    error::Result, model::retention::Retention, settings::Settings, telemetry::command::CliCommand,
};

/// Creates, migrates and verifies one outbox.
#[async_trait]
pub trait Schema: Send + Sync {
    /// Fails if the user lacks a privilege that `role` needs on the outbox, which may not exist.
    async fn check_access(&self, role: RelayRole) -> Result<()>;

    /// Fails if the outbox is sharded in a way that the relay does not support. `ordered_sink` is
    /// one of its sinks with commit or audit order. Call this only if the database
    /// [is sharded](super::database::Capabilities::is_sharded).
    async fn check_sharding(&self, _ordered_sink: Option<&str>) -> Result<()> {
        Ok(())
    }

    /// Fails if the outbox has an earlier format, which cannot be used until [`init`](Self::init)
    /// has upgraded it. The outbox need not exist.
    async fn check_format(&self) -> Result<()> {
        Ok(())
    }

    /// Prepares the outbox at startup. With `auto_migrate`, creates it and any missing indexes,
    /// except that discovery creates no outbox, and runs no DDL on SQL. Safe to run concurrently.
    /// Missing privileges are logged as a warning rather than returned.
    ///
    /// Without `auto_migrate`, this only checks the outbox, and changes nothing.
    async fn ensure_schema(&self, auto_migrate: bool, role: RelayRole) -> Result<()>;

    /// Prepares the key counters for the writer of an ordered outbox. Runs before
    /// [`ensure_schema`](Self::ensure_schema), so the outbox may not exist yet.
    async fn ensure_keys(&self, settings: &Settings) -> Result<()>;

    /// Creates whatever the outbox lacks of the latest format. Idempotent. Fails if its name is
    /// taken by something that is not an outbox.
    ///
    /// Returns the account that must be kept, if every insert runs triggers as that account.
    async fn init(&self, options: InitOptions) -> Result<Option<String>>;

    /// Creates the optional index of the finished rows by key, which only searches use. Idempotent.
    async fn create_key_index(&self) -> Result<()>;

    /// Returns who can write to the outbox, if the database can tell.
    async fn writers(&self) -> Result<Option<Writers>> {
        Ok(None)
    }

    /// Shards the outbox and, if `with_keys`, its key counters. Otherwise like
    /// [`check_sharding`](Self::check_sharding).
    async fn shard(&self, _ordered_sink: Option<&str>, _with_keys: bool) -> Result<()> {
        Ok(())
    }

    /// Compares the outbox with what [`init`](Self::init) creates. A `retention` of `None` accepts
    /// any that the server applies.
    async fn drift(&self, retention: Option<Retention>) -> Result<Vec<Drift>>;

    /// Returns the tables whose inserts `init --from` copied to the outbox, and whose trigger is
    /// now missing or disabled.
    async fn detached_sources(&self) -> Result<Vec<String>> {
        Ok(Vec::new())
    }

    /// Returns what can delete unfinished rows, as far as the user may read the catalog. The outbox
    /// need not exist.
    async fn hazards(&self) -> Result<Vec<Hazard>>;

    /// Looks for what an outbox without a manifest has retained.
    async fn finished_rows(&self) -> Result<FinishedRows>;

    /// Makes the server delete finished rows after `retention`, if it can do that itself.
    async fn set_retention(&self, _retention: Retention) -> Result<()> {
        Ok(())
    }

    /// Compares the index of deliveries with the rows, unless the server maintains it. Returns the
    /// number of rows that it repaired, and waits for `pause` after each page that needed no
    /// repair.
    async fn repair_index(&self, _pause: Duration) -> Result<usize> {
        Ok(0)
    }
}

/// Like [`Schema::set_retention`], but only warns if the server refuses. `check` and running relays
/// report the difference.
pub async fn try_set_retention(store: &dyn Store, retention: Retention) -> Result<()> {
    match store.set_retention(retention).await {
        Err(error) if error.is_refused() => {
            let init = CliCommand::init(store.outbox());
            tracing::warn!(
                outbox = store.name(),
                %error,
                "cannot apply the retention; ask an administrator to run `{init}`"
            );
            Ok(())
        }
        result => result,
    }
}

/// A property of an outbox that lets the database delete unfinished rows. We never change it.
#[derive(Debug)]
pub struct Hazard {
    pub cause: String,
    pub remedy: String,
}

/// What an outbox without a manifest reveals about its retention.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FinishedRows {
    /// It has no finished rows.
    None,
    /// The server deletes its finished rows already.
    Expiring(Retention),
    /// It may have finished rows, which nothing deletes.
    Retained,
}

/// What the DDL for a migration tool includes.
pub struct DdlOptions<'a> {
    pub migrations: &'a [migration::Migration],
    pub ordered: bool,
    pub key_index: bool,
    /// The inbox table, as `[schema.]table`. Its default schema is that of the outboxes.
    pub inbox: Option<&'a str>,
    /// The tables of endpoints. Each comes with its two outboxes.
    pub endpoints: &'a [String],
    /// The name for an outbox that has none yet. It must be
    /// [valid](crate::routing::naming::is_valid_name).
    pub name: Option<&'a str>,
    /// `None` keeps the current retention, or uses the default for a new outbox.
    pub retention: Option<Retention>,
}

#[derive(Clone, Copy)]
pub struct InitOptions {
    /// What to apply first to an existing outbox.
    pub migrations: &'static [migration::Migration],
    /// Whether to create the key counters too.
    pub ordered: bool,
    /// The limit on the size of the unfinished rows, if the database
    /// [enforces one](super::database::Capabilities::can_limit_size). `u64::MAX` removes it, and
    /// `None` keeps it.
    pub max_size: Option<u64>,
}
