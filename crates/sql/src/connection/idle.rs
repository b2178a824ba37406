//! Combines the polls of quiet outboxes into one request.
//!
//! They stay separate statements. A union would have a new shape for each set of outboxes, and
//! evict the application's statements from `pg_stat_statements`.

use std::{mem::take, time::Duration};

use toa_outbox_core::util::{lock::lock, task::spawn};
use tokio::{sync::oneshot, time::sleep};

use super::{handle::SqlHandle, pool::Poll, record::Record};

/// How long a poll waits for others. Their timers are aligned, so this can be short.
const LINGER: Duration = Duration::from_millis(1);

/// The most polls in one request.
const MAX_POLLS: usize = 100;

impl SqlHandle {
    /// Queues `sql`, which has no parameters. The channel closes if any of the combined polls
    /// fails.
    pub(crate) fn enqueue_poll(&self, sql: String) -> oneshot::Receiver<Vec<Record>> {
        let (result, receiver) = oneshot::channel();
        let mut queues = lock(&self.pool.idle_polls);
        let queue = queues.entry(self.schema.clone()).or_default();

        if queue.is_empty() {
            spawn(self.clone().run_queued());
        }
        queue.push(Poll { sql, result });
        receiver
    }

    async fn run_queued(self) {
        sleep(LINGER).await;
        let queue = lock(&self.pool.idle_polls).get_mut(&self.schema).map(take);
        let mut queue = queue.unwrap_or_default();

        while !queue.is_empty() {
            let polls = queue.split_off(queue.len().saturating_sub(MAX_POLLS));
            self.run_combined(polls).await;
        }
    }

    async fn run_combined(&self, polls: Vec<Poll>) {
        let request = async {
            let queries: Vec<_> = polls.iter().map(|poll| &*poll.sql).collect();
            let mut session = self.session("polling", "*").await?;
            session.query_all(&queries).await
        };

        match request.await {
            Ok(results) => {
                for (poll, records) in polls.into_iter().zip(results) {
                    // The caller may have been cancelled.
                    let _ = poll.result.send(records);
                }
            }
            Err(error) => tracing::debug!(%error, "combined poll failed, polling separately"),
        }
    }
}

#[cfg(all(test, feature = "postgres"))]
mod tests {
    use test_support::{engine, sql::SqlServer, store_test, unique};

    use super::*;

    #[store_test(postgres)]
    async fn queued_polls_share_a_request() {
        let database = SqlServer::shared(engine())
            .await
            .database(&unique("idle"))
            .await;
        let pool = sqlx::PgPool::connect_lazy(&database.url).unwrap();
        let handle = SqlHandle::beside(&pool, None, 2).unwrap();

        // The runtime has one thread, so nothing is sent before both are queued.
        let polls = [1, 2].map(|n| handle.enqueue_poll(format!("SELECT {n}, txid_current()")));
        let mut results = Vec::new();
        for poll in polls {
            let record = Record::single(poll.await.unwrap());
            results.push((record.int(0).unwrap(), record.int(1).unwrap()));
        }

        // Each request is a transaction of its own.
        let (_, transaction) = results[0];
        assert_eq!(results, [(1, transaction), (2, transaction)]);
    }
}
