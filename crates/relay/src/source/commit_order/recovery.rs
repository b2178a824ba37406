//! Recovery after the change stream's history was lost, because the oplog rolled over or the
//! collection was dropped. Outstanding rows can then be delivered only in id order.

use toa_outbox_core::{error::Result, util::clock::LEASE_CHECK_INTERVAL};
use tokio::time::sleep;

use super::{Owner, StopReason};
use crate::registry::cursors::{Cursor, Recovery};

impl Owner<'_> {
    /// Resets the cursor to deliver the backlog in id order, then stream from now. If
    /// there are any, also records `reason` as the cause of the lost order, and pauses a sink that
    /// must not continue out of order without an operator's approval (an audit sink).
    ///
    /// Fails with `Superseded` if another instance has taken over the cursor.
    pub(super) async fn recover(
        &self,
        cursor: &mut Cursor,
        reason: &str,
    ) -> Result<(), StopReason> {
        let stream = self.stream;
        let outbox = stream.outbox.name();
        let sink = stream.driver().name();
        let routes = stream.route_ids();
        let pauses = stream.order.pauses_on_order_loss;
        let recovery = stream.cursors.recover(cursor, &routes, reason, pauses);

        match recovery.await?.ok_or(StopReason::Superseded)? {
            // No row was outstanding, or the loss of order has been recorded before.
            Recovery::Restarted => tracing::info!(
                outbox,
                sink,
                reason,
                "cannot resume the change stream, restarting it"
            ),
            Recovery::OutOfOrder => tracing::error!(
                outbox,
                sink,
                reason,
                "commit order was lost, delivering the backlog in id order"
            ),
            Recovery::Paused => tracing::error!(
                outbox,
                sink,
                reason,
                "commit order was lost, sink paused; `toa-outbox status` shows how to resume it in \
                 id order"
            ),
        }
        Ok(())
    }

    /// Waits until an operator has resumed an audit sink that lost its order, or asks for a canary.
    ///
    /// The driver's pause state is not enough, because it lags behind the registry.
    pub(super) async fn wait_for_operator(&self, cursor: &Cursor) -> Result<(), StopReason> {
        if !self.stream.order.pauses_on_order_loss || !cursor.is_out_of_order() {
            return Ok(());
        }

        let registry = self.stream.outbox.registry_cache();
        let sink = self.stream.driver().name();
        registry.refresh().await?;
        self.stream.operation.set_error(None);

        // A driver that has the request is paused, so it sends nothing else.
        let has_canary = || {
            let request = self.stream.driver().canary_request();
            request.is_some() && request.as_ref() == registry.snapshot().canary_requests.get(sink)
        };
        let resumed = async {
            while registry.snapshot().paused.contains_key(sink) && !has_canary() {
                sleep(LEASE_CHECK_INTERVAL).await;
            }
        };
        let lost_at = cursor
            .order_loss
            .as_ref()
            .map(|loss| loss.at.timestamp_millis());
        self.wait(lost_at, resumed).await
    }
}
