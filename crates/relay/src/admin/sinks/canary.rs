//! Asks the relays for the canary of a paused sink, and waits for its result.
//!
//! A relay chooses the message, and sends it while the sink stays paused.
//!
//! See the [glossary](toa_outbox_core::glossary) for *canary*.

use std::time::{Duration, Instant};

use toa_outbox_core::{
    error::{Error, Result},
    model::{
        pause::{CanaryMessage, CanaryState},
        route::RouteId,
    },
    store::{StoreOptions, StoredId, backlog::RowFilter},
    telemetry::log::Escaped,
    util::clock::format_duration,
};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::Source;
use crate::{
    admin::{Terms, limits::POLL_INTERVAL},
    pipeline::canary::canary_outbox,
    registry::Registry,
};

const STAYS_PAUSED: &str = "so the sink stays paused with the same circuit id";

/// The test of one pause with a canary.
pub(super) struct Trial<'a> {
    pub(super) registry: &'a Registry,
    pub(super) sources: &'a [Source],
    pub(super) name: &'a str,
    pub(super) circuit: &'a str,
    pub(super) terms: &'static Terms,
}

impl Trial<'_> {
    /// Succeeds once the canary is delivered, the backlog turns out to have no message for the
    /// sink, or another process has resumed it. Never lifts the pause.
    pub(super) async fn run(&self, timeout: Duration, stop: &CancellationToken) -> Result<()> {
        let deadline = Instant::now() + timeout;
        self.registry
            .request_canary(self.name, self.circuit)
            .await?;

        while !stop.is_cancelled() {
            // Look at the backlog first, because a failed canary can empty it too.
            let is_empty = self.is_backlog_empty().await?;
            match self.registry.renew_canary(self.name, self.circuit).await? {
                None => return self.check_not_replaced().await,
                Some(CanaryState::Delivered) => return Ok(()),
                Some(CanaryState::Requested) if is_empty => return Ok(()),
                Some(CanaryState::Failed { message, error }) => {
                    return Err(self.failure(&message, &error).await?);
                }
                Some(CanaryState::Requested | CanaryState::Sending(_)) => {}
            }

            if Instant::now() >= deadline {
                let timeout = format_duration(timeout);
                let cause = format!("no canary was delivered within {timeout}");
                let remedy = "check that a relay of this release serves the sink, and read its log";
                return Err(self.give_up(&cause, remedy).await?);
            }
            sleep(POLL_INTERVAL).await;
        }
        Err(self.give_up("cancelled", "resume it when ready").await?)
    }

    async fn is_backlog_empty(&self) -> Result<bool> {
        let sources = self.sources.iter().filter(|it| !it.record.is_removed());
        for Source { store, .. } in sources {
            for filter in [RowFilter::OutstandingFor(self.name), RowFilter::New] {
                if store.stats(filter, 1).await?.rows > 0 {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Fails if the sink has a newer pause than the one that was tested.
    async fn check_not_replaced(&self) -> Result<()> {
        let Some(pause) = self.registry.load().await?.paused.remove(self.name) else {
            return Ok(());
        };
        Err(Error::action_failed(format!(
            "{}: paused again: {}; see `{}`",
            self.name, pause.reason, self.terms.status
        )))
    }

    /// Withdraws the request, and returns the error for that.
    async fn give_up(&self, cause: &str, remedy: &str) -> Result<Error> {
        let name = self.name;
        let state = self.registry.withdraw_canary(name, self.circuit).await?;

        let detail = match state {
            Some(CanaryState::Sending(message) | CanaryState::Failed { message, .. }) => {
                let row = Escaped(&message.row);
                format!("row {row} was the canary, see `{}`", self.terms.show)
            }
            Some(CanaryState::Requested | CanaryState::Delivered) | None => remedy.to_owned(),
        };
        Ok(Error::action_failed(format!(
            "{name}: {cause}, {STAYS_PAUSED}; {detail}"
        )))
    }

    /// Returns the error for a canary that has failed, with the present state of its row.
    async fn failure(&self, message: &CanaryMessage, error: &str) -> Result<Error> {
        let is_source = |source: &&Source| {
            canary_outbox(&source.database, source.store.outbox()) == message.outbox
        };
        let store = self.sources.iter().find(is_source).map_or_else(
            || {
                self.registry
                    .database()
                    .store(&message.outbox, StoreOptions::default())
            },
            |source| source.store.clone(),
        );
        let ids = StoredId::candidates(&message.row);
        let rows = store.summaries(&ids).await?;
        let row = rows.iter().find(|row| row.id == message.row);

        let canary = RouteId::new(self.name, &message.event_name);
        let fate = row.map_or("was deleted", |row| {
            let is_canary = |route| row.display_route(route) == canary;
            let skipped = row.skipped.iter().find(|entry| is_canary(&entry.route));

            if row.dead.iter().any(|entry| is_canary(&entry.route)) {
                "is now a dead letter, which needs a replay"
            } else if skipped.is_some_and(|entry| entry.waits_in().is_some()) {
                "waits for a consumer"
            } else if skipped.is_some() {
                "was skipped"
            } else {
                "stays in the backlog"
            }
        });

        Ok(Error::action_failed(format!(
            "{}: the canary failed, {STAYS_PAUSED}; row {} of {} {fate}: {error}; fix the cause, then \
             resume again",
            self.name,
            Escaped(&message.row),
            message.outbox,
        )))
    }
}
