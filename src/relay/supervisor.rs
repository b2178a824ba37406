//! From the start of the loops to the end of the last one, in good order.

use std::{fmt::Display, future::pending, sync::Arc, time::Duration};

use futures::future::select_all;
use tokio::{
    sync::mpsc,
    task::JoinSet,
    time::{Instant, timeout_at},
};
use tokio_util::sync::CancellationToken;

use super::{Dispatchers, Left, Task, worker::Worker};
use crate::model::clock::at;

/// How long leaving may take, at the least: when the grace is used up.
const FAREWELL: Duration = Duration::from_secs(1);

pub(crate) struct Lifetime {
    /// The loops that bring rows and send them; they end by themselves after `stop`, once they have drained.
    pub(crate) sending: JoinSet<()>,
    /// Those that write down what became of it; they end by themselves after `sent`.
    pub(crate) settling: JoinSet<()>,
    /// More of either, while it runs.
    pub(crate) more: mpsc::UnboundedReceiver<Task>,
    /// What keeps the membership among the replicas; it ends after `leave`.
    pub(crate) membership: JoinSet<()>,
    pub(crate) stop: CancellationToken,
    /// Cancelled when nothing is sent any more.
    pub(crate) sent: CancellationToken,
    /// Cancelled when a loop died.
    pub(crate) dead: CancellationToken,
    /// Cancelled when all is written, or given up.
    pub(crate) leave: CancellationToken,
    pub(crate) dispatchers: Dispatchers,
    /// How long after `stop` the work may go on.
    pub(crate) grace: Duration,
}

impl Lifetime {
    /// Runs until everything has ended, and says what was left.
    pub(crate) async fn run(mut self) -> Left {
        let mut until = None;
        let is_done = self.worked(&mut until).await;
        // Counted before the loops are ended: they forget what is in flight.
        let left = self.dispatchers.left();
        if !is_done {
            // What is in flight must not leave after everyone was told that it may not have.
            let workers = self.dispatchers.workers.iter();
            workers.for_each(|worker| worker.destination.cut());
            self.sending.shutdown().await;
            self.settling.shutdown().await;
        }
        self.leave(until).await;
        tracing::info!(
            in_flight = left.in_flight,
            unwritten = left.unwritten,
            "stopped; the outbox keeps all that is not done, also what is not counted here"
        );
        left
    }

    /// Waits for the end of the work; whether it came before its time was up, which begins when it is told to stop.
    async fn worked(&mut self, until: &mut Option<Instant>) -> bool {
        loop {
            if self.sending.is_empty() && self.more.is_empty() {
                self.sent.cancel();
            }
            tokio::select! {
                // New tasks first. Else the end of the old ones could be taken for the end of all work.
                biased;
                Some(task) = self.more.recv() => match task {
                    Task::Sending(task) => drop(self.sending.spawn(task)),
                    Task::Settling(task) => drop(self.settling.spawn(task)),
                },
                Some(ended) = self.sending.join_next() => self.check(ended),
                ended = self.settling.join_next(), if !self.settling.is_empty() || self.sent.is_cancelled() => match ended {
                    Some(ended) => self.check(ended),
                    None => return true,
                },
                // Membership and hand-over need each other: should one of them die, the group would wait for this replica for ever.
                Some(ended) = self.membership.join_next() => self.check(ended),
                sink = lost(&self.dispatchers.workers), if !self.dead.is_cancelled() => {
                    self.check(Err(format!("that of the sink {sink}")));
                }
                () = self.stop.cancelled(), if until.is_none() => {
                    *until = Some(Instant::now() + self.grace);
                }
                () = at(*until) => return false,
            }
        }
    }

    /// Only now, when nothing is sent or written here any more, may others have the lanes.
    async fn leave(&mut self, until: Option<Instant>) {
        self.leave.cancel();
        let least = Instant::now() + FAREWELL;
        let until = until.map_or(least, |until| until.max(least));
        let left = timeout_at(until, async {
            while let Some(ended) = self.membership.join_next().await {
                self.check(ended);
            }
        });
        if left.await.is_err() {
            tracing::warn!(
                "could not leave the group in time; its lanes are taken over when the lease has run out"
            );
            self.membership.shutdown().await;
        }
    }

    /// Has all others stop, in good order, if this loop did not end by itself but died: nothing is done by halves.
    fn check(&self, ended: Result<(), impl Display>) {
        if let Err(error) = ended {
            tracing::error!(
                %error,
                "a loop that delivers rows died: nothing is published here any more, rows are left to other \
                 replicas; restart this one"
            );
            self.stop.cancel();
            self.dead.cancel();
        }
    }
}

/// The first sink whose loop has died: that of a connection to the broker may be shared, and is none of ours. Cancel safe.
async fn lost(workers: &[Arc<Worker>]) -> &str {
    let dying = workers.iter().map(|worker| {
        Box::pin(async move {
            worker.destination.ended().cancelled().await;
            &*worker.name
        })
    });
    match workers.is_empty() {
        true => pending().await,
        false => select_all(dying).await.0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One that waits to be told to stop, and one that dies.
    #[tokio::test]
    async fn a_loop_that_dies_ends_all_and_is_told_of() {
        let (sender, more) = mpsc::unbounded_channel();
        let [stop, sent, dead, leave] = [(); 4].map(|()| CancellationToken::new());
        let mut sending = JoinSet::new();
        sending.spawn(stop.clone().cancelled_owned());
        sending.spawn(async { panic!("a defect") });
        let lifetime = Lifetime {
            sending,
            settling: JoinSet::new(),
            more,
            membership: JoinSet::new(),
            stop,
            sent,
            dead: dead.clone(),
            leave,
            dispatchers: Dispatchers::default(),
            grace: Duration::from_secs(60),
        };
        let left = tokio::time::timeout(Duration::from_secs(30), lifetime.run());
        assert_eq!(left.await.expect("all end"), Left::default());
        assert!(dead.is_cancelled());
        drop(sender);
    }
}
