//! Claims and reports the canary of a paused sink, which shows whether the sink can be resumed.
//!
//! An operator's command stores a request in the registry. In every instance and outbox, each
//! source that has a message which may go first tries to claim the request, and only one succeeds.
//! It sends the message, records the outcome in the row like any other, and then reports it. The
//! sink stays paused throughout, until the command has seen a delivery.
//!
//! See the [glossary](toa_outbox_core::glossary) for *canary*.

use toa_outbox_core::{
    error::Result,
    model::{
        pause::{CanaryId, CanaryMessage},
        row::RowId,
    },
    sink::Outcome,
    store::{DatabaseRef, sanitize_error},
    telemetry::log::Escaped,
};

use super::{driver::Driver, outbox_state::OutboxState};

/// Returns how a request names the `table` of its canary. All tenants share one request.
pub(crate) fn canary_outbox(database: &DatabaseRef, table: &str) -> String {
    let tenancy = database.tenancy();
    tenancy.map_or_else(|| table.to_owned(), |it| it.tenant.qualify(table))
}

/// The right to [send](Driver::acquire_canary) one message to a paused sink.
pub(crate) struct Canary<'a> {
    outbox: &'a OutboxState,
    driver: &'a Driver,
    id: CanaryId,
    row: String,
}

impl<'a> Canary<'a> {
    /// Claims the request `id` for the message of `row` with `event_name`. Returns `None` if
    /// another source was first, or the request has ended.
    pub(crate) async fn claim(
        outbox: &'a OutboxState,
        driver: &'a Driver,
        id: CanaryId,
        row: &RowId,
        event_name: &str,
    ) -> Result<Option<Self>> {
        // Stop the other sources. If the request stays open, the next refresh brings it back.
        driver.set_canary_request(None);

        let registry = outbox.registry();
        let message = CanaryMessage {
            outbox: canary_outbox(registry.database(), outbox.table()),
            row: row.to_string(),
            event_name: event_name.to_owned(),
        };
        let is_claimed = registry.claim_canary(driver.name(), &id, &message).await?;
        Ok(is_claimed.then_some(Self {
            outbox,
            driver,
            id,
            row: message.row,
        }))
    }

    /// Reports `outcome` to the operator. The row must already have recorded it.
    pub(crate) async fn finish(self, outcome: &Outcome) -> Result<()> {
        let error = if *outcome == Outcome::Unroutable {
            Some(sanitize_error("no queue is bound (returned by the broker)"))
        } else {
            outcome.error().map(|reason| sanitize_error(reason))
        };

        let sink = self.driver.name();
        tracing::info!(
            sink,
            outbox = self.outbox.name(),
            row = %Escaped(&self.row),
            reason = error.as_deref(),
            "canary finished"
        );
        let registry = self.outbox.registry();
        registry
            .finish_canary(sink, &self.id, error.as_deref())
            .await
    }
}
