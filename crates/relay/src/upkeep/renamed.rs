//! Reports the rows that wait in a declared outbox's predecessor, after a rotation.
//!
//! A discovering sidecar finds such outboxes through discovery instead.

use std::{sync::Arc, time::Duration};

use toa_outbox_core::{
    error::{Error, Result},
    operations::Operation,
};
use tokio::time::sleep;

use crate::{
    pipeline::outboxes::Outboxes,
    registry::{cache::RegistryCache, renamed::RenamedOutbox},
};

/// The time between checks that find nothing.
const PAUSE: Duration = Duration::from_secs(60);

/// Checks first after `interval`, and that often while there is a problem.
pub(crate) async fn monitor(
    outboxes: Outboxes,
    cache: Arc<RegistryCache>,
    operation: Operation,
    interval: Duration,
) {
    let mut pause = interval;
    loop {
        sleep(pause).await;
        let is_clear = operation.record(check(&outboxes, &cache).await).is_some();
        pause = if is_clear { PAUSE } else { interval };
    }
}

async fn check(outboxes: &Outboxes, cache: &RegistryCache) -> Result<()> {
    let mut declared = outboxes.list();
    declared.retain(|outbox| outbox.routes().is_declared());
    if declared.is_empty() {
        return Ok(());
    }

    let is_declared = |name: &str| declared.iter().any(|outbox| outbox.table() == name);
    let database = cache.registry.database();
    let snapshot = cache.snapshot();
    for renamed in RenamedOutbox::find_all(database, &snapshot).await? {
        if is_declared(&renamed.former)
            && !is_declared(&renamed.outbox)
            && renamed.has_unfinished_rows(database).await
        {
            let problem = format!("outbox {}: {renamed}", renamed.outbox);
            return Err(Error::unsupported(database.name(), problem));
        }
    }
    Ok(())
}
