//! Collects the keys of one outbox that have rows for one key-ordered sink.
//!
//! The writer numbers the rows of each key, and the sink gets them in that order. [`keys`] decides
//! which may be sent next, and which keys are blocked, as during the backoff of their head.
//!
//! See the [glossary](toa_outbox_core::glossary) for *head*.

pub(crate) mod keys;
#[cfg(test)]
mod tests;

use std::{
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use toa_outbox_core::{
    lease::Lease,
    model::{
        entity_fields::EntityFields,
        failure::Reason,
        row::Row,
        sink::{HealthIssue, IssueScope},
    },
    routing::routes::Routes,
    store::RemainingRoutes,
    util::{clock::sleep_until_opt, lock::lock},
};
use tokio::{sync::Notify, time::Instant};

use super::{in_flight::Attempts, limit::TenantQueues, sendable::Sendable};
use keys::{Keys, Loaded, MAX_KEYS};

/// The size of the queued rows at which lookups stop. A sink's outboxes split it evenly, but each
/// gets at least [`MIN_BYTES`].
const MAX_BYTES: usize = 8 << 20;
const MIN_BYTES: usize = 512 << 10;
/// The budget of a tenant. Those that fill it split [`MAX_BYTES`], if that gives them more.
const MIN_TENANT_BYTES: usize = 128 << 10;
const BUDGET_PER_TENANT_KEY: usize = 512;

/// The memory that a queued row needs besides its event.
const ROW_OVERHEAD: usize = size_of::<Row>() + size_of::<Loaded<Sendable>>();

/// Keys that make no progress hold up a poll for at most one interval divided by this.
const WAIT_DIVISOR: u32 = 5;

/// How long the sink is reported as degraded after a row that lacks a sequence number.
const DEGRADED_PERIOD: Duration = Duration::from_secs(600);

const MAX_REPORTED_KEYS: usize = 5;

/// The state that the sources share with the task that delivers the keys.
pub(crate) struct Sequencer {
    outbox: String,
    keys: Mutex<Keys<Sendable>>,
    /// Wakes the task.
    offered: Notify,
    /// Wakes the sources that wait for room.
    advanced: Notify,
    unnumbered_at: Mutex<Option<Instant>>,
}

/// Prepares `row`, which has the sequence `number` in its key, for the sink that `lease` is for.
/// `remaining` has the row's outstanding deliveries. If none is due at `now`, returns the reason,
/// which then blocks the key. An operator's replays are left out, because they bypass the order.
pub(crate) fn load(
    row: &Arc<Row>,
    remaining: &RemainingRoutes,
    number: i64,
    lease: &Lease,
    routes: &Routes,
    now: i64,
) -> Result<Loaded<Sendable>, Reason> {
    // Collect the leased routes that are due, and the error of any that has failed before.
    let mut attempts = Attempts::default();
    let mut error = None;
    match remaining {
        // A new row lists no deliveries, and is outstanding on every route.
        RemainingRoutes::All => attempts = Attempts::first(lease.routes),
        RemainingRoutes::Only(deliveries) => {
            for delivery in deliveries
                .iter()
                .filter(|delivery| delivery.attempt.replays == 0)
            {
                let route = routes.index_of(&delivery.route);
                let Some(route) = route.filter(|&route| lease.routes.contains(route)) else {
                    continue;
                };

                error = delivery.error.as_ref().or(error);
                // Only a retry waits for its time. A first attempt is due as soon as it is the
                // row's turn in its key.
                if delivery.error.is_none() || delivery.next_attempt_at.is_none_or(|at| at <= now) {
                    attempts.add_stored(route, delivery);
                }
            }
        }
    }

    if attempts.routes.is_empty() {
        // Either the deliveries are backing off after `error`, or the row was found as outstanding
        // although it lists no usable delivery for this sink.
        let malformed = Reason::from("its deliveries are malformed");
        let reason = error.unwrap_or(&malformed);
        return Err(reason.with_text(format!("row {}: {reason}", row.id)));
    }

    Ok(Loaded {
        number,
        bytes: row.event.size() + ROW_OVERHEAD,
        has_failed: error.is_some(),
        row: Sendable {
            row: row.clone(),
            attempts,
            lease: lease.clone(),
            // Whether the stored row lists its deliveries, which decides how it is updated later.
            is_routed: *remaining != RemainingRoutes::All,
        },
    })
}

/// A tenant's part of the memory for queued rows. Most tenants have a few rows, and take no part.
#[derive(Default)]
pub(crate) struct TenantShare(Option<TenantQueues>);

impl TenantShare {
    /// Fits the budget of `keys` to their backlog, and to that of the other tenants in `queues`.
    pub(crate) fn update(&mut self, keys: &mut Keys<Sendable>, queues: &TenantQueues) {
        if keys.is_drained() {
            self.0 = None;
        } else if !keys.wants_rows() {
            self.0.get_or_insert_with(|| queues.clone());
        }

        let share = self.0.as_ref().map_or(0, |it| MAX_BYTES / it.count());
        keys.budget = share.max(MIN_TENANT_BYTES);
        keys.max_keys = MAX_KEYS.min(keys.budget / BUDGET_PER_TENANT_KEY);
    }

    pub(crate) fn has_backlog(&self) -> bool {
        self.0.is_some()
    }
}

impl Sequencer {
    pub(super) fn new(
        outbox: &str,
        max_run: usize,
        max_in_flight: usize,
        interval: Duration,
    ) -> Self {
        let keys = Keys::new(max_run, max_in_flight, MAX_BYTES, interval / WAIT_DIVISOR);
        Self {
            outbox: outbox.to_owned(),
            keys: Mutex::new(keys),
            offered: Notify::new(),
            advanced: Notify::new(),
            unnumbered_at: Mutex::default(),
        }
    }

    pub(crate) fn lock_keys(&self) -> MutexGuard<'_, Keys<Sendable>> {
        lock(&self.keys)
    }

    /// Tells the task that delivers the keys that they have changed. Calls coalesce.
    pub(crate) fn wake_task(&self) {
        self.offered.notify_one();
    }

    /// Waits for a call of [`wake_task`](Self::wake_task). Cancel safe.
    pub(crate) async fn wait_woken(&self) {
        self.offered.notified().await;
    }

    /// Makes the callers of [`wait_until`](Self::wait_until) check their condition again.
    pub(crate) fn wake_waiters(&self) {
        self.advanced.notify_waiters();
    }

    /// Limits the queued rows to the share of one of the sink's `outboxes`.
    pub(super) fn share_budget(&self, outboxes: usize) {
        lock(&self.keys).budget = MIN_BYTES.max(MAX_BYTES / outboxes);
    }

    /// Notes a row that has no number, which is an issue if it has a key.
    pub(super) fn observe_unnumbered(&self, row: &Row, fields: &EntityFields) {
        if row.not_before.is_none() && row.event.entity_id(fields).as_null().is_none() {
            *lock(&self.unnumbered_at) = Some(Instant::now());
        }
    }

    /// Waits until `condition` holds. Cancel safe.
    pub(crate) async fn wait_until(&self, condition: impl Fn(&Keys<Sendable>) -> bool) {
        loop {
            // Create the future before checking, so that no notification is missed.
            let advanced = self.advanced.notified();
            let deadline = lock(&self.keys).wait_deadline();
            if condition(&lock(&self.keys)) {
                return;
            }

            tokio::select! {
                () = advanced => {}
                () = sleep_until_opt(deadline) => {}
            }
        }
    }

    /// Returns an issue for each of the first blocked keys, and one if a recent row had a key but
    /// no sequence number.
    pub(crate) fn health_issues(&self) -> Vec<HealthIssue> {
        let outbox = &self.outbox;
        let keys = lock(&self.keys);
        let mut reasons: Vec<Reason> = keys
            .blocked()
            .take(MAX_REPORTED_KEYS)
            .map(|(key, reason)| {
                reason.with_text(format!("key {key:?} in {outbox} is blocked by {reason}"))
            })
            .collect();
        if keys.blocked().len() > MAX_REPORTED_KEYS {
            reasons.push(format!("more keys in {outbox} are blocked").into());
        }
        let mut issues: Vec<_> = reasons
            .into_iter()
            .map(|reason| HealthIssue {
                scope: IssueScope::Key,
                reason,
            })
            .collect();

        if lock(&self.unnumbered_at).is_some_and(|at| at.elapsed() < DEGRADED_PERIOD) {
            issues.push(HealthIssue {
                scope: IssueScope::Unnumbered,
                reason: format!(
                    "rows of {outbox} have a key but no sequence number, and are delivered in no \
                     order; open the outbox as ordered in every writer or, in SQL, run \
                     `toa-outbox init --ordered`"
                )
                .into(),
            });
        }
        issues
    }
}
