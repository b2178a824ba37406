//! The partitions of a sink, such as exchanges, that have had a consumer.
//!
//! ```js
//! { _id: { consumers: sink }, consumed: [partition], forgotten: [partition] }
//! ```
//!
//! Running instances restore a partition that disappears from `consumed`, unless it is `forgotten`.

use std::collections::BTreeSet;

use bson::{Bson, Document, doc};
use serde::Deserialize;

use super::{
    Registry, RegistrySnapshot,
    edit::{EditResult, array},
};
use crate::error::Result;

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct ConsumerHistory {
    /// The partitions that have delivered a message.
    pub(crate) consumed: BTreeSet<String>,
    /// The partitions that an operator has declared to have no consumers since then.
    pub(crate) forgotten: BTreeSet<String>,
}

pub(super) fn id(sink: &str) -> Document {
    doc! { "consumers": sink }
}

impl RegistrySnapshot {
    pub(crate) fn consumers(&self, sink: &str) -> &ConsumerHistory {
        static EMPTY: ConsumerHistory = ConsumerHistory {
            consumed: BTreeSet::new(),
            forgotten: BTreeSet::new(),
        };
        self.consumers.get(sink).unwrap_or(&EMPTY)
    }
}

impl Registry {
    /// Records that `partitions` of `sink` have delivered a message.
    pub(crate) async fn add_consumers(&self, sink: &str, partitions: &[String]) -> Result<()> {
        self.upsert("recording a sink's consumers", &id(sink), |stored, _| {
            move_names(stored, partitions, "forgotten", "consumed")
        })
        .await
    }

    /// Makes `partitions` of `sink` count as never having had a consumer.
    pub(crate) async fn forget_consumers(&self, sink: &str, partitions: &[String]) -> Result<()> {
        self.upsert("forgetting a sink's consumers", &id(sink), |stored, _| {
            move_names(stored, partitions, "consumed", "forgotten")
        })
        .await
    }
}

fn move_names(
    stored: &mut Document,
    names: &[String],
    from: &'static str,
    to: &'static str,
) -> EditResult {
    let names = Vec::from_iter(names.iter().map(Bson::from));
    for field in [from, to] {
        array(stored, field)?.retain(|name| !names.contains(name));
    }
    array(stored, to)?.extend(names);
    Ok(())
}
