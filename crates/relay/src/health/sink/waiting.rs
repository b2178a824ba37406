//! Counts the messages that wait for a consumer.

use std::time::Duration;

use serde::{Serialize, Serializer};
use toa_outbox_core::{error::Result, model::row::Date, store::StoreRef};

use crate::registry::{RegistrySnapshot, SinkRecord};

/// The most partitions that are counted, per sink and outbox.
pub(super) const MAX_PARTITIONS: usize = 50;

/// How far a partition is counted once the others have used up the limit.
const MIN_COUNT: u64 = 100;

/// The messages of one sink and outbox that wait for a consumer. Serializes as the number in each
/// partition.
#[derive(Default)]
pub(crate) struct WaitingMessages {
    pub(in crate::health) partitions: Vec<PartitionCount>,
    /// Whether they also wait in further partitions.
    pub(in crate::health) has_more: bool,
}

#[derive(Default)]
pub(in crate::health) struct PartitionCount {
    pub(in crate::health) name: String,
    pub(in crate::health) rows: u64,
    pub(in crate::health) is_truncated: bool,
    pub(in crate::health) age: Duration,
}

impl WaitingMessages {
    /// Counts about `limit` at most. Leaves out those that nobody wants, whose wait a relay is
    /// about to end.
    pub(super) async fn count(
        store: &StoreRef,
        registry: &RegistrySnapshot,
        sink: &SinkRecord,
        limit: u64,
    ) -> Result<Self> {
        if sink.mandatory == Some(false) {
            return Ok(Self::default());
        }

        let mut found = store
            .waiting_partitions(&sink.sink, MAX_PARTITIONS + 1)
            .await?;
        let forgotten = &registry.consumers(&sink.sink).forgotten;
        found.retain(|partition| !forgotten.contains(&partition.name));

        let now = Date(registry.now());
        let mut waiting = Self {
            partitions: Vec::new(),
            has_more: found.len() > MAX_PARTITIONS,
        };
        for partition in found.into_iter().take(MAX_PARTITIONS) {
            let max = limit.saturating_sub(waiting.rows()).max(MIN_COUNT);
            let rows = store
                .count_dropped(&sink.sink, &partition.name, max)
                .await?;
            if rows > 0 {
                waiting.partitions.push(PartitionCount {
                    name: partition.name,
                    rows,
                    is_truncated: rows >= max,
                    age: now.duration_since(partition.since.unwrap_or(now)),
                });
            }
        }
        Ok(waiting)
    }

    pub(crate) fn rows(&self) -> u64 {
        self.partitions.iter().map(|partition| partition.rows).sum()
    }

    /// Returns the age of the oldest.
    pub(crate) fn age(&self) -> Duration {
        let ages = self.partitions.iter().map(|partition| partition.age);
        ages.max().unwrap_or_default()
    }
}

impl Serialize for WaitingMessages {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.partitions.iter().map(|it| (&it.name, it.rows)))
    }
}
