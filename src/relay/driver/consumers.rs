//! Tracks which partitions of a sink have had a consumer. Performs no I/O.

use std::collections::HashMap;

use crate::store::registry::ConsumerHistory;

/// The partitions that have had a consumer, each with `true` once the registry has recorded that.
#[derive(Default)]
pub(super) struct Consumers(HashMap<String, bool>);

impl Consumers {
    pub(super) fn contains(&self, partition: &str) -> bool {
        self.0.contains_key(partition)
    }

    /// Records a delivery to `partition`. Returns `true` if it is the first known one.
    pub(super) fn insert(&mut self, partition: &str) -> bool {
        !self.contains(partition) && self.0.insert(partition.to_owned(), false).is_none()
    }

    /// Adopts the registry's history. A partition that it has lost becomes unstored again.
    pub(super) fn sync(&mut self, history: &ConsumerHistory) {
        self.0.retain(|name, is_stored| {
            !(std::mem::take(is_stored) && history.forgotten.contains(name))
        });
        self.0
            .extend(history.consumed.iter().map(|name| (name.clone(), true)));
    }

    pub(super) fn unstored(&self) -> Vec<String> {
        let unstored = self.0.iter().filter(|(_, is_stored)| !**is_stored);
        unstored.map(|(name, _)| name.clone()).collect()
    }

    pub(super) fn mark_stored(&mut self, partitions: Vec<String>) {
        self.0
            .extend(partitions.into_iter().map(|name| (name, true)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_history_is_restored_unless_it_was_forgotten() {
        let mut consumers = Consumers::default();
        consumers.mark_stored(vec!["lost".into(), "gone".into()]);
        assert!(consumers.insert("back") && !consumers.insert("lost"));
        consumers.sync(&ConsumerHistory {
            consumed: ["remote".into()].into(),
            forgotten: ["gone".into(), "back".into()].into(),
        });
        let mut unstored = consumers.unstored();
        unstored.sort();
        assert_eq!(unstored, ["back", "lost"]);
        assert!(consumers.contains("remote") && !consumers.contains("gone"));
    }
}
