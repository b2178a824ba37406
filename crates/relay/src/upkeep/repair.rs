//! Repairs an index of deliveries that has lost entries, as after a restore of the rows alone.
//! Those deliveries would otherwise stay invisible, both to the pumps and to `status`.

use std::{sync::Arc, time::Duration};

use toa_outbox_core::{operations::Operation, store::StoreRef, util::clock::next_tick};
use tokio::time::{Instant, sleep_until};

use crate::{pipeline::pump_timer::PumpTimer, registry::cache::RegistryCache};

/// The time between pages of rows that need no repair.
const PAUSE: Duration = Duration::from_secs(5);

/// The same after a failure, which is reported until a whole pass succeeds.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

pub(crate) async fn run(
    store: StoreRef,
    registry: Arc<RegistryCache>,
    timer: Arc<PumpTimer>,
    operation: Operation,
) {
    tokio::select! {
        () = registry.wait_newer_format(store.outbox()) => {}
        () = repair_forever(&store, &timer, &operation) => {}
    }
}

async fn repair_forever(store: &StoreRef, timer: &PumpTimer, operation: &Operation) {
    loop {
        let pause = if operation.is_failing() {
            RETRY_PAUSE
        } else {
            timer.wait_awake().await;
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
