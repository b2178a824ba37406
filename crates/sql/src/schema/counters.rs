//! Compares the key counters with the rows. For key order, a trigger numbers the rows of each key
//! in the column `seq`, and `<table>_keys` holds each key's last number and its lane.
//!
//! A counter that is behind its rows, as after a restore of the outbox alone, would give new events
//! numbers that put them before older ones. A counter that is ahead only leaves a gap.

use std::{collections::BTreeMap, time::Instant};

use toa_outbox_core::error::Result;

use super::columns::State::Finished;
use crate::{
    connection::{
        driver::{NO_PARAMS, Params, list},
        handle::SqlHandle,
        session::Session,
    },
    dialect::Dialect,
};

/// Also keeps an upsert within the limits on the number of parameters.
const PAGE_SIZE: usize = 5000;

impl SqlHandle {
    /// Returns `true` if new counters would let events overtake rows that this user can see.
    pub(super) async fn has_numbered_backlog(&self, table: &str) -> Result<bool> {
        let quoted = self.dialect.quote(table);
        let sql = format!("SELECT 1 FROM {quoted} WHERE state < {Finished} AND seq > 0 LIMIT 1");

        let result = self
            .query("finding numbered rows", table, &sql, NO_PARAMS)
            .await;
        match result {
            Err(error) if error.is_unauthorized() => Ok(false),
            result => Ok(!result?.is_empty()),
        }
    }

    /// Raises each counter to the highest number of its key. Safe while writers run.
    pub(crate) async fn raise_counters(&self, session: &mut Session, table: &str) -> Result<()> {
        let conflict = match self.dialect {
            Dialect::MySql => "ON DUPLICATE KEY UPDATE seq = greatest(seq, VALUES(seq))".into(),
            Dialect::Postgres | Dialect::Sqlite => format!(
                "ON CONFLICT (msg_key) DO UPDATE SET seq = excluded.seq \
                 WHERE {table}_keys.seq < excluded.seq"
            ),
        };

        let mut before = Some(i64::MAX);
        while let Some(behind) = self.next_behind(session, table, &mut before).await? {
            if behind.is_empty() {
                continue;
            }

            let mut params = Params::default();
            let values = behind
                .into_iter()
                .map(|(key, (seq, lane))| format!("({}, {seq}, {lane})", params.bind(key)));
            let sql = format!(
                "INSERT INTO {table}_keys (msg_key, seq, lane) VALUES {} {conflict}",
                list(values)
            );
            session.update(&sql, &params).await?;
        }

        Ok(())
    }

    /// Returns `true` if a counter is behind, looking at the newest rows until `deadline`.
    pub(crate) async fn has_counter_behind(&self, table: &str, deadline: Instant) -> Result<bool> {
        let mut session = self.session("checking the key counters", table).await?;
        let mut before = Some(i64::MAX);
        while Instant::now() < deadline
            && let Some(behind) = self.next_behind(&mut session, table, &mut before).await?
        {
            if !behind.is_empty() {
                return Ok(true);
            }
        }

        Ok(false)
    }

    /// Reads the next page of rows with ids below `before`, newest first, and moves `before` past
    /// it.
    ///
    /// Returns the highest number in the page, and that row's lane, for each key whose counter is
    /// lower. Returns `None` once the last page has been read.
    async fn next_behind(
        &self,
        session: &mut Session,
        table: &str,
        before: &mut Option<i64>,
    ) -> Result<Option<BTreeMap<String, (i64, i64)>>> {
        let Some(id) = *before else {
            return Ok(None);
        };

        let sql = format!(
            "SELECT id, msg_key, seq, lane, \
             (SELECT k.seq FROM {table}_keys k WHERE k.msg_key = o.msg_key) \
             FROM {} o WHERE id < {id} ORDER BY id DESC LIMIT {PAGE_SIZE}",
            self.dialect.quote(table),
        );
        let records = session.query(&sql, NO_PARAMS).await?;

        // Only a full page can be followed by another.
        *before = None;
        if let Some(last) = records.get(PAGE_SIZE - 1) {
            *before = Some(last.int(0)?);
        }

        let mut behind = BTreeMap::new();
        for record in &records {
            // A key has no counter until its first row is numbered.
            let counter = record.int_opt(4)?.unwrap_or(0);
            // A row without a key or a number is not ordered, and has no counter.
            if let Ok(key) = record.text(1)
                && let Ok(seq) = record.int(2)
                && seq > counter
            {
                // If the row's own lane is unreadable, any will do.
                let lane = record.int(3).unwrap_or(0);
                let latest = behind.entry(key.to_owned()).or_default();
                *latest = (seq, lane).max(*latest);
            }
        }

        Ok(Some(behind))
    }
}
