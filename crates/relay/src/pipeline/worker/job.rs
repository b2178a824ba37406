//! Batches of rows on their way through a worker, from rendering to their last outcome.
//!
//! A job has one permit, and its outcomes reach the completer together if they arrive together. A
//! row that is slow holds up no other, because the permit shrinks as rows finish.
//!
//! The [`Permit`] is the job's part of the sink's limit on rows and bytes in flight. The rows of a
//! run share an [`Ack`], and rows outside a run have none.
//!
//! See the [glossary](toa_outbox_core::glossary) for *run*.

use std::{collections::VecDeque, mem, sync::Arc, time::Duration};

use slab::Slab;
use toa_outbox_core::{
    routing::{message::Message, routes::RouteSet},
    sink::Outcome,
    telemetry::metrics::InFlightGuard,
};

use super::handle::{Handling, RenderedRow, SinkHandle};
use crate::pipeline::{
    completion::{Ack, Completion},
    limit::{Admission, Permit, PermitKind, Usage},
    sendable::Sendable,
};

/// Rows of one outbox for one sink.
pub(crate) struct Job {
    sink: Arc<SinkHandle>,
    /// The rows that are not rendered yet. Neighbours that share an [`Ack`] form a run.
    rows: VecDeque<(Sendable, Option<Ack>)>,
    permit: Permit,
}

/// Collects the rows of a job, and meanwhile locks the sink's limit.
pub(crate) struct JobBuilder<'a> {
    sink: &'a Arc<SinkHandle>,
    admission: Admission<'a>,
    rows: VecDeque<(Sendable, Option<Ack>)>,
}

impl<'a> JobBuilder<'a> {
    pub(crate) fn new(sink: &'a Arc<SinkHandle>, kind: PermitKind) -> Self {
        Self {
            admission: sink.limit().lock(kind),
            rows: VecDeque::new(),
            sink,
        }
    }

    /// Sends a job with only `row`. Returns `false` if the sink has no room for it.
    pub(crate) fn try_send(sink: &'a Arc<SinkHandle>, row: Sendable, kind: PermitKind) -> bool {
        let mut job = Self::new(sink, kind);
        if job.has_room() {
            job.push(row);
        }
        job.build().map(Job::send).is_some()
    }

    pub(crate) fn sink(&self) -> &'a SinkHandle {
        self.sink
    }

    /// Returns `true` if the sink's limit admits another row.
    pub(crate) fn has_room(&self) -> bool {
        self.admission.has_room()
    }

    /// Returns `true` if sources skip the sink rather than wait for room.
    pub(crate) fn is_slow(&self) -> bool {
        self.admission.is_slow()
    }

    /// Adds a row. The caller must check that the job [has room](Self::has_room).
    pub(crate) fn push(&mut self, row: Sendable) {
        self.admission.admit(row.estimated_bytes());
        self.rows.push_back((row, None));
    }

    /// Makes the last `len` rows a run.
    pub(crate) fn end_run(&mut self, len: usize, ack: &Ack) {
        for (_, own) in self.rows.iter_mut().rev().take(len) {
            *own = Some(ack.clone());
        }
    }

    /// Returns `None` if there are no rows.
    pub(crate) fn build(self) -> Option<Job> {
        (!self.rows.is_empty()).then(|| Job {
            sink: self.sink.clone(),
            rows: self.rows,
            permit: self.admission.into_permit(),
        })
    }
}

impl Job {
    /// Queues the job. If the worker has stopped, its rows are reported as unattempted.
    pub(crate) fn send(self) {
        let sink = self.sink.clone();
        if let Err(unsent) = sink.worker.jobs.send(self) {
            let completions = unsent
                .0
                .rows
                .into_iter()
                .map(|(row, ack)| row.completion(ack));
            sink.submit(completions.collect());
        }
    }

    fn is_next_in_run(&self, ack: &Option<Ack>) -> bool {
        ack.is_some() && self.rows.front().is_some_and(|(_, next)| next == ack)
    }
}

/// Where the outcome of a message goes.
pub(super) struct Reply {
    row: usize,
    routes: RouteSet,
    /// Whether the row has a [light](PermitKind::Light) permit.
    pub(super) is_light: bool,
}

/// Messages that must be sent in this order.
pub(super) type Run = VecDeque<(Message, Reply)>;

/// The jobs that a worker has received and not finished.
#[derive(Default)]
pub(super) struct Jobs {
    jobs: Slab<ActiveJob>,
    rows: Slab<ActiveRow>,
    /// The jobs that have rows to render, oldest first.
    unrendered: VecDeque<usize>,
    /// The messages so far of a run whose next row is to be rendered.
    run: Option<Run>,
    /// The jobs that need a [`flush`](Self::flush).
    changed: Vec<usize>,
}

struct ActiveJob {
    job: Job,
    /// Of the rows that are not finished.
    usage: Usage,
    gauge: InFlightGuard,
    completions: Vec<Completion>,
}

struct ActiveRow {
    job: usize,
    /// The outcomes that the completer has yet to receive.
    completion: Completion,
    /// The routes that still await an outcome.
    unacked: RouteSet,
    bytes: usize,
}

impl ActiveJob {
    /// Drops the unrendered rows of the run that has `ack`. They stay outstanding.
    fn drop_remainder_of_run(&mut self, ack: &Option<Ack>) {
        while self.job.is_next_in_run(ack)
            && let Some((follower, _)) = self.job.rows.pop_front()
        {
            self.usage.remove(follower.estimated_bytes());
        }
    }
}

impl Jobs {
    pub(super) fn push(&mut self, job: Job) {
        let index = self.jobs.insert(ActiveJob {
            usage: job.permit.usage(),
            gauge: job.sink.metrics.track_in_flight(),
            completions: Vec::new(),
            job,
        });
        self.unrendered.push_back(index);
    }

    pub(super) fn needs_rendering(&self) -> bool {
        !self.unrendered.is_empty()
    }

    /// Renders the next row. Passes each message that starts a run, or is in none, to `enqueue`
    /// with the messages that must follow it.
    pub(super) fn render_next(&mut self, mut enqueue: impl FnMut((Message, Reply), Run)) {
        let Some(&index) = self.unrendered.front() else {
            return;
        };
        let active = &mut self.jobs[index];
        let Some((row, ack)) = active.job.rows.pop_front() else {
            return;
        };

        let mut rendered = active
            .job
            .sink
            .render(&row.row, &row.attempts, &row.lease.deadline);
        if !rendered.failed.is_empty() {
            // The later rows of the run must not overtake this one, so they stay in the outbox.
            active.drop_remainder_of_run(&ack);
            // `self.run` holds the messages of the run's earlier rows. If there are any, do not
            // record the failure, because those may still fail. This row then stays outstanding,
            // and will be the first of another run.
            if self.run.is_some() {
                rendered = RenderedRow::default();
            }
        }

        let has_follower = active.job.is_next_in_run(&ack);
        if active.job.rows.is_empty() {
            self.unrendered.pop_front();
        }

        // Collect the messages of a run until its last row, and then enqueue them together.
        let messages = self.track_row(index, &row, ack, rendered);
        if has_follower {
            self.run.get_or_insert_default().extend(messages);
        } else if let Some(mut run) = self.run.take() {
            // This row ends the run.
            run.extend(messages);
            for (message, _) in &mut run {
                message.is_in_run = true;
            }
            if let Some(leader) = run.pop_front() {
                enqueue(leader, run);
            }
        } else {
            messages.for_each(|message| enqueue(message, Run::new()));
        }
    }

    /// Starts waiting for the outcomes of a rendered row of `job`, and returns its messages, each
    /// with the `Reply` that records its outcome. The routes that have no message, because they do
    /// not match, are filtered or failed to render, get their outcome at once.
    fn track_row(
        &mut self,
        job: usize,
        row: &Sendable,
        ack: Option<Ack>,
        mut rendered: RenderedRow,
    ) -> impl Iterator<Item = (Message, Reply)> + use<> {
        let active = &mut self.jobs[job];
        let messages = mem::take(&mut rendered.messages);
        let is_light = active.job.permit.kind() == PermitKind::Light;
        let unacked: RouteSet = messages.iter().map(|(routes, _)| *routes).collect();

        // The real size replaces the estimate with which the row was admitted.
        let bytes = messages.iter().map(|(_, message)| message.size()).sum();
        active.usage.bytes = active.usage.bytes - row.estimated_bytes() + bytes;

        let mut completion = row.completion(ack);
        active
            .job
            .sink
            .record_unsent(row, rendered, &mut completion);
        // Submit to the completer now if no message is awaited, or if there is a failed or filtered
        // route to record, which should not wait for a slow send.
        let should_submit = unacked.is_empty() || !completion.outcome.failures.is_empty();

        let index = self.rows.insert(ActiveRow {
            job,
            completion,
            unacked,
            bytes,
        });
        // Have the next `flush` resize the job's permit.
        self.mark_changed(job);
        if should_submit {
            self.submit(index);
        }

        messages.into_iter().map(move |(routes, message)| {
            (
                message,
                Reply {
                    row: index,
                    routes,
                    is_light,
                },
            )
        })
    }

    /// Records the outcome of a message on each of its routes.
    pub(super) fn record(
        &mut self,
        reply: Reply,
        message: &Message,
        outcome: &Outcome,
        handling: Handling,
    ) {
        let ActiveRow {
            job, completion, ..
        } = &mut self.rows[reply.row];
        let sink = &self.jobs[*job].job.sink;
        sink.record_outcome(reply.routes, message, outcome, handling, completion);

        self.release(reply);
    }

    /// Returns a message that is already waiting to the outbox, without updating its row. The pump
    /// reads it again after `delay`.
    pub(super) fn leave_waiting(&mut self, reply: Reply, delay: Duration) {
        let row = &mut self.rows[reply.row];
        row.completion.reread_in = Some(delay);
        self.jobs[row.job].job.sink.record_reread();
        self.release(reply);
    }

    /// Stops waiting for the outcome of a message. Without one, it stays outstanding.
    pub(super) fn release(&mut self, reply: Reply) {
        let row = &mut self.rows[reply.row];
        row.unacked = row.unacked.difference(reply.routes);
        self.submit(reply.row);
    }

    pub(super) fn release_run(&mut self, run: Run) {
        for (_, reply) in run {
            self.release(reply);
        }
    }

    /// Submits the outcomes so far, so that one slow message does not delay recording the others.
    /// A row whose sender waits is submitted once, with all of them.
    fn submit(&mut self, index: usize) {
        let row = &mut self.rows[index];
        let job = row.job;
        let active = &mut self.jobs[job];

        if row.unacked.is_empty() {
            active.usage.remove(row.bytes);
            active.completions.push(self.rows.remove(index).completion);
        } else if row.completion.ack.is_none() {
            active.completions.push(row.completion.split(row.unacked));
        }

        self.mark_changed(job);
    }

    fn mark_changed(&mut self, job: usize) {
        if self.changed.last() != Some(&job) {
            self.changed.push(job);
        }
    }

    /// Updates the permits, and hands the submitted outcomes to the completers.
    pub(super) fn flush(&mut self) {
        self.changed.sort_unstable();
        self.changed.dedup();

        for index in self.changed.drain(..) {
            let active = &mut self.jobs[index];
            active.job.permit.resize(active.usage);
            active.gauge.resize(active.usage.rows);
            active.job.sink.submit(mem::take(&mut active.completions));
            if active.usage.rows == 0 {
                self.jobs.remove(index);
            }
        }
    }
}
