//! Tracks which partitions and events of a sink have had a consumer. Performs no I/O.

use std::collections::BTreeSet;

use hashbrown::HashMap;

use crate::{registry::ConsumerHistory, routing::message::Message, sink::Outcome};

/// What the registry has stored, and what this instance has seen since. See [`ConsumerHistory`].
#[derive(Default)]
pub(super) struct Consumers {
    consumed: Names,
    events: Names,
    awaited: Names,
    forgotten: BTreeSet<String>,
}

/// Each name has `true` once the registry has stored it.
#[derive(Default)]
struct Names(HashMap<String, bool>);

impl Consumers {
    pub(super) fn has_had_consumer(&self, partition: &str) -> bool {
        self.consumed.0.contains_key(partition)
    }

    /// Records the delivered messages of a batch. Returns `true` if there is something new to
    /// store.
    pub(super) fn on_batch(&mut self, batch: &[Message], outcomes: &[Outcome]) -> bool {
        let mut has_news = false;
        let mut previous = None;
        for (message, outcome) in batch.iter().zip(outcomes) {
            // Neighbours are usually alike, and recording one allocates.
            let kind = Some((message.label(), message.component(), message.partition()));
            if *outcome != Outcome::Delivered || kind == previous {
                continue;
            }

            previous = kind;
            if self.on_delivered(message) {
                has_news = true;
            }
        }
        has_news
    }

    /// Records a delivered message. Returns `true` if there is something new to store.
    fn on_delivered(&mut self, message: &Message) -> bool {
        let partition = message.partition();
        let is_new_event = !partition.is_empty() && self.events.insert(&message.full_name());
        self.consumed.insert(partition) || is_new_event
    }

    /// Records a skipped message. Returns `true` if there is something new to store.
    pub(super) fn on_skipped(&mut self, message: &Message) -> bool {
        self.events.0.contains_key(&message.full_name())
            && !self.forgotten.contains(message.partition())
            && self.awaited.insert(message.partition())
    }

    /// Adopts the registry's history. A name that it has lost becomes unstored again.
    pub(super) fn sync(&mut self, history: &ConsumerHistory) {
        self.forgotten.clone_from(&history.forgotten);
        self.consumed.mark_unstored(&history.forgotten);
        self.awaited.mark_unstored(&history.forgotten);
        self.events.mark_unstored(&BTreeSet::new());
        self.mark_stored(history);
    }

    pub(super) fn unstored(&self) -> ConsumerHistory {
        ConsumerHistory {
            consumed: self.consumed.unstored(),
            events: self.events.unstored(),
            awaited: self.awaited.unstored(),
            forgotten: BTreeSet::new(),
        }
    }

    pub(super) fn mark_stored(&mut self, history: &ConsumerHistory) {
        self.consumed.mark_stored(&history.consumed);
        self.events.mark_stored(&history.events);
        self.awaited.mark_stored(&history.awaited);
    }
}

impl Names {
    /// Returns `true` if `name` is new.
    fn insert(&mut self, name: &str) -> bool {
        !self.0.contains_key(name) && self.0.insert(name.to_owned(), false).is_none()
    }

    /// Also removes the names that were `forgotten` after they were stored.
    fn mark_unstored(&mut self, forgotten: &BTreeSet<String>) {
        self.0
            .retain(|name, is_stored| !(std::mem::take(is_stored) && forgotten.contains(name)));
    }

    fn mark_stored(&mut self, names: &BTreeSet<String>) {
        self.0.extend(names.iter().map(|name| (name.clone(), true)));
    }

    fn unstored(&self) -> BTreeSet<String> {
        self.0
            .iter()
            .filter(|(_, is_stored)| !**is_stored)
            .map(|(name, _)| name.clone())
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sink::fixtures::message;

    fn message_to(partition: &str) -> Message {
        let mut message = message("a", "{}");
        message.partition = Some(partition.into());
        message
    }

    #[test]
    fn lost_history_is_restored_unless_it_was_forgotten() {
        let mut consumers = Consumers::default();
        consumers.mark_stored(&ConsumerHistory {
            consumed: ["lost".into(), "gone".into()].into(),
            ..ConsumerHistory::default()
        });
        assert!(consumers.on_delivered(&message_to("back")));
        assert!(!consumers.on_delivered(&message_to("lost")));

        consumers.sync(&ConsumerHistory {
            consumed: ["remote".into()].into(),
            forgotten: ["gone".into(), "back".into()].into(),
            ..ConsumerHistory::default()
        });
        assert!(consumers.unstored().consumed.iter().eq(["back", "lost"]));
        assert!(consumers.has_had_consumer("remote") && !consumers.has_had_consumer("gone"));
    }

    #[test]
    fn partition_is_awaited_once_its_event_has_had_a_consumer() {
        let mut consumers = Consumers::default();
        consumers.forgotten.insert("gone".into());
        assert!(!consumers.on_skipped(&message_to("new")));

        consumers.on_delivered(&message_to("old"));
        assert!(consumers.on_skipped(&message_to("new")));
        assert!(!consumers.on_skipped(&message_to("gone")));
    }
}
