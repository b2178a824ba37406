//! From the start of the loops to the end of the last one, in good order.

use std::{fmt::Display, future::pending, sync::Arc, time::Duration};

use futures::future::select_all;
use tokio::{
    sync::mpsc,
    task::JoinSet,
    time::{Instant, timeout_at},
};
use tokio_util::sync::CancellationToken;

use super::{Dispatchers, ShutdownReport, Task, worker::Worker};
use crate::model::clock::sleep_until_opt;

/// How long leaving may take, at the least: when the grace is used up.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct Supervisor {
    /// The loops that bring rows and send them; they end by themselves after `stop`, once they have drained.
    pub(crate) delivery_tasks: JoinSet<()>,
    /// Those that write down what became of it; they end by themselves after `sent`.
    pub(crate) completion_tasks: JoinSet<()>,
    /// More of either, while it runs.
    pub(crate) task_rx: mpsc::UnboundedReceiver<Task>,
    /// What keeps the membership among the replicas; it ends after `leave`.
    pub(crate) membership: JoinSet<()>,
    pub(crate) stop: CancellationToken,
    /// Cancelled when nothing is sent any more.
    pub(crate) drained: CancellationToken,
    /// Cancelled when a loop died.
    pub(crate) crashed: CancellationToken,
    /// Cancelled when all is written, or given up.
    pub(crate) leave: CancellationToken,
    pub(crate) dispatchers: Dispatchers,
    /// How long after `stop` the work may go on.
    pub(crate) grace: Duration,
}

impl Supervisor {
    /// Runs until everything has ended, and says what was left.
    pub(crate) async fn run(mut self) -> ShutdownReport {
        let mut deadline = None;
        let is_drained = self.supervise(&mut deadline).await;
        // Counted before the loops are ended: they forget what is in flight.
        let report = self.dispatchers.shutdown_report();
        if !is_drained {
            // What is in flight must not leave after everyone was told that it may not have.
            let workers = self.dispatchers.workers.iter();
            workers.for_each(|worker| worker.transport.abort());
            self.delivery_tasks.shutdown().await;
            self.completion_tasks.shutdown().await;
        }
        self.leave_group(deadline).await;
        tracing::info!(
            in_flight = report.in_flight,
            unwritten = report.unwritten,
            "stopped; the outbox keeps all that is not done, also what is not counted here"
        );
        report
    }

    /// Waits for the end of the work; whether it came before its time was up, which begins when it is told to stop.
    async fn supervise(&mut self, deadline: &mut Option<Instant>) -> bool {
        loop {
            if self.delivery_tasks.is_empty() && self.task_rx.is_empty() {
                self.drained.cancel();
            }
            tokio::select! {
                // New tasks first. Else the end of the old ones could be taken for the end of all work.
                biased;
                Some(task) = self.task_rx.recv() => match task {
                    Task::Delivery(task) => drop(self.delivery_tasks.spawn(task)),
                    Task::Completion(task) => drop(self.completion_tasks.spawn(task)),
                },
                Some(result) = self.delivery_tasks.join_next() => self.check_exit(result),
                result = self.completion_tasks.join_next(), if !self.completion_tasks.is_empty() || self.drained.is_cancelled() => match result {
                    Some(result) => self.check_exit(result),
                    None => return true,
                },
                // Membership and hand-over need each other: should one of them die, the group would wait for this replica for ever.
                Some(result) = self.membership.join_next() => self.check_exit(result),
                sink = crashed_sink(&self.dispatchers.workers), if !self.crashed.is_cancelled() => {
                    self.check_exit(Err(format!("that of the sink {sink}")));
                }
                () = self.stop.cancelled(), if deadline.is_none() => {
                    *deadline = Some(Instant::now() + self.grace);
                }
                () = sleep_until_opt(*deadline) => return false,
            }
        }
    }

    /// Only now, when nothing is sent or written here any more, may others have the lanes.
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
                "could not leave the group in time; its lanes are taken over when the lease has run out"
            );
            self.membership.shutdown().await;
        }
    }

    /// Has all others stop, in good order, if this loop did not end by itself but died: nothing is done by halves.
    fn check_exit(&self, result: Result<(), impl Display>) {
        if let Err(error) = result {
            tracing::error!(
                %error,
                "a loop that delivers rows died: nothing is published here any more, rows are left to other \
                 replicas; restart this one"
            );
            self.stop.cancel();
            self.crashed.cancel();
        }
    }
}

/// The first sink whose loop has died: that of a connection to the broker may be shared, and is none of ours. Cancel safe.
async fn crashed_sink(workers: &[Arc<Worker>]) -> &str {
    let exits = workers.iter().map(|worker| {
        Box::pin(async move {
            worker.transport.stopped().cancelled().await;
            &*worker.name
        })
    });
    if workers.is_empty() {
        pending().await
    } else {
        select_all(exits).await.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One that waits to be told to stop, and one that dies.
    #[tokio::test]
    async fn task_panic_stops_relay() {
        let (sender, task_rx) = mpsc::unbounded_channel();
        let [stop, drained, crashed, leave] = [(); 4].map(|()| CancellationToken::new());
        let mut delivery_tasks = JoinSet::new();
        delivery_tasks.spawn(stop.clone().cancelled_owned());
        delivery_tasks.spawn(async { panic!("a defect") });
        let supervisor = Supervisor {
            delivery_tasks,
            completion_tasks: JoinSet::new(),
            task_rx,
            membership: JoinSet::new(),
            stop,
            drained,
            crashed: crashed.clone(),
            leave,
            dispatchers: Dispatchers::default(),
            grace: Duration::from_secs(60),
        };
        let report = tokio::time::timeout(Duration::from_secs(30), supervisor.run());
        assert_eq!(report.await.expect("all end"), ShutdownReport::default());
        assert!(crashed.is_cancelled());
        drop(sender);
    }
}
