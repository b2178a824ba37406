//! A row on its way through a worker, from rendering to its last outcome.

use std::sync::{Arc, Mutex};

use tokio::sync::oneshot;

use super::handle::SinkHandle;
use crate::{
    lease::Lease,
    model::row::{Row, RowId},
    relay::pipeline::{
        completion::{Completion, EventKey, Written},
        in_flight::Attempts,
        limit::Permit,
    },
    routing::{message::Message, routes::RouteSet},
    sink::Outcome,
    store::DeliveryUpdate,
    telemetry::metrics::InFlightGuard,
    util::lock::lock,
};

pub(crate) struct Job {
    pub(crate) row: Arc<Row>,
    pub(crate) attempts: Attempts,
    pub(crate) lease: Lease,
    pub(crate) permit: Permit,
    pub(crate) sink: Arc<SinkHandle>,
    /// See [`Completion::ack`]. All outcomes of the job are then written in one update.
    pub(crate) ack: Option<oneshot::Sender<Written>>,
}

/// Where the outcome of a message goes.
pub(super) struct Reply {
    job: Arc<ActiveJob>,
    routes: RouteSet,
}

impl Reply {
    pub(super) fn send(self, message: &Message, outcome: &Outcome) {
        self.job.record(self.routes, message, outcome);
    }
}

/// A job whose messages are queued or in flight. The last outcome drops it.
struct ActiveJob {
    row: RowId,
    sink: Arc<SinkHandle>,
    progress: Mutex<Progress>,
    _gauge: InFlightGuard,
}

struct Progress {
    /// The outcomes that the completer has yet to receive.
    completion: Completion,
    /// The routes that still await an outcome.
    unacked: RouteSet,
    permit: Option<Permit>,
}

impl ActiveJob {
    /// Records the outcome of the message for `routes`.
    fn record(&self, routes: RouteSet, message: &Message, outcome: &Outcome) {
        let partition = message.partition();
        let progress = &mut *lock(&self.progress);
        for (index, route) in routes.iter().enumerate() {
            let attempt = progress.completion.attempts.get(route);
            let event = progress.completion.outcome.event.as_ref();
            let name = event.and_then(EventKey::name);
            // The routes share one message.
            if index == 0 {
                self.sink
                    .record_metrics(&self.row, name, route, attempt, outcome);
            }
            let update = self
                .sink
                .resolve(&self.row, name, route, partition, attempt, outcome);
            progress.completion.record(route, update);
        }
        progress.unacked = progress.unacked.difference(routes);
        self.submit(progress);
    }

    /// Submits the outcomes so far, so that one slow message does not delay recording the others.
    fn submit(&self, progress: &mut Progress) {
        if progress.unacked.is_empty() {
            progress.permit = None;
        } else if progress.completion.ack.is_some() {
            return;
        }
        let completion = progress.completion.split(progress.unacked);
        // The completer outlives the workers.
        let _ = self.sink.completions.send(completion);
    }
}

impl Job {
    /// Renders the row and passes its messages to `enqueue`.
    pub(super) fn start(mut self, mut enqueue: impl FnMut(Message, Reply)) {
        let mut completion = Completion::new(&self.row.to_ref(), self.attempts.clone());
        completion.ack = self.ack.take();
        let (row, sink) = (&self.row, &*self.sink);
        completion.outcome.by_writer = self.lease.by_writer;
        completion.outcome.event = Some(EventKey::new(&row.event));
        let rendered = sink.render(row, &self.attempts, &self.lease.deadline);
        completion.outcome.done = rendered.unmatched;
        for route in rendered.filtered.iter() {
            let attempt = self.attempts.get(route);
            completion.record(route, Some(DeliveryUpdate::Filtered { attempt }));
        }
        for (route, error) in rendered.failed {
            let (name, attempt) = (row.event.name().map(|it| &**it), self.attempts.get(route));
            let outcome = Outcome::unrenderable(row, error.to_string());
            let update = sink.resolve(&row.id, name, route, "", attempt, &outcome);
            completion.record(route, update);
        }
        let messages = rendered.messages;
        let sizes = messages.iter().map(|(_, message)| message.size());
        self.permit.resize(sizes.sum());
        let routes = messages.iter().map(|(routes, _)| *routes);
        let unacked = routes.fold(RouteSet::default(), RouteSet::union);
        let should_submit = unacked.is_empty() || !completion.outcome.failures.is_empty();
        let job = Arc::new(ActiveJob {
            row: row.id.clone(),
            _gauge: sink.metrics.track_in_flight(),
            sink: self.sink,
            progress: Mutex::new(Progress {
                completion,
                unacked,
                permit: Some(self.permit),
            }),
        });
        if should_submit {
            job.submit(&mut lock(&job.progress));
        }
        for (routes, message) in messages {
            let job = job.clone();
            enqueue(message, Reply { job, routes });
        }
    }
}
