//! Monitors the outboxes of a sharded cluster.

use std::{sync::Arc, time::Duration};

use super::{operations::Operations, worker::SinkHandle};
use crate::{
    error::Error,
    model::{clock::ticker, sink::IssueScope},
    store::StoreRef,
    telemetry::log::LogThrottle,
};

const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Repeats the startup check of an outbox's sharding, which can change while the relay runs.
pub(super) async fn monitor(store: StoreRef, sinks: Vec<Arc<SinkHandle>>, operations: Operations) {
    let ordered = sinks.iter().find(|it| it.worker.options.order.is_ordered());
    let ordered = ordered.map(|sink| &*sink.worker.name);
    let scope = IssueScope::Sharding(store.collection().to_owned());
    let name = format!("checking the sharding of {}", store.name());
    let operation = operations.add_for(name, &sinks, scope);
    let (mut tick, mut log_throttle) = (ticker(CHECK_INTERVAL), LogThrottle::default());
    loop {
        tick.tick().await;
        let problem = store.schema().check_sharding(ordered).await.err();
        if let Some(error) = &problem {
            log_throttle.log_similar(&error.to_string(), |count| {
                tracing::error!(%error, count, "sharding check failed");
            });
            // Keep the last result during an outage, which other tasks report.
            if !matches!(error, Error::Unsupported { .. }) {
                continue;
            }
        }
        operation.set_error(problem.as_ref());
    }
}
