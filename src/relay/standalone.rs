//! Delivers on a standalone server, which has no transactions: no row is kept, and the operation waits until its sinks have its events.
//!
//! The workers are the same. What became of a message goes back to the operation instead of into a row.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use tokio::{sync::mpsc, time::Instant};

use super::{
    completer::Answered,
    in_flight::Attempts,
    worker::{Job, Recipient, Worker},
};
use crate::{
    model::{clock::Term, row::Row},
    relay::lease::Lease,
    routing::routes::Routes,
    store::Fate,
};

/// Before something is tried again that was left.
const AGAIN: Duration = Duration::from_millis(100);

/// Gives every route of this row to its sink and waits until all have it. One that fails keeps none of the others back.
///
/// # Errors
///
/// Why one of them does not have it, once it was given up or the time is `until`.
pub(crate) async fn deliver(
    workers: &[Arc<Worker>],
    routes: &Arc<Routes>,
    row: &Arc<Row>,
    until: Instant,
) -> Result<(), String> {
    let each = workers.iter().map(|worker| async move {
        let mut last = format!("no answer from {}", worker.name);
        let delivered = to_one(worker, routes, row, &mut last);
        let delivered = tokio::time::timeout_at(until, delivered).await;
        delivered.unwrap_or(Err(last))
    });
    join_all(each).await.into_iter().collect()
}

async fn to_one(
    worker: &Arc<Worker>,
    routes: &Arc<Routes>,
    row: &Arc<Row>,
    last: &mut String,
) -> Result<(), String> {
    let mut wanted = Attempts::first(routes.to(&worker.name));
    while !wanted.routes.is_empty() {
        let answered = once(worker, routes, row, &wanted).await;
        // There is nobody who could resume it.
        if let Some(own) = &worker.own
            && let Some(pause) = own.asked()
        {
            own.paused(true);
            own.paused(false);
            // Another operation may have had it paused, and this one's messages been accepted.
            if !answered.left().is_empty() {
                return Err(pause.reason);
            }
        }
        let (mut again, mut wait) = (wanted.only(answered.left()), AGAIN);
        for (route, fate) in answered.outcome.others {
            let (failed, after, error) = match fate {
                Fate::Done => continue,
                Fate::Dead { error, .. } => return Err(error.to_string()),
                Fate::Postponed { after, error, .. } => (0, after, error),
                Fate::Failed { after, error, .. } => (1, after, error),
            };
            let mut next = wanted.of(route);
            next.attempts += failed;
            *last = error.to_string();
            wait = wait.max(after);
            again.add(route, next);
        }
        wanted = again;
        if !wanted.routes.is_empty() {
            tokio::time::sleep(wait).await;
        }
    }
    Ok(())
}

async fn once(
    worker: &Arc<Worker>,
    routes: &Arc<Routes>,
    row: &Arc<Row>,
    wanted: &Attempts,
) -> Answered {
    let mut answered = Answered::new(&row.id, wanted.clone());
    worker.up().await;
    worker.places.free(true).await;
    let Some(place) = worker.places.take(true) else {
        return answered;
    };
    let (answers, mut answer) = mpsc::unbounded_channel();
    let sink = Recipient {
        worker: worker.clone(),
        served: routes.clone(),
        routes: wanted.routes,
        meters: routes.meters(&worker.name),
        answers,
    };
    // Refused, nothing is answered.
    let _ = worker.jobs.send(Job {
        row: row.clone(),
        attempts: wanted.clone(),
        lease: Lease {
            routes: wanted.routes,
            term: Term::Endless,
            by_writer: true,
        },
        is_new: true,
        place,
        sink: Arc::new(sink),
    });
    // The worker may answer for each message by itself.
    while let Some(next) = answer.recv().await {
        answered.join(next);
    }
    answered
}
