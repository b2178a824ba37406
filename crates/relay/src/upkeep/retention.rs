//! Enforces the retention: has the database expire finished rows, or else deletes them.

use std::{sync::Arc, time::Duration};

use futures::FutureExt;
use toa_outbox_core::{
    error::Result, model::retention::Retention, operations::Operation, store::StoreRef,
    telemetry::command::CliCommand, util::clock::next_tick,
};
use tokio::time::{Instant, sleep_until};

use crate::{
    pipeline::pump_timer::PumpTimer,
    registry::{RegistrySnapshot, cache::RegistryCache},
};

const MIN_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct Cleaner {
    pub(crate) store: StoreRef,
    pub(crate) registry: Arc<RegistryCache>,
    /// This instance's setting. A restored backup can bring back a shorter one in the manifest.
    pub(crate) configured: Option<Retention>,
    pub(crate) may_migrate: bool,
    pub(crate) timer: Arc<PumpTimer>,
    pub(crate) operation: Operation,
}

impl Cleaner {
    pub(crate) async fn run(self, interval: Duration) {
        let mut applied = None;
        loop {
            if let Err(error) = self.apply(&mut applied).await {
                let init = CliCommand::init(self.store.outbox());
                let advice = format!("; ask an administrator to run `{init}`");
                self.operation.fail(&error, &advice);
            } else {
                self.operation.record(self.delete_all().await);
            }
            sleep_until(next_tick(Instant::now(), interval.max(MIN_INTERVAL))).await;
            if !self.operation.is_failing() {
                self.timer.wait_awake().await;
            }
        }
    }

    /// Passes the retention to the database, unless that was `applied` already. Startup goes on if
    /// the database refuses it, so this is what retries and reports the change.
    async fn apply(&self, applied: &mut Option<Retention>) -> Result<()> {
        if let Some(retention) = self.retention(&self.registry.snapshot())
            && self.may_migrate
            && *applied != Some(retention)
        {
            self.store.set_retention(retention).await?;
            *applied = Some(retention);
        }
        Ok(())
    }

    /// Deletes the expired rows in batches, if the database does not expire them itself.
    async fn delete_all(&self) -> Result<()> {
        let Some(Retention::For(retention)) = self.retention(&self.registry.snapshot()) else {
            return Ok(());
        };
        if !self.store.has_expired(retention).await? {
            return Ok(());
        }

        let is_held = || {
            self.registry
                .registry
                .is_backfilling(self.store.outbox())
                .boxed()
        };

        // The cached retention may have just been raised.
        let mut snapshot = self.registry.refresh().await?;
        while let Some(Retention::For(retention)) = self.retention(&snapshot)
            && self.store.delete_expired(retention, is_held()).await?
        {
            snapshot = self.registry.fresh_snapshot().await?;
        }
        Ok(())
    }

    /// Returns the longer of the stored and the configured retention, or `None` to leave the
    /// outbox alone.
    fn retention(&self, snapshot: &RegistrySnapshot) -> Option<Retention> {
        let outbox = self.store.outbox();
        snapshot.check_format(outbox).ok()?;
        let stored = snapshot.retention(outbox)?;

        Some(match (stored, self.configured.unwrap_or(stored)) {
            (Retention::For(stored), Retention::For(configured)) => {
                Retention::For(stored.max(configured))
            }
            _ => Retention::Forever,
        })
    }
}
