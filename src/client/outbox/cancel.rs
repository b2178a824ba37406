//! Cancellation of scheduled events.

use std::time::Duration;

use mongodb::ClientSession;
use toa_outbox_core::{error::Result, model::row::RowId};

use super::{Outbox, commit::require_transaction};
use crate::client::event::Cancellation;
use toa_outbox_mongodb::error::standalone_error;

impl Outbox {
    /// Cancels a scheduled event in the transaction that the caller has started on `session`.
    ///
    /// This is [`Transaction::cancel`](crate::Transaction::cancel) for users of
    /// [`append`](Self::append).
    ///
    /// # Errors
    ///
    /// Abort the transaction after [`Error::Store`](crate::Error::Store). Returns
    /// [`Error::Unsupported`](crate::Error::Unsupported) if `session` has no open transaction, and
    /// on a standalone server, which stores no rows.
    pub async fn cancel(&self, session: &mut ClientSession, id: &RowId) -> Result<Cancellation> {
        let inner = &self.inner;
        let store = &self.inner.store;
        if self.is_inline() {
            let reason = "stores no rows, so events cannot be cancelled";
            return Err(standalone_error(&inner.database, reason));
        }
        require_transaction(session, inner.database.name()).await?;

        // Promise success only if the row cannot become due while the transaction is open.
        let load = || store.max_transaction_duration();
        let margin = *inner.cancel_margin.get_or_try_init(load).await?;
        if store.delete_scheduled(session, id, margin).await? {
            return Ok(Cancellation::Cancelled);
        }

        // The commit still prevents the delivery of a row that is due within the margin.
        store.delete_scheduled(session, id, Duration::ZERO).await?;
        Ok(Cancellation::MayBeDelivered)
    }
}
