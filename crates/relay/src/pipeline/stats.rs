//! Counts deliveries, failures and lag per sink and minute, and stores them for the console.
//!
//! Delivery only updates counters in memory. A separate task writes those that have changed, so an
//! idle instance writes nothing, and a failing write affects only the console's charts.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use bson::oid::ObjectId;
use futures::{
    FutureExt,
    future::{BoxFuture, Shared},
};
use toa_outbox_core::{
    error::Result,
    model::{
        row::now_millis,
        sink::IssueScope,
        stats::{Counts, MINUTE_MS, SinkMinute, WINDOW_MINUTES, minute_of},
    },
    operations::{Operation, Operations},
    routing::message::Message,
    sink::Outcome,
    store::DatabaseRef,
    util::{clock::millis, lock::lock, task::spawn},
};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

const WRITE_INTERVAL: Duration = Duration::from_secs(5);

/// Shorter than the time that shutdown allows for leaving the group, which runs concurrently.
const FINAL_WRITE_TIMEOUT: Duration = Duration::from_millis(800);

/// The start of a minute in Unix milliseconds, and a sink.
type Key = (i64, Arc<str>);

#[derive(Default)]
struct Bucket {
    counts: Counts,
    written: Counts,
}

/// The counters of one instance, limited to the minutes that the console shows. Cheap to clone.
#[derive(Clone, Default)]
pub struct StatsCollector(Arc<Mutex<BTreeMap<Key, Bucket>>>);

impl StatsCollector {
    /// Counts a batch that was sent. `outcomes` is empty if the batch failed as a whole.
    pub(super) fn record_batch(&self, sink: &Arc<str>, batch: &[Message], outcomes: &[Outcome]) {
        let now = now_millis();
        let mut counts = Counts::default();
        for (message, outcome) in batch.iter().zip(outcomes) {
            if *outcome == Outcome::Delivered {
                counts.delivered += 1;
                counts.lag_millis = counts.lag_millis.max(lag_millis(message, now));
            }
        }

        let accepted = outcomes
            .iter()
            .filter(|outcome| outcome.error().is_none())
            .count();
        counts.failed = (batch.len() - accepted) as i64;
        self.record(sink, now, counts);
    }

    /// Records the age of the oldest row that is due for `sink`.
    pub(crate) fn record_lag(&self, sink: &str, lag: Duration) {
        let counts = Counts {
            lag_millis: millis(lag),
            ..Counts::default()
        };
        self.record(&Arc::from(sink), now_millis(), counts);
    }

    fn record(&self, sink: &Arc<str>, now: i64, counts: Counts) {
        let key = (minute_of(now), sink.clone());
        let mut buckets = lock(&self.0);
        if !buckets.contains_key(&key) {
            buckets.retain(|(minute, _), _| (key.0 - minute).abs() < WINDOW_MINUTES * MINUTE_MS);
        }
        buckets.entry(key).or_default().counts.merge(counts);
    }

    fn unwritten(&self) -> Vec<(Key, Counts)> {
        lock(&self.0)
            .iter()
            .filter(|(_, bucket)| bucket.counts != bucket.written)
            .map(|(key, bucket)| (key.clone(), bucket.counts))
            .collect()
    }

    fn mark_written(&self, key: &Key, counts: Counts) {
        if let Some(bucket) = lock(&self.0).get_mut(key) {
            bucket.written = counts;
        }
    }
}

/// Returns how long the row has been due. A replay has no lag, however old its row is.
fn lag_millis(message: &Message, now: i64) -> i64 {
    if message.is_replay() {
        return 0;
    }
    let created_at = message.row.created_at();
    let due_at = created_at.max(message.row.not_before.unwrap_or(created_at));
    now.saturating_sub(due_at)
}

/// Writes the counters of a [`StatsCollector`] to the database.
pub struct StatsWriter {
    collector: StatsCollector,
    database: DatabaseRef,
    /// Distinguishes the documents of this writer, so that it is the only one to update them.
    instance: ObjectId,
    operation: Operation,
}

impl StatsWriter {
    pub fn new(database: &DatabaseRef, collector: StatsCollector, operations: &Operations) -> Self {
        Self {
            collector,
            database: database.clone(),
            instance: ObjectId::new(),
            operation: operations.add_for_all("storing statistics".into(), IssueScope::Auxiliary),
        }
    }

    /// Writes periodically, and once more after `stop` is cancelled.
    pub(crate) async fn run(mut self, stop: CancellationToken) {
        let periodic = async {
            loop {
                sleep(WRITE_INTERVAL).await;
                self.flush().await;
            }
        };

        let _: Option<()> = stop.run_until_cancelled(periodic).await;
        let _ = timeout(FINAL_WRITE_TIMEOUT, self.flush()).await;
    }

    /// Runs the writer without a supervisor.
    pub fn detach(self) -> DetachedStatsWriter {
        let stop = CancellationToken::new();
        let task = spawn(self.run(stop.clone()));
        DetachedStatsWriter {
            stop,
            finished: task.map(drop).boxed().shared(),
        }
    }

    async fn flush(&mut self) {
        match self.write_changes().await {
            Err(error) if error.is_unauthorized() => {
                let advice =
                    "; the console's charts need insert, update and createIndex on outbox_stats";
                self.operation.fail(&error, advice);
            }
            result => self.operation.set_error(result.as_ref().err()),
        }
    }

    async fn write_changes(&mut self) -> Result<()> {
        for (key, counts) in self.collector.unwritten() {
            let entry = SinkMinute {
                sink: key.1.to_string(),
                minute: key.0,
                counts,
            };
            self.database.write_stats(self.instance, &entry).await?;
            self.collector.mark_written(&key, counts);
        }
        Ok(())
    }
}

/// Handle to a writer's task. Dropping it starts the final write in the background.
pub struct DetachedStatsWriter {
    stop: CancellationToken,
    finished: Shared<BoxFuture<'static, ()>>,
}

impl DetachedStatsWriter {
    /// Stops the writer and waits for its final write. Idempotent and cancel safe.
    pub async fn shutdown(&self) {
        self.stop.cancel();
        self.finished.clone().await;
    }
}

impl Drop for DetachedStatsWriter {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counts(delivered: i64, lag_millis: i64) -> Counts {
        Counts {
            delivered,
            failed: 0,
            lag_millis,
        }
    }

    #[test]
    fn only_changed_minutes_are_written_with_cumulative_counts() {
        let collector = StatsCollector::default();
        let sink = Arc::<str>::from("shop");
        collector.record_lag("shop", Duration::ZERO);
        assert!(collector.unwritten().is_empty());

        let key = (MINUTE_MS, sink.clone());
        collector.record(&sink, MINUTE_MS, counts(3, 70));
        assert_eq!(collector.unwritten(), [(key.clone(), counts(3, 70))]);

        // A delivery during the write is not marked as written.
        collector.record(&sink, 2 * MINUTE_MS - 1, counts(2, 10));
        collector.mark_written(&key, counts(3, 70));
        assert_eq!(collector.unwritten(), [(key.clone(), counts(5, 70))]);

        collector.mark_written(&key, counts(5, 70));
        assert!(collector.unwritten().is_empty());
    }

    #[test]
    fn memory_is_bounded_while_writes_fail() {
        let collector = StatsCollector::default();
        let sink = Arc::<str>::from("shop");
        for minute in 0..1000 {
            collector.record(&sink, minute * MINUTE_MS, counts(1, 0));
        }
        assert_eq!(lock(&collector.0).len() as i64, WINDOW_MINUTES);
    }
}
