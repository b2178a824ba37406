//! Supervises the relay's tasks and sequences their shutdown.

use std::{fmt::Display, time::Duration};

use futures::{FutureExt, future::BoxFuture};
use toa_outbox_core::{store::RelayGuard, util::clock::sleep_until_opt};
use tokio::{
    sync::mpsc,
    task::JoinSet,
    time::{Instant, timeout_at},
};
use tokio_util::sync::CancellationToken;

use crate::pipeline::outboxes::Outboxes;

/// Time allowed for leaving the group, even if the shutdown timeout has already elapsed.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(1);

/// A background task, classified by the shutdown phase in which it ends.
pub(super) enum Task {
    /// Reads or sends rows. Ends first.
    Delivery(BoxFuture<'static, ()>),
    /// Ends after all delivery tasks, so that it can record their outcomes.
    Completion(BoxFuture<'static, ()>),
}

/// Counts of the rows that were unfinished at shutdown.
///
/// These rows remain in the outbox and are delivered by another instance or after a restart.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ShutdownReport {
    /// Rows that a sink had not acknowledged yet. The sink may have received them.
    pub in_flight: usize,
    /// Rows whose outcome was not yet written to the outbox. Their messages may be sent again.
    pub unwritten: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Extent {
    /// The whole relay, with its workers and its membership.
    Relay,
    /// The outboxes of one tenant. The workers go on for the others.
    Tenant,
}

pub(super) struct Supervisor {
    pub(super) extent: Extent,
    /// Tasks that read and send rows. They drain and exit after `stop`.
    pub(super) delivery_tasks: JoinSet<()>,
    /// Tasks that record outcomes. They exit after `drained`.
    pub(super) completion_tasks: JoinSet<()>,
    pub(super) task_rx: mpsc::UnboundedReceiver<Task>,
    /// The membership, rebalance and statistics tasks. They exit after `leave`.
    pub(super) membership: JoinSet<()>,
    /// Starts the shutdown timeout. A child of `stop`.
    pub(super) closing: CancellationToken,
    pub(super) stop: CancellationToken,
    pub(super) drained: CancellationToken,
    pub(super) crashed: CancellationToken,
    /// Cancelled once all outcomes are written or the shutdown has timed out.
    pub(super) leave: CancellationToken,
    pub(super) outboxes: Outboxes,
    pub(super) shutdown_timeout: Duration,
}

impl Supervisor {
    /// Runs the supervisor as a task that holds `guard` until the relay has finished.
    pub(super) fn spawn(self, guard: RelayGuard) -> BoxFuture<'static, ShutdownReport> {
        // Nothing supervises the supervisor, so it counts as crashed unless it returns.
        let crash_guard = self.crashed.clone().drop_guard();
        let supervise = self.run().inspect(move |_| {
            crash_guard.disarm();
            drop(guard);
        });
        tokio::spawn(supervise)
            .map(Result::unwrap_or_default)
            .boxed()
    }

    async fn run(mut self) -> ShutdownReport {
        let mut deadline = None;
        let is_drained = self.supervise(&mut deadline).await;

        // Count before aborting the tasks, which releases their in-flight rows.
        let report = self.count_unfinished();
        if !is_drained {
            // Abort the sends, so that none goes out after shutdown has returned.
            if self.extent == Extent::Relay {
                for worker in self.outboxes.workers().iter() {
                    worker.driver.abort();
                }
            }
            self.delivery_tasks.shutdown().await;
            self.completion_tasks.shutdown().await;
        }

        if self.extent == Extent::Tenant {
            return report;
        }

        self.leave_group(deadline).await;
        tracing::info!(
            in_flight = report.in_flight,
            unwritten = report.unwritten,
            timed_out = !is_drained,
            "relay stopped, any undelivered rows remain in the outbox"
        );
        report
    }

    fn count_unfinished(&self) -> ShutdownReport {
        let mut report = ShutdownReport::default();
        for outbox in self.outboxes.list_all() {
            let counts = outbox.in_flight().counts();
            report.in_flight += counts.sending;
            report.unwritten += counts.unwritten;
        }
        report
    }

    /// Waits for all tasks to end. Returns `false` if the shutdown timeout elapses first.
    async fn supervise(&mut self, deadline: &mut Option<Instant>) -> bool {
        loop {
            if self.delivery_tasks.is_empty() && self.task_rx.is_empty() {
                self.drained.cancel();
            }

            // An empty set yields `None`, which means the end only once delivery has drained.
            let may_join = !self.completion_tasks.is_empty() || self.drained.is_cancelled();
            tokio::select! {
                // Accept new tasks first, or an empty task set could be mistaken for completion.
                biased;
                Some(task) = self.task_rx.recv() => match task {
                    Task::Delivery(task) => drop(self.delivery_tasks.spawn(task)),
                    Task::Completion(task) => drop(self.completion_tasks.spawn(task)),
                },
                Some(result) = self.delivery_tasks.join_next() => self.check_exit(result),
                result = self.completion_tasks.join_next(), if may_join => match result {
                    Some(result) => self.check_exit(result),
                    None => return true,
                },
                // If one of them dies, the group could wait for this instance forever.
                Some(result) = self.membership.join_next() => self.check_exit(result),
                () = self.closing.cancelled(), if deadline.is_none() => {
                    *deadline = Some(Instant::now() + self.shutdown_timeout);
                }
                () = sleep_until_opt(*deadline) => return false,
            }
        }
    }

    /// Releases the lanes. Call this only after all sends and writes have ended.
    async fn leave_group(&mut self, deadline: Option<Instant>) {
        self.leave.cancel();

        let min_deadline = Instant::now() + LEAVE_TIMEOUT;
        let deadline = deadline.map_or(min_deadline, |deadline| deadline.max(min_deadline));
        let joined = timeout_at(deadline, async {
            while let Some(result) = self.membership.join_next().await {
                self.check_exit(result);
            }
        });

        if joined.await.is_err() {
            tracing::warn!(
                "releasing the lanes timed out, they will be reassigned when the lease expires"
            );
            self.membership.shutdown().await;
        }
    }

    /// Starts a graceful shutdown if a task crashed, so the relay never runs partially.
    fn check_exit(&self, result: Result<(), impl Display>) {
        if let Err(error) = result {
            tracing::error!(
                %error,
                "relay task crashed, delivery has stopped; restart this instance"
            );
            self.stop.cancel();
            self.crashed.cancel();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn task_panic_stops_relay() {
        let (sender, task_rx) = mpsc::unbounded_channel();
        let stop = CancellationToken::new();
        let crashed = CancellationToken::new();
        let mut delivery_tasks = JoinSet::new();
        delivery_tasks.spawn(stop.clone().cancelled_owned());
        delivery_tasks.spawn(async { panic!("injected panic") });

        let supervisor = Supervisor {
            extent: Extent::Relay,
            delivery_tasks,
            completion_tasks: JoinSet::new(),
            task_rx,
            membership: JoinSet::new(),
            closing: stop.child_token(),
            stop,
            drained: CancellationToken::new(),
            crashed: crashed.clone(),
            leave: CancellationToken::new(),
            outboxes: Outboxes::default(),
            shutdown_timeout: Duration::from_secs(60),
        };

        let report = tokio::time::timeout(Duration::from_secs(30), supervisor.run());
        assert_eq!(
            report.await.expect("supervisor should exit"),
            ShutdownReport::default()
        );
        assert!(crashed.is_cancelled());
        drop(sender);
    }
}
