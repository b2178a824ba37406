//! Repairs an index of deliveries that has lost entries, as after a restore of the rows alone.
//! Those deliveries would otherwise stay invisible, both to the pumps and to `status`.

use std::{sync::Arc, time::Duration};

use toa_outbox_core::{operations::Operation, util::clock::next_tick};
use tokio::time::{Instant, sleep_until};

use crate::pipeline::outbox_state::OutboxState;

/// The time between pages of rows that need no repair.
const PAUSE: Duration = Duration::from_secs(5);

/// The same after a failure, which is reported until a whole pass succeeds.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

pub(crate) async fn run(outbox: Arc<OutboxState>, operation: Operation) {
    tokio::select! {
        () = outbox.registry_cache().wait_newer_format(outbox.table()) => {}
        () = repair_forever(&outbox, &operation) => {}
    }
}

async fn repair_forever(outbox: &OutboxState, operation: &Operation) {
    let store = outbox.store();
    loop {
        let pause = if operation.is_failing() {
            RETRY_PAUSE
        } else {
            outbox.wait_awake().await;
            PAUSE
        };

        if let Some(rows @ 1..) = operation.record(store.repair_index(pause).await) {
            tracing::warn!(
                outbox = store.name(),
                rows,
                "repaired the index of deliveries"
            );
        }
        sleep_until(next_tick(Instant::now(), PAUSE)).await;
    }
}
