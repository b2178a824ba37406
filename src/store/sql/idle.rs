//! Combines the polls of quiet outboxes into one statement.
//!
//! The combined statement only finds out which polls have a result. Those run again on their own,
//! and so do all of them if it fails.

use std::{collections::HashMap, mem::take, sync::Mutex, time::Duration};

use tokio::{
    sync::oneshot,
    time::{Instant, sleep},
};

use super::{Dialect, Params, Record, SqlDatabase, Table};
use crate::{error::Result, model::lock::lock};

/// An outbox is quiet once it has had no new row for this long.
const QUIET_AFTER: Duration = Duration::from_secs(1);

/// How long a poll waits for others. Their timers are aligned, so this can be short.
const LINGER: Duration = Duration::from_millis(1);

/// The most polls in one statement.
const MAX_POLLS: usize = 100;

/// The polls that wait to be combined, by schema.
#[derive(Default)]
pub(super) struct IdlePolls(Mutex<HashMap<Option<String>, Vec<Poll>>>);

struct Poll {
    sql: String,
    params: Params,
    is_empty: oneshot::Sender<bool>,
}

impl Table {
    /// Like [`fetch`](Self::fetch), for a recurring query that has a `LIMIT` and is usually empty.
    pub(super) async fn poll(
        &self,
        operation: &'static str,
        sql: &str,
        params: &Params,
    ) -> Result<Vec<Record>> {
        if self.finds_nothing(sql, params).await {
            return Ok(Vec::new());
        }
        self.fetch(operation, sql, params).await
    }

    /// Returns `true` if the outbox is quiet, and the query has no result.
    pub(super) async fn finds_nothing(&self, sql: &str, params: &Params) -> bool {
        let is_quiet = lock(&self.quiet_since).is_some_and(|it| it.elapsed() >= QUIET_AFTER);
        // SQLite has no round trips to save.
        if !is_quiet || self.dialect() == Dialect::Sqlite {
            return false;
        }
        let (is_empty, receiver) = oneshot::channel();
        self.database.enqueue(Poll {
            sql: self.apply_hints(sql),
            params: params.clone(),
            is_empty,
        });
        receiver.await.unwrap_or(false)
    }

    /// Records whether a successful poll for new rows has found any.
    pub(super) fn record_activity(&self, has_new_rows: bool) {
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
        let (mut params, mut parts) = (Params::default(), Vec::new());
        for (index, poll) in polls.iter().enumerate() {
            let sql = params.embed(&poll.sql, &poll.params);
            parts.push(format!("(SELECT {index} FROM ({sql}) poll LIMIT 1)"));
        }
        let sql = parts.join(" UNION ALL ");
        match self.query("polling", "*", &sql, &params).await {
            Ok(found) => {
                for (index, poll) in (0..).zip(polls) {
                    // The caller may have been cancelled.
                    let _ = poll
                        .is_empty
                        .send(found.iter().all(|it| it.int(0) != index));
                }
            }
            Err(error) => tracing::debug!(%error, "combined poll failed, polling separately"),
        }
    }
}
