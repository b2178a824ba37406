//! Records when a `start = "now"` sink first ran.
//!
//! A discovering sidecar registers a sink for an outbox only when it finds a row there. Without
//! this record, a restart before that row would count as the first start and skip it.

use bson::{Bson, DateTime, Document, doc};

use super::{Registry, upsert};
use crate::error::Result;

pub(crate) struct FirstStart {
    /// By the server's clock.
    pub(crate) at: DateTime,
    /// The outboxes that had rows at this start and at every later one.
    pub(crate) non_empty_outboxes: Vec<String>,
}

impl FirstStart {
    /// Returns the time of the first start if `outbox` has no backlog to skip.
    pub(crate) fn before_first_row(&self, outbox: &str) -> Option<DateTime> {
        let has_backlog = self.non_empty_outboxes.iter().any(|name| name == outbox);
        (!has_backlog).then_some(self.at)
    }
}

impl Registry {
    /// Merges `start` into the stored record of `sink` and returns the result.
    ///
    /// The merge is idempotent, and can only make the sink skip fewer rows.
    pub(crate) async fn record_start(&self, sink: &str, start: &FirstStart) -> Result<FirstStart> {
        let current = doc! { "$literal": &start.non_empty_outboxes };
        let previous = doc! { "$ifNull": ["$nonEmptyOutboxes", &current] };
        let is_current = doc! { "$in": ["$$this", current] };
        let update = vec![doc! { "$set": {
            "at": { "$min": ["$at", start.at] },
            "nonEmptyOutboxes": { "$filter": { "input": previous, "cond": is_current } },
        } }];
        let stored = upsert(
            &self.sinks,
            "recording the start of a sink",
            id(sink),
            update,
        )
        .await?;
        let stored = stored.unwrap_or_default();
        // A damaged record skips nothing.
        let outboxes = stored.get_array("nonEmptyOutboxes").into_iter().flatten();
        Ok(FirstStart {
            at: stored.get_datetime("at").copied().unwrap_or(DateTime::MIN),
            non_empty_outboxes: outboxes.filter_map(Bson::as_str).map(Into::into).collect(),
        })
    }

    /// Deletes the record, so that the next start of `sink` counts as its first.
    pub(crate) async fn forget_start(&self, sink: &str) -> Result<()> {
        self.delete("removing a sink", id(sink)).await.map(drop)
    }
}

fn id(sink: &str) -> Document {
    doc! { "_id": { "firstStart": sink } }
}
