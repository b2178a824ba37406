//! Enforces the retention: has the database expire finished rows, or else deletes them.

use std::{sync::Arc, time::Duration};

use futures::FutureExt;
use toa_outbox_core::{
    error::Result, model::retention::Retention, operations::Operation,
    telemetry::command::CliCommand, util::clock::next_tick,
};
use tokio::time::{Instant, sleep_until};

use crate::{pipeline::outbox_state::OutboxState, registry::RegistrySnapshot};

const MIN_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct Cleaner {
    pub(crate) outbox: Arc<OutboxState>,
    /// This instance's setting. A restored backup can bring back a shorter one in the manifest.
    pub(crate) configured: Option<Retention>,
    pub(crate) may_migrate: bool,
    pub(crate) operation: Operation,
}

impl Cleaner {
    pub(crate) async fn run(self) {
        let interval = self
            .outbox
            .quiet_period(self.outbox.interval())
            .max(MIN_INTERVAL);
        let mut applied = None;
        loop {
            if let Err(error) = self.apply(&mut applied).await {
                let init = CliCommand::init(self.outbox.table());
                let advice = format!("; ask an administrator to run `{init}`");
                self.operation.fail(&error, &advice);
            } else {
                self.operation.record(self.delete_all().await);
            }
            sleep_until(next_tick(Instant::now(), interval)).await;
            if !self.operation.is_failing() {
                self.outbox.wait_awake().await;
            }
        }
    }

    /// Passes the retention to the database, unless that was `applied` already. Startup goes on if
    /// the database refuses it, so this is what retries and reports the change.
    async fn apply(&self, applied: &mut Option<Retention>) -> Result<()> {
        if let Some(retention) = self.retention(&self.outbox.snapshot())
            && self.may_migrate
            && *applied != Some(retention)
        {
            self.outbox.store().set_retention(retention).await?;
            *applied = Some(retention);
        }
        Ok(())
    }

    /// Deletes the expired rows in batches, if the database does not expire them itself.
    async fn delete_all(&self) -> Result<()> {
        let Some(Retention::For(retention)) = self.retention(&self.outbox.snapshot()) else {
            return Ok(());
        };
        let store = self.outbox.store();
        if !store.has_expired(retention).await? {
            return Ok(());
        }

        let is_held = || {
            self.outbox
                .registry()
                .is_backfilling(self.outbox.table())
                .boxed()
        };

        // The cached retention may have just been raised.
        let load_current = || self.outbox.registry().load_routes(self.outbox.table());
        while let Some(Retention::For(retention)) = self.retention(&load_current().await?) {
            if !store.delete_expired(retention, is_held()).await? {
                break;
            }
        }
        Ok(())
    }

    /// Returns the longer of the stored and the configured retention, or `None` to leave the
    /// outbox alone.
    fn retention(&self, snapshot: &RegistrySnapshot) -> Option<Retention> {
        let table = self.outbox.table();
        snapshot.check_format(table).ok()?;
        let stored = snapshot.retention(table)?;

        Some(match (stored, self.configured.unwrap_or(stored)) {
            (Retention::For(stored), Retention::For(configured)) => {
                Retention::For(stored.max(configured))
            }
            _ => Retention::Forever,
        })
    }
}
