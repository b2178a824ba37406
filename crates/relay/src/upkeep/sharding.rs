//! Monitors the outboxes of a sharded cluster.

use std::{sync::Arc, time::Duration};

use toa_outbox_core::{
    error::Error, model::sink::IssueScope, operations::Operations, store::StoreRef,
    util::clock::ticker,
};

use crate::pipeline::worker::{SinkHandle, names_of};

const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Repeats the startup check of an outbox's sharding, which can change while the relay runs.
pub(crate) async fn monitor(store: StoreRef, sinks: Vec<Arc<SinkHandle>>, operations: Operations) {
    let ordered = sinks
        .iter()
        .find(|sink| sink.options().order.has_cursor())
        .map(|sink| &**sink.name());

    let scope = IssueScope::Sharding(store.outbox().to_owned());
    let name = format!("checking the sharding of {}", store.name());
    let verdict = operations.add_for(name.clone(), names_of(&sinks), scope);
    let requests = operations.add_for(name, names_of(&sinks), IssueScope::Auxiliary);

    let mut tick = ticker(CHECK_INTERVAL);
    loop {
        tick.tick().await;
        match store.check_sharding(ordered).await.err() {
            problem @ (None | Some(Error::Unsupported { .. })) => {
                verdict.set_error(problem.as_ref());
                requests.set_error(None);
            }
            // Keep the last verdict.
            Some(error) => requests.set_error(Some(&error)),
        }
    }
}
