//! Delivers on a standalone server, which has no transactions: no row is kept, and the operation waits until its sinks have its events.
//!
//! The workers are the same. What became of a message goes back to the operation instead of into a row.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use tokio::{sync::mpsc, time::Instant};

use super::{
    completer::Completion,
    in_flight::Attempts,
    worker::{Job, SinkHandle, Worker},
};
use crate::{
    model::{clock::LeaseDeadline, row::Row},
    relay::lease::Lease,
    routing::routes::Routes,
    store::DeliveryUpdate,
};

/// Before something is tried again that was left.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Gives every route of this row to its sink and waits until all have it. One that fails keeps none of the others back.
///
/// # Errors
///
/// Why one of them does not have it, once it was given up or the time is `until`.
pub(crate) async fn deliver(
    workers: &[Arc<Worker>],
    routes: &Arc<Routes>,
    row: &Arc<Row>,
    deadline: Instant,
) -> Result<(), String> {
    let deliveries = workers.iter().map(|worker| async move {
        let mut last_error = format!("no answer from {}", worker.name);
        let delivery = deliver_to(worker, routes, row, &mut last_error);
        let result = tokio::time::timeout_at(deadline, delivery).await;
        result.unwrap_or(Err(last_error))
    });
    join_all(deliveries).await.into_iter().collect()
}

async fn deliver_to(
    worker: &Arc<Worker>,
    routes: &Arc<Routes>,
    row: &Arc<Row>,
    last_error: &mut String,
) -> Result<(), String> {
    let mut attempts = Attempts::first(routes.for_sink(&worker.name));
    while !attempts.routes.is_empty() {
        let completion = send_once(worker, routes, row, &attempts).await;
        // There is nobody who could resume it.
        if let Some(driver) = &worker.driver
            && let Some(pause) = driver.requested_pause()
        {
            driver.set_paused(true);
            driver.set_paused(false);
            // Another operation may have had it paused, and this one's messages been accepted.
            if !completion.unattempted().is_empty() {
                return Err(pause.reason);
            }
        }
        let (mut retries, mut delay) = (attempts.restrict(completion.unattempted()), RETRY_DELAY);
        for (route, update) in completion.outcome.failures {
            let (increment, after, error) = match update {
                DeliveryUpdate::Delivered => continue,
                DeliveryUpdate::Dead { error, .. } => return Err(error.to_string()),
                DeliveryUpdate::Postponed {
                    delay: after,
                    error,
                    ..
                } => (0, after, error),
                DeliveryUpdate::Failed {
                    delay: after,
                    error,
                    ..
                } => (1, after, error),
            };
            let mut attempt = attempts.get(route);
            attempt.attempts += increment;
            *last_error = error.to_string();
            delay = delay.max(after);
            retries.add(route, attempt);
        }
        attempts = retries;
        if !attempts.routes.is_empty() {
            tokio::time::sleep(delay).await;
        }
    }
    Ok(())
}

async fn send_once(
    worker: &Arc<Worker>,
    routes: &Arc<Routes>,
    row: &Arc<Row>,
    attempts: &Attempts,
) -> Completion {
    let mut completion = Completion::new(&row.id, attempts.clone());
    worker.wait_available().await;
    worker.limit.ready(true).await;
    let Some(permit) = worker.limit.try_acquire(true) else {
        return completion;
    };
    let (completions, mut receiver) = mpsc::unbounded_channel();
    let sink = SinkHandle {
        worker: worker.clone(),
        all_routes: routes.clone(),
        routes: attempts.routes,
        metrics: routes.metrics(&worker.name),
        completions,
    };
    // Refused, nothing is answered.
    let _ = worker.jobs.send(Job {
        row: row.clone(),
        attempts: attempts.clone(),
        lease: Lease {
            routes: attempts.routes,
            deadline: LeaseDeadline::Never,
            by_writer: true,
        },
        is_new: true,
        permit,
        sink: Arc::new(sink),
    });
    // The worker may answer for each message by itself.
    while let Some(partial) = receiver.recv().await {
        completion.merge(partial);
    }
    completion
}
