//! Tracks which partitions of a sink have had a consumer. Performs no I/O.

use std::collections::{BTreeSet, HashMap};

use crate::{model::sink::ConsumerState, registry::ConsumerHistory};

#[derive(Default)]
pub(super) struct Consumers {
    /// The partitions that have had a consumer, each with `true` once the registry has stored that.
    consumed: HashMap<String, bool>,
    forgotten: BTreeSet<String>,
}

impl Consumers {
    pub(super) fn state(&self, partition: &str) -> ConsumerState {
        if self.consumed.contains_key(partition) {
            ConsumerState::Known
        } else if self.forgotten.contains(partition) {
            ConsumerState::Forgotten
        } else {
            ConsumerState::Unknown
        }
    }

    /// Records a delivery to `partition`. Returns `true` if it is the first known one.
    pub(super) fn insert(&mut self, partition: &str) -> bool {
        let is_first = !self.consumed.contains_key(partition);
        if is_first {
            self.consumed.insert(partition.to_owned(), false);
        }
        is_first
    }

    /// Adopts the registry's history. A partition that it has lost becomes unstored again.
    pub(super) fn sync(&mut self, history: &ConsumerHistory) {
        self.forgotten.clone_from(&history.forgotten);
        self.consumed.retain(|name, is_stored| {
            !(std::mem::take(is_stored) && history.forgotten.contains(name))
        });
        self.mark_stored(history.consumed.iter().cloned());
    }

    pub(super) fn unstored(&self) -> Vec<String> {
        let unstored = self.consumed.iter().filter(|(_, is_stored)| !**is_stored);
        unstored.map(|(name, _)| name.clone()).collect()
    }

    pub(super) fn mark_stored(&mut self, partitions: impl IntoIterator<Item = String>) {
        self.consumed
            .extend(partitions.into_iter().map(|name| (name, true)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_history_is_restored_unless_it_was_forgotten() {
        let mut consumers = Consumers::default();
        consumers.mark_stored(["lost".into(), "gone".into()]);
        assert!(consumers.insert("back") && !consumers.insert("lost"));
        consumers.sync(&ConsumerHistory {
            consumed: ["remote".into()].into(),
            forgotten: ["gone".into(), "back".into()].into(),
        });
        let mut unstored = consumers.unstored();
        unstored.sort();
        assert_eq!(unstored, ["back", "lost"]);
        assert_eq!(consumers.state("remote"), ConsumerState::Known);
        assert_eq!(consumers.state("gone"), ConsumerState::Forgotten);
    }
}
