//! The partitions of a sink, such as exchanges, that have had a consumer.
//!
//! ```js
//! {
//!   _id: { consumers: sink },
//!   consumed: [partition], events: [name], awaited: [partition], forgotten: [partition],
//! }
//! ```
//!
//! Running instances restore a name that disappears from a list, unless it is `forgotten`.

use std::collections::BTreeSet;

use bson::{Bson, Document, doc};

use super::{
    ConsumerHistory, Registry, RegistrySnapshot,
    edit::{EditResult, array},
};
use crate::error::Result;

pub(super) fn id(sink: &str) -> Document {
    doc! { "consumers": sink }
}

impl RegistrySnapshot {
    pub(crate) fn consumers(&self, sink: &str) -> &ConsumerHistory {
        static EMPTY: ConsumerHistory = ConsumerHistory {
            consumed: BTreeSet::new(),
            events: BTreeSet::new(),
            awaited: BTreeSet::new(),
            forgotten: BTreeSet::new(),
        };
        self.consumers.get(sink).unwrap_or(&EMPTY)
    }
}

impl Registry {
    /// Adds what an instance has `seen` to the history of `sink`.
    pub(crate) async fn add_consumers(&self, sink: &str, seen: &ConsumerHistory) -> Result<()> {
        self.upsert("recording a sink's consumers", &id(sink), |stored, _| {
            remove_names(stored, "forgotten", &seen.consumed)?;
            add_names(stored, "consumed", &seen.consumed)?;
            add_names(stored, "events", &seen.events)?;
            add_names(stored, "awaited", &seen.awaited)
        })
        .await
    }

    /// Makes `partitions` of `sink` count as never having had a consumer.
    pub(crate) async fn forget_consumers(&self, sink: &str, partitions: &[String]) -> Result<()> {
        let partitions = partitions.iter().cloned().collect();
        self.upsert("forgetting a sink's consumers", &id(sink), |stored, _| {
            remove_names(stored, "consumed", &partitions)?;
            remove_names(stored, "awaited", &partitions)?;
            add_names(stored, "forgotten", &partitions)
        })
        .await
    }
}

fn add_names(stored: &mut Document, field: &'static str, names: &BTreeSet<String>) -> EditResult {
    remove_names(stored, field, names)?;
    array(stored, field)?.extend(names.iter().map(Bson::from));
    Ok(())
}

fn remove_names(
    stored: &mut Document,
    field: &'static str,
    names: &BTreeSet<String>,
) -> EditResult {
    array(stored, field)?.retain(|name| name.as_str().is_none_or(|name| !names.contains(name)));
    Ok(())
}
