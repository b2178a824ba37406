//! Deletes finished rows once their retention is over, where the database does not do so itself.

use std::time::Duration;

use crate::{error::Result, model::clock::ticker, store::StoreRef, telemetry::log::LogThrottle};

const MIN_INTERVAL: Duration = Duration::from_secs(1);

pub(super) async fn run(store: StoreRef, interval: Duration) {
    let mut tick = ticker(interval.max(MIN_INTERVAL));
    let mut log_throttle = LogThrottle::default();
    loop {
        tick.tick().await;
        if let Err(error) = delete_all(&store).await {
            log_throttle.log_similar(&error.to_string(), |count| {
                tracing::warn!(%error, count, "cannot delete expired rows, retrying");
            });
        }
    }
}

async fn delete_all(store: &StoreRef) -> Result<()> {
    while store.delete_expired().await? {}
    Ok(())
}
