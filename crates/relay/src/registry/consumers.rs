//! The partitions of a sink, such as exchanges, that have had a consumer or are unwanted.
//!
//! Running instances restore a name that disappears, unless it is `forgotten`.

mod overflow;

use std::collections::BTreeSet;

use bson::{Document, doc};
use serde::{Deserialize, Serialize};
use toa_outbox_core::error::Result;

use super::{
    Registry,
    records::{Lossless, Record, readable_fields},
};
use overflow::Overflow;

/// The most names in `consumed` and in `events`. Further ones go to `overflow`.
const MAX_NAMES: usize = 256;

/// Tell the two kinds of name apart in `overflow`.
const PARTITION: &str = "partition";
const EVENT: &str = "event";

/// What is known about the consumers of one sink: the document `{ _id: { consumers } }`. Only
/// `forgotten`, which operators write, has no size limit.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub struct ConsumerHistory {
    /// The partitions that have delivered a message.
    pub consumed: BTreeSet<String>,
    /// The full names of the events that a named partition has delivered.
    pub(crate) events: BTreeSet<String>,
    #[serde(skip_serializing_if = "Overflow::is_empty")]
    overflow: Overflow,
    /// The partitions that an operator has declared unwanted since their last delivery.
    pub(crate) forgotten: BTreeSet<String>,
}

/// The history of a sink that has none stored.
pub(super) static EMPTY_HISTORY: ConsumerHistory = ConsumerHistory {
    consumed: BTreeSet::new(),
    events: BTreeSet::new(),
    overflow: Overflow::EMPTY,
    forgotten: BTreeSet::new(),
};

impl Record for ConsumerHistory {
    /// Adds the lists that an earlier release did not store, and empties an unreadable history.
    fn open(document: Document) -> bson::error::Result<Lossless<Self>> {
        if let Ok(history) = Lossless::complete(document.clone()) {
            return Ok(history);
        }

        let mut history = Lossless::decode(readable_fields::<Self>(&document))?;
        *history = Self::default();
        Lossless::complete(history.encode())
    }
}

impl ConsumerHistory {
    /// Returns `true` if `partition` has had a consumer and, past [`MAX_NAMES`], for a few others.
    pub(crate) fn has_partition(&self, partition: &str) -> bool {
        (self.consumed.contains(partition) || self.overflow.contains(PARTITION, partition))
            && !self.forgotten.contains(partition)
    }

    /// Like [`has_partition`](Self::has_partition), for the full name of an event.
    pub(crate) fn has_event(&self, name: &str) -> bool {
        self.events.contains(name) || self.overflow.contains(EVENT, name)
    }

    /// Adds the consumers that an instance has `seen`, which makes them wanted again.
    pub(crate) fn add(&mut self, seen: &Self) {
        self.forgotten.retain(|name| !seen.consumed.contains(name));
        self.overflow.merge(&seen.overflow);

        for (kind, names, new) in [
            (PARTITION, &mut self.consumed, &seen.consumed),
            (EVENT, &mut self.events, &seen.events),
        ] {
            names.extend(new.iter().cloned());
            while names.len() > MAX_NAMES
                && let Some(name) = names.pop_last()
            {
                self.overflow.insert(kind, &name);
            }
        }
    }

    /// Returns the consumers that `stored` lacks, other than those that it has forgotten.
    pub(crate) fn missing_from(&self, stored: &Self) -> Self {
        let mut missing = self.clone();
        missing.forgotten.clear();
        missing
            .consumed
            .retain(|name| !stored.has_partition(name) && !stored.forgotten.contains(name));
        missing.events.retain(|name| !stored.has_event(name));
        if stored.overflow.covers(&self.overflow) {
            missing.overflow = Overflow::default();
        }
        missing
    }

    /// Adds `other` without limiting the number of names.
    pub(crate) fn extend(&mut self, other: Self) {
        self.consumed.extend(other.consumed);
        self.events.extend(other.events);
        self.overflow.merge(&other.overflow);
    }
}

pub(super) fn id(sink: &str) -> Document {
    doc! { "consumers": sink }
}

impl Registry {
    /// Adds what an instance has `seen` to the history of `sink`.
    pub(crate) async fn add_consumers(&self, sink: &str, seen: &ConsumerHistory) -> Result<()> {
        let operation = "recording a sink's consumers";
        self.upsert(operation, &id(sink), |history: &mut ConsumerHistory, _| {
            history.add(seen);
        })
        .await
    }

    /// Declares `partitions` of `sink` unwanted, and makes them count as never having had a
    /// consumer.
    pub(crate) async fn forget_consumers(
        &self,
        sink: &str,
        partitions: &BTreeSet<String>,
    ) -> Result<()> {
        let operation = "forgetting a sink's consumers";
        self.for_drivers()
            .upsert(operation, &id(sink), |history: &mut ConsumerHistory, _| {
                history.consumed.retain(|name| !partitions.contains(name));
                history.forgotten.extend(partitions.iter().cloned());
            })
            .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(prefix: &str, count: usize) -> BTreeSet<String> {
        (0..count)
            .map(|number| format!("shop.orders.{prefix}{number}"))
            .collect()
    }

    #[test]
    fn stored_history_is_capped_without_forgetting_a_consumer() {
        let seen = ConsumerHistory {
            consumed: names("placed", 10_000),
            events: names("placed", 10_000),
            ..ConsumerHistory::default()
        };
        let mut history = ConsumerHistory::open(doc! { "_id": id("amqp") }).unwrap();
        history.add(&seen);
        let stored = history.encode();

        let bytes = stored.to_vec().unwrap().len();
        assert!(bytes < 64 << 10, "{bytes}");

        let history: ConsumerHistory = bson::deserialize_from_document(stored).unwrap();
        assert_eq!(seen.missing_from(&history), ConsumerHistory::default());
        let mut mistaken = names("other", 10_000);
        mistaken.retain(|name| history.has_partition(name));
        assert!(mistaken.len() < 100, "{}", mistaken.len());
    }
}
