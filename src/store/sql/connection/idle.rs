//! Combines the polls of quiet outboxes into one request.
//!
//! They stay separate statements. A union would have a new shape for each set of outboxes, and
//! evict the application's statements from `pg_stat_statements`.

use std::{collections::HashMap, mem::take, sync::Mutex, time::Duration};

use tokio::{
    sync::oneshot,
    time::{Instant, sleep},
};

use crate::{
    error::Result,
    store::sql::{Dialect, Params, Record, SqlDatabase, Table},
    util::lock::lock,
};

/// An outbox is quiet once it has had no new row for this long.
const QUIET_AFTER: Duration = Duration::from_secs(1);

/// How long a poll waits for others. Their timers are aligned, so this can be short.
const LINGER: Duration = Duration::from_millis(1);

/// The most polls in one request.
const MAX_POLLS: usize = 100;

/// The polls that wait to be combined, by schema.
#[derive(Default)]
pub(crate) struct IdlePolls(Mutex<HashMap<Option<String>, Vec<Poll>>>);

struct Poll {
    sql: String,
    result: oneshot::Sender<Vec<Record>>,
}

impl Table {
    /// Like [`fetch`](Self::fetch), for a recurring query whose result is small and usually empty.
    pub(crate) async fn poll(
        &self,
        operation: &'static str,
        sql: &str,
        params: &Params,
    ) -> Result<Vec<Record>> {
        match self.poll_combined(sql, params).await {
            Some(records) => Ok(records),
            None => self.fetch(operation, sql, params).await,
        }
    }

    /// Returns `true` if the outbox is quiet, and the query has no result.
    pub(crate) async fn finds_nothing(&self, sql: &str, params: &Params) -> bool {
        let records = self.poll_combined(sql, params).await;
        records.is_some_and(|records| records.is_empty())
    }

    /// Returns `None` if the outbox is not quiet, or if any of the combined polls has failed.
    async fn poll_combined(&self, sql: &str, params: &Params) -> Option<Vec<Record>> {
        let is_quiet = lock(&self.quiet_since).is_some_and(|it| it.elapsed() >= QUIET_AFTER);
        if !is_quiet || self.dialect() == Dialect::Sqlite {
            return None;
        }
        let (result, receiver) = oneshot::channel();
        let sql = params.inline(&self.apply_hints(sql), self.dialect());
        self.database.enqueue(Poll { sql, result });
        receiver.await.ok()
    }

    /// Records whether a successful poll for new rows has found any.
    pub(crate) fn record_activity(&self, has_new_rows: bool) {
        let mut since = lock(&self.quiet_since);
        *since = (!has_new_rows).then(|| since.unwrap_or_else(Instant::now));
    }
}

impl SqlDatabase {
    fn enqueue(&self, poll: Poll) {
        let mut queues = lock(&self.pool.idle_polls.0);
        let queue = queues.entry(self.schema.clone()).or_default();
        if queue.is_empty() {
            tokio::spawn(self.clone().run_queued());
        }
        queue.push(poll);
    }

    async fn run_queued(self) {
        sleep(LINGER).await;
        let queue = lock(&self.pool.idle_polls.0)
            .get_mut(&self.schema)
            .map(take);
        let mut queue = queue.unwrap_or_default();
        while !queue.is_empty() {
            let polls = queue.split_off(queue.len().saturating_sub(MAX_POLLS));
            self.run_combined(polls).await;
        }
    }

    async fn run_combined(&self, polls: Vec<Poll>) {
        let request = async {
            let queries = Vec::from_iter(polls.iter().map(|poll| &*poll.sql));
            self.session("polling", "*")
                .await?
                .query_all(&queries)
                .await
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
