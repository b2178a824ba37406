//! Repairs an index of deliveries that has lost entries, as after a restore of the rows alone.
//! Those deliveries would otherwise stay invisible, both to the pumps and to `status`.

use std::{sync::Arc, time::Duration};

use tokio::time::{Instant, sleep_until};

use super::registry::RegistryCache;
use crate::{model::clock::next_tick, store::StoreRef, telemetry::log::LogThrottle};

/// The time between pages of rows that need no repair.
const PAUSE: Duration = Duration::from_secs(5);

pub(super) async fn run(store: StoreRef, registry: Arc<RegistryCache>) {
    tokio::select! {
        () = registry.wait_newer_format(store.collection()) => {}
        () = repair_forever(&store) => {}
    }
}

async fn repair_forever(store: &StoreRef) {
    let (collection, mut log_throttle) = (store.name(), LogThrottle::default());
    loop {
        match store.schema().repair_index(PAUSE).await {
            Ok(0) => {}
            Ok(rows) => tracing::warn!(
                outbox = collection,
                rows,
                "repaired the index of deliveries"
            ),
            Err(error) => log_throttle.log_similar(&error.to_string(), |count| {
                tracing::warn!(%error, count, "cannot verify the index of deliveries, retrying");
            }),
        }
        sleep_until(next_tick(Instant::now(), PAUSE)).await;
    }
}
