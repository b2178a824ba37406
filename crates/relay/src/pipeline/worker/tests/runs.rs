//! A run is sent one batch at a time, and ends at its first failure.

use std::time::Duration;

use futures::{FutureExt, future::join_all};
use toa_outbox_core::sink::{BatchError, Outcome};
use tokio::time::timeout;

use super::simulation::{Call, DAY, Response, Setup, Simulation};
use crate::pipeline::limit::PermitKind;

const LATENCY: Duration = Duration::from_millis(10);

/// Accepts every row but `refused`.
fn refuse(refused: usize) -> impl Fn(&Call) -> Response {
    move |call| {
        let outcome = |&row| {
            if row == refused {
                Outcome::Reject("invalid".into())
            } else {
                Outcome::Delivered
            }
        };
        (LATENCY, Ok(call.rows.iter().map(outcome).collect()))
    }
}

/// Returns the rows of each call, none of which may overlap the previous one.
fn batches(simulation: &Simulation) -> Vec<Vec<usize>> {
    let calls = simulation.calls();
    assert!(calls.is_sorted_by(|a, b| a.at + LATENCY <= b.at));
    calls.into_iter().map(|call| call.rows).collect()
}

#[tokio::test(start_paused = true)]
async fn nothing_behind_a_failure_is_recorded_or_sent() {
    let simulation = Setup::new(3, 8).start(refuse(4));
    assert_eq!(simulation.send_run(0..9).await, [0, 1, 2, 3]);
    assert_eq!(batches(&simulation), [[0, 1, 2], [3, 4, 5]]);
}

#[tokio::test(start_paused = true)]
async fn bisection_keeps_the_order() {
    let simulation = Setup::new(8, 8).start(|call| {
        if call.rows.contains(&5) {
            (LATENCY, Err(BatchError::failed("HTTP 500")))
        } else {
            refuse(5)(call)
        }
    });

    assert_eq!(simulation.send_run(0..8).await, [0, 1, 2, 3, 4]);
    let mut accepted = batches(&simulation);
    accepted.retain(|rows| !rows.contains(&5));
    assert_eq!(accepted.concat(), [0, 1, 2, 3, 4]);
}

#[tokio::test(start_paused = true)]
async fn batch_ends_where_the_partition_changes() {
    let mut setup = Setup::new(8, 8).partition(|row| ["a", "b"][row % 2]);
    setup.limits.mixes_partitions = true;
    let simulation = setup.start(refuse(usize::MAX));

    // Commit order mixes partitions once each has succeeded.
    simulation.send_run(0..2).await;
    assert_eq!(simulation.send_run(2..6).await, [2, 3, 4, 5]);
    assert_eq!(batches(&simulation).len(), 6);
}

#[tokio::test(start_paused = true)]
async fn runs_behind_a_hanging_partition_leave_permits_to_the_others() {
    // Together, the runs take all the permits for a backlog, by their rows or by their bytes.
    for (len, row_bytes) in [(500, 0), (10, 128 << 10)] {
        let mut setup = Setup::new(500, 8)
            .timeout(Duration::MAX)
            .partition(|row| if row % 500 == 0 { "hanging" } else { "other" });
        setup.payload.insert("text", "x".repeat(row_bytes));
        let simulation = setup.start(|call| (DAY, refuse(usize::MAX)(call).1));

        let runs = (0..5000).step_by(500);
        let runs = join_all(runs.map(|start| simulation.send_run(start..start + len)));
        assert!(timeout(Duration::from_secs(5), runs).await.is_err());

        let ready = simulation.worker.limit.ready(PermitKind::Backlog);
        assert!(ready.now_or_never().is_some(), "runs of {len}");
    }
}
