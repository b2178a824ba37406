//! Tasks that the relay runs only behind `mongos`.

use std::{sync::Arc, time::Duration};

use super::{Dispatchers, worker::SinkHandle};
use crate::{
    error::Error,
    model::{clock::ticker, sink::IssueScope},
    store::Store,
    telemetry::log::{LogThrottle, TaskErrors},
};

/// The time between polls for new rows.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Limits an instance with many outboxes to 100 such polls per second.
const MIN_INTERVAL_PER_OUTBOX: Duration = Duration::from_millis(10);

const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Polls for new rows often enough to replace the change listener.
///
/// `mongos` returns a change only once every shard has reported a later cluster time. A quiet shard
/// therefore delays a change stream by seconds, and one that is down stops it.
pub(super) async fn poll_new_rows(dispatchers: Dispatchers) {
    loop {
        let outboxes = dispatchers.list();
        for outbox in &outboxes {
            outbox.timer.new_rows.notify_one();
        }
        let count = u32::try_from(outboxes.len()).unwrap_or(u32::MAX);
        tokio::time::sleep(POLL_INTERVAL.max(MIN_INTERVAL_PER_OUTBOX * count)).await;
    }
}

/// Repeats the startup check of an outbox's sharding, which can change while the relay runs.
pub(super) async fn monitor(store: Store, sinks: Vec<Arc<SinkHandle>>, errors: TaskErrors) {
    let ordered = sinks.iter().find(|it| it.worker.options.order.is_ordered());
    let ordered = ordered.map(|sink| &*sink.worker.name);
    let task = format!("check sharding of {}", store.name());
    let (mut tick, mut log_throttle) = (ticker(CHECK_INTERVAL), LogThrottle::default());
    loop {
        tick.tick().await;
        let problem = store.check_sharding(ordered).await.err();
        if let Some(error) = &problem {
            log_throttle.log_similar(&error.to_string(), |count| {
                tracing::error!(%error, count, "sharding check failed");
            });
            // Keep the last result during an outage, which other tasks report.
            if !matches!(error, Error::Unsupported { .. }) {
                continue;
            }
        }
        errors.set(&task, problem.as_ref());
        for sink in &sinks {
            let scope = IssueScope::Sharding(store.collection().to_owned());
            sink.worker.set_source_issue(&task, scope, problem.as_ref());
        }
    }
}
