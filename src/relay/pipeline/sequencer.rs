//! Collects the keys of one outbox that have rows for one key-ordered sink.

pub(crate) mod keys;
#[cfg(test)]
mod tests;

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use tokio::{
    sync::{Notify, watch},
    time::Instant,
};

use super::in_flight::Attempts;
use crate::{
    lease::Lease,
    model::{
        entity_fields::EntityFields,
        row::{Row, RowRef, Sequence},
        sink::{HealthIssue, IssueScope},
    },
    util::lock::lock,
};
use keys::Keys;

/// The number of keys and row ids in memory at which offers are refused.
pub(crate) const MAX_KEYS: usize = 10_000;

/// How long the sink is reported as degraded after a row that lacks a sequence number.
const DEGRADED_PERIOD: Duration = Duration::from_secs(600);

const MAX_REPORTED_KEYS: usize = 5;

/// A row that may be sent once its predecessors are finished.
pub(crate) struct Sendable {
    pub(crate) row: Arc<Row>,
    pub(crate) attempts: Attempts,
    /// Predates the lookup. Under a later lease, another instance may have sent the row.
    pub(crate) lease: Lease,
}

/// The state that the sources share with the task that delivers the keys.
pub(crate) struct Sequencer {
    outbox: String,
    pub(crate) keys: Mutex<Keys<Sendable>>,
    pub(crate) offered: Notify,
    pub(crate) has_capacity: watch::Sender<bool>,
    unnumbered_at: Mutex<Option<Instant>>,
}

impl Sequencer {
    pub(super) fn new(outbox: &str) -> Self {
        Self {
            outbox: outbox.to_owned(),
            keys: Mutex::default(),
            offered: Notify::new(),
            has_capacity: watch::Sender::new(true),
            unnumbered_at: Mutex::default(),
        }
    }

    /// Activates the row's key. Without capacity it does nothing, and a later poll finds the row.
    pub(crate) fn offer(&self, row: &Row, fields: &EntityFields, is_polled: bool) {
        match &row.sequence {
            Some(sequence) if self.has_capacity() => {
                self.activate(sequence, row.lane, is_polled.then(|| row.to_ref()).as_ref());
            }
            None if row.not_before.is_none() && row.event.entity_id(fields).as_null().is_none() => {
                *lock(&self.unnumbered_at) = Some(Instant::now());
            }
            _ => {}
        }
    }

    pub(crate) fn activate(&self, sequence: &Sequence, lane: u8, polled: Option<&RowRef>) {
        let mut keys = lock(&self.keys);
        keys.offer(sequence, lane, polled);
        if keys.len() >= MAX_KEYS {
            self.has_capacity.send_replace(false);
        }
        drop(keys);
        self.offered.notify_one();
    }

    pub(crate) fn has_capacity(&self) -> bool {
        *self.has_capacity.borrow()
    }

    /// Waits until offers are accepted. Cancel safe.
    pub(crate) async fn wait_capacity(&self) {
        // Cannot fail, because `self` owns the sender.
        let _ = self.has_capacity.subscribe().wait_for(|it| *it).await;
    }

    pub(crate) fn health_issues(&self) -> Vec<HealthIssue> {
        let (keys, outbox) = (lock(&self.keys), &self.outbox);
        let blocked = keys.blocked().take(MAX_REPORTED_KEYS);
        let mut reasons: Vec<String> = blocked
            .map(|(key, reason)| format!("key {key:?} in {outbox} is blocked by {reason}"))
            .collect();
        if keys.blocked().len() > MAX_REPORTED_KEYS {
            reasons.push(format!("more keys in {outbox} are blocked"));
        }
        let issues = reasons.into_iter().map(|reason| HealthIssue {
            scope: IssueScope::Key,
            reason,
        });
        let unnumbered = lock(&self.unnumbered_at).filter(|at| at.elapsed() < DEGRADED_PERIOD);
        let unnumbered = unnumbered.map(|_| HealthIssue {
            scope: IssueScope::Unnumbered,
            reason: format!(
                "rows of {outbox} have a key but no sequence number, and are delivered in no \
                 order; open the outbox as ordered in every writer or, in SQL, run \
                 `toa-outbox init --ordered`"
            ),
        });
        issues.chain(unnumbered).collect()
    }
}
