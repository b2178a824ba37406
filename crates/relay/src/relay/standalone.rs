//! Inline delivery for a standalone MongoDB server, which has no transactions.
//!
//! No row is stored. The write waits for the sinks, and the outcomes are returned to the caller.
//!
//! A sink may request a pause, which normally lasts until an operator resumes it. That is not
//! possible in this mode, so a pause fails the write and is cleared at once (`take_pause`).

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use toa_outbox_core::{
    lease::Lease,
    model::{pause::Pause, row::Row, transition::DeliveryUpdate},
    routing::routes::Routes,
    util::clock::LeaseDeadline,
};
use tokio::{sync::mpsc, time::Instant};

use crate::pipeline::{
    completion::Completion,
    driver::Driver,
    in_flight::Attempts,
    limit::PermitKind,
    sendable::Sendable,
    worker::{JobBuilder, SinkHandle, Worker},
};

const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Delivers a row to all sinks concurrently, with retries. One sink's failure cancels no other.
///
/// # Errors
///
/// Returns a sink's last error if it fails permanently, requests a pause, or misses `deadline`.
pub async fn deliver(
    workers: &[Arc<Worker>],
    routes: &Arc<Routes>,
    row: &Arc<Row>,
    deadline: Instant,
) -> Result<(), String> {
    let deliveries = workers.iter().map(|worker| async move {
        let mut last_error = None;
        let delivery = deliver_to(worker, routes, row, &mut last_error);
        let result = tokio::time::timeout_at(deadline, delivery).await;
        result.unwrap_or_else(|_| Err(last_error.unwrap_or_else(|| timeout_error(worker))))
    });
    join_all(deliveries).await.into_iter().collect()
}

fn timeout_error(worker: &Worker) -> String {
    let error = format!("timed out waiting for sink {}", worker.name);
    match worker.health_issues().first() {
        Some((_, reason)) => format!("{error}: {reason}"),
        None => error,
    }
}

/// Sends the row's messages to one sink until none is left to retry. Fails if a message fails
/// permanently, or the sink requests a pause.
///
/// Keeps the latest error in `last_error`, which outlives this future if it times out.
async fn deliver_to(
    worker: &Arc<Worker>,
    routes: &Arc<Routes>,
    row: &Arc<Row>,
    last_error: &mut Option<String>,
) -> Result<(), String> {
    let mut attempts = Attempts::first(routes.for_sink(&worker.name));
    while !attempts.routes.is_empty() {
        let completion = send_once(worker, routes, row, &attempts).await;

        // Fail only if the pause has left one of this row's messages without a result. Otherwise it
        // was caused by a concurrent write.
        if let Some(pause) = take_pause(&worker.driver)
            && !completion.unattempted().is_empty()
        {
            return Err(pause.reason);
        }

        // Retry the routes without a result, and those that failed, after the longest delay.
        let mut retries = attempts.restrict(completion.unattempted());
        let mut delay = RETRY_DELAY;
        for (route, update) in completion.outcome.failures {
            let (increment, retry_after, error) = match update {
                // No row can wait for a consumer, so the write does if one has gone away.
                DeliveryUpdate::Unroutable {
                    waits_in: Some(partition),
                    ..
                } if worker.driver.has_had_consumer(&partition) => {
                    let error = format!("no queue is bound to {partition} any more; bind one");
                    (0, RETRY_DELAY, error.into())
                }
                // These need no retry. `Filtered` means that the sink's filter left the message
                // out, and `Unroutable` that the broker confirmed it but no queue took it. `Parked`
                // applies only to stored rows that wait for an earlier row of their key.
                DeliveryUpdate::Delivered
                | DeliveryUpdate::Unselected
                | DeliveryUpdate::Filtered { .. }
                | DeliveryUpdate::Unroutable { .. }
                | DeliveryUpdate::FailedEarlier { .. }
                | DeliveryUpdate::FailedInOrder { .. }
                | DeliveryUpdate::Parked => continue,
                // A stored row would become a dead letter. Here, the write fails instead.
                DeliveryUpdate::Dead { error, .. } => return Err(error.to_string()),
                // The destination has asked for a delay, which does not count as an attempt.
                DeliveryUpdate::Postponed { delay, error, .. } => (0, delay, error),
                DeliveryUpdate::Failed { delay, error, .. } => (1, delay, error),
            };

            let mut attempt = attempts.get(route);
            attempt.attempts += increment;
            *last_error = Some(error.to_string());
            delay = delay.max(retry_after);
            retries.add(route, attempt);
        }

        attempts = retries;
        if !attempts.routes.is_empty() {
            tokio::time::sleep(delay).await;
        }
    }
    Ok(())
}

/// Clears and returns a requested pause, because an operator cannot resume a sink in this mode.
fn take_pause(driver: &Driver) -> Option<Pause> {
    let pause = driver.requested_pause()?;
    driver.set_paused(true);
    driver.set_paused(false);
    Some(pause)
}

/// Waits until the sink can take the row, and returns the outcomes of one attempt.
async fn send_once(
    worker: &Arc<Worker>,
    routes: &Arc<Routes>,
    row: &Arc<Row>,
    attempts: &Attempts,
) -> Completion {
    let mut availability = worker.driver.availability();
    tokio::select! {
        _ = availability.wait_for(|is_available| *is_available) => {}
        // The write that caused the pause may have been cancelled before it could clear it.
        () = worker.driver.pause_requested() => drop(take_pause(&worker.driver)),
    }
    worker.limit.ready(PermitKind::Fresh).await;

    // Build a temporary handle, which makes the worker report to this function instead of to the
    // task that stores results.
    let (completions, mut receiver) = mpsc::unbounded_channel();
    let has_entities = true;
    let metrics = routes.metrics(&worker.name, has_entities);
    let sink = SinkHandle::new(worker, routes, attempts.routes, metrics, completions);
    let sendable = Sendable {
        row: row.clone(),
        attempts: attempts.clone(),
        // No other instance can see the row, so the right to send it never expires.
        lease: Lease {
            routes: attempts.routes,
            deadline: LeaseDeadline::Never,
            // The right to send comes from writing the row, not from owning its lane.
            by_writer: true,
        },
        // Only a stored row can list its deliveries.
        is_routed: false,
    };

    // Without room, or if the worker has stopped, every route stays unattempted.
    JobBuilder::try_send(&Arc::new(sink), sendable, PermitKind::Fresh);

    // The worker may send one completion per message. The channel closes once it has finished the
    // job and dropped the handle.
    let mut completion = Completion::new(row.to_ref(), attempts.clone());
    while let Some(parts) = receiver.recv().await {
        parts.into_iter().for_each(|part| completion.merge(part));
    }
    completion
}
