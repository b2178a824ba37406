//! Repairs an index of deliveries that has lost entries, as after a restore of the rows alone.
//! Those deliveries would otherwise stay invisible, both to the pumps and to `status`.

use std::{sync::Arc, time::Duration};

use tokio::time::sleep;

use super::registry::RegistryCache;
use crate::{store::StoreRef, telemetry::log::LogThrottle};

/// The time between pages of rows that need no repair.
const PAUSE: Duration = Duration::from_secs(5);

const FORMAT_CHECK_INTERVAL: Duration = Duration::from_millis(250);

pub(super) async fn run(store: StoreRef, registry: Arc<RegistryCache>) {
    let (collection, mut log_throttle) = (store.name(), LogThrottle::default());
    loop {
        // The entries of a newer format could look wrong to this version.
        let is_too_new = async {
            while registry.snapshot().check_format(store.collection()).is_ok() {
                sleep(FORMAT_CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = is_too_new => {}
            result = store.repair_index(PAUSE) => match result {
                Ok(0) => {}
                Ok(rows) => tracing::warn!(collection, rows, "repaired the index of deliveries"),
                Err(error) => log_throttle.log_similar(&error.to_string(), |count| {
                    tracing::warn!(%error, count, "cannot verify the index of deliveries, retrying");
                }),
            },
        }
        sleep(PAUSE).await;
    }
}
