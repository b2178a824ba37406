//! Deletes finished rows once their retention is over, where the database does not do so itself.

use std::{sync::Arc, time::Duration};

use tokio::time::{Instant, sleep_until};

use super::{operations::Operation, registry::RegistryCache};
use crate::{
    error::Result,
    model::{clock::next_tick, retention::Retention},
    store::{StoreRef, registry::RegistrySnapshot},
};

const MIN_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Cleaner {
    pub(super) store: StoreRef,
    pub(super) registry: Arc<RegistryCache>,
    /// This instance's setting. A restored backup can bring back a shorter one in the manifest.
    pub(super) configured: Option<Retention>,
    pub(super) operation: Operation,
}

impl Cleaner {
    pub(super) async fn run(self, interval: Duration) {
        loop {
            let result = self.delete_all().await;
            self.operation.set_error(result.as_ref().err());
            sleep_until(next_tick(Instant::now(), interval.max(MIN_INTERVAL))).await;
        }
    }

    async fn delete_all(&self) -> Result<()> {
        match self.retention(&self.registry.snapshot()) {
            Some(retention) if self.store.has_expired(retention).await? => {}
            _ => return Ok(()),
        }
        // The cached retention may have just been raised.
        let mut snapshot = self.registry.refresh().await?;
        while let Some(retention) = self.retention(&snapshot)
            && self.store.delete_expired(retention).await?
        {
            snapshot = self.registry.fresh_snapshot().await?;
        }
        Ok(())
    }

    /// Returns the longer of the stored and the configured retention, or `None` to keep all rows.
    fn retention(&self, snapshot: &RegistrySnapshot) -> Option<Duration> {
        let collection = self.store.collection();
        snapshot.check_format(collection).ok()?;
        let stored = snapshot.retention(collection)?;
        match (stored, self.configured.unwrap_or(stored)) {
            (Retention::For(stored), Retention::For(configured)) => Some(stored.max(configured)),
            _ => None,
        }
    }
}
