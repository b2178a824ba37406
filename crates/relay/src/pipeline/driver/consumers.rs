//! Tracks which partitions and events of a sink have had a consumer. Performs no I/O.

use toa_outbox_core::{routing::message::Message, sink::Outcome};

use crate::registry::ConsumerHistory;

#[derive(Default)]
pub(super) struct Consumers {
    /// What the registry has.
    stored: ConsumerHistory,
    /// What this instance has seen since, and what the registry has lost.
    unstored: ConsumerHistory,
}

impl Consumers {
    pub(super) fn has_had_consumer(&self, partition: &str) -> bool {
        self.stored.has_partition(partition) || self.unstored.has_partition(partition)
    }

    /// Returns `true` if an operator has declared `partition` unwanted since its last delivery.
    pub(super) fn is_forgotten(&self, partition: &str) -> bool {
        self.stored.forgotten.contains(partition) && !self.unstored.consumed.contains(partition)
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
        let event = message.full_name();

        let is_new_event = !partition.is_empty()
            && !self.stored.has_event(&event)
            && self.unstored.events.insert(event);
        let is_new_partition = !self.stored.has_partition(partition)
            && self.unstored.consumed.insert(partition.into());
        is_new_event || is_new_partition
    }

    /// Adopts the registry's history. A name that it has lost becomes unstored again.
    pub(super) fn sync(&mut self, history: &ConsumerHistory) {
        self.unstored.extend(self.stored.missing_from(history));
        self.stored.clone_from(history);
    }

    pub(super) fn unstored(&self) -> ConsumerHistory {
        self.unstored.clone()
    }

    pub(super) fn mark_stored(&mut self, history: &ConsumerHistory) {
        self.stored.add(history);
        self.unstored = self.unstored.missing_from(history);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use toa_outbox_core::sink::fixtures::message;

    fn message_to(partition: &str) -> Message {
        let mut message = message("a", "{}");
        message.partition = Some(partition.into());
        message
    }

    #[test]
    fn lost_history_is_restored_unless_it_was_forgotten() {
        let mut consumers = Consumers::default();
        let mut history = ConsumerHistory::default();
        history.consumed = ["lost".into(), "gone".into()].into();
        consumers.mark_stored(&history);
        assert!(consumers.on_delivered(&message_to("back")));
        assert!(!consumers.on_delivered(&message_to("lost")));

        history.consumed = ["remote".into()].into();
        history.forgotten = ["gone".into(), "back".into()].into();
        consumers.sync(&history);
        assert!(consumers.unstored().consumed.iter().eq(["back", "lost"]));
        assert!(consumers.has_had_consumer("remote") && !consumers.has_had_consumer("gone"));
        assert!(consumers.is_forgotten("gone") && !consumers.is_forgotten("back"));

        consumers.mark_stored(&consumers.unstored());
        assert_eq!(consumers.unstored(), ConsumerHistory::default());
        assert!(consumers.has_had_consumer("back"));
    }
}
