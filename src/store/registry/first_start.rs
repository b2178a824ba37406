//! Remembers when a `start = "now"` sink first ran.
//!
//! A discovering sidecar registers a sink for an outbox only when it finds a row there. Without
//! this record, a restart before that row would count as the first start and skip it.

use std::collections::HashSet;

use bson::{Bson, DateTime, doc};

use super::{Registry, first_start_id, upsert};
use crate::error::Result;

/// The state of the database when a sink first ran.
pub(crate) struct FirstStart {
    at: DateTime,
    non_empty_outboxes: HashSet<String>,
}

impl FirstStart {
    /// Returns the time of the first start if `outbox` had no rows then, and so no backlog to skip.
    pub(crate) fn before_first_row(&self, outbox: &str) -> Option<DateTime> {
        (!self.non_empty_outboxes.contains(outbox)).then_some(self.at)
    }
}

impl Registry {
    /// Records this start as the first one of `sink`, unless there is a record already. Returns
    /// the stored record.
    pub(crate) async fn record_first_start(
        &self,
        sink: &str,
        at: DateTime,
        non_empty_outboxes: &[String],
    ) -> Result<FirstStart> {
        let update = doc! { "$setOnInsert": { "at": at, "nonEmptyOutboxes": non_empty_outboxes } };
        let action = "recording the first start of a sink";
        let stored = upsert(&self.sinks, action, first_start_id(sink), update).await?;
        let stored = stored.unwrap_or_default();
        // A damaged record skips nothing.
        let outboxes = stored.get_array("nonEmptyOutboxes").into_iter().flatten();
        Ok(FirstStart {
            at: stored.get_datetime("at").copied().unwrap_or(DateTime::MIN),
            non_empty_outboxes: outboxes.filter_map(Bson::as_str).map(Into::into).collect(),
        })
    }
}
