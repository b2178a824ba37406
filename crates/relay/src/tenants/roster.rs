//! The state of every tenant in this process. Performs no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::{Arc, Mutex, OnceLock, Weak},
    time::Duration,
};

use toa_outbox_core::{model::lane::LANES, routing::tenant::Tenant, util::lock::lock};
use tokio::{sync::Notify, time::Instant};
use tokio_util::sync::CancellationToken;

use super::survey::Survey;
use crate::relay::Relay;

/// One in this many sweeps of a tenant is full, even if a fast one would do.
const FULL_SWEEP_EVERY: u128 = 5;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    Asleep,
    Awake,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum SweepKind {
    /// Takes a new [`Survey`].
    Full,
    /// Only checks these outboxes for unfinished rows. The last survey found no work, and nothing
    /// has invalidated it.
    Fast(Vec<String>),
}

/// Why a tenant is woken.
pub(super) enum Wake {
    /// A row was inserted into this outbox.
    Insert(String),
    /// An operator has changed something.
    Request,
    /// The sweep has found work, or a former owner may have left some.
    Sweep,
}

/// What has happened since the relay of a tenant last looked.
#[derive(Default)]
pub(super) struct News {
    /// The outboxes with an insert.
    pub(super) inserts: BTreeSet<String>,
    /// Whether anything else may have changed.
    pub(super) is_outdated: bool,
}

/// Connects the roster with the task of a tenant that is awake.
pub(super) struct Signals {
    /// Cancelled when the tenant is dropped, or the whole relay stops.
    pub(super) stop: CancellationToken,
    /// Set once it has started.
    pub(super) relay: OnceLock<Weak<Relay>>,
    news: Mutex<News>,
    has_news: Notify,
}

impl Signals {
    fn add(&self, cause: Wake) {
        let mut news = lock(&self.news);
        match cause {
            Wake::Insert(outbox) => drop(news.inserts.insert(outbox)),
            Wake::Request | Wake::Sweep => news.is_outdated = true,
        }
        self.has_news.notify_one();
    }

    /// Cancel safe.
    pub(super) async fn next(&self) -> News {
        self.has_news.notified().await;
        mem::take(&mut lock(&self.news))
    }
}

pub(super) struct Entry {
    pub(super) lane: u8,
    /// `None` while it is asleep.
    pub(super) signals: Option<Arc<Signals>>,
    /// Why its relay has last failed, and when. Cleared once it has started again.
    pub(super) failure: Option<(String, Instant)>,
    /// The result of the last sweep.
    pub(super) survey: Result<Survey, String>,
    /// When this instance last swept it, or else became responsible for it.
    pub(super) swept_at: Instant,
    sweep_at: Instant,
    /// Whether `survey` may be outdated by more than new rows.
    needs_survey: bool,
    found_at: Instant,
    /// When it last had an insert, whichever instance owned it then.
    hinted_at: Option<Instant>,
}

impl Entry {
    fn new(tenant: &Tenant) -> Self {
        let now = Instant::now();
        Self {
            lane: tenant.lane(),
            signals: None,
            failure: None,
            survey: Ok(Survey::default()),
            swept_at: now,
            sweep_at: now,
            needs_survey: true,
            found_at: now,
            hinted_at: None,
        }
    }

    pub(super) fn state(&self) -> State {
        match self.signals {
            Some(_) => State::Awake,
            None => State::Asleep,
        }
    }
}

pub(super) struct Roster {
    entries: Mutex<BTreeMap<Tenant, Entry>>,
    sweep_period: Duration,
    started_at: Instant,
}

impl Roster {
    pub(super) fn new(sweep_period: Duration) -> Self {
        Self {
            entries: Mutex::default(),
            sweep_period,
            started_at: Instant::now(),
        }
    }

    /// Adds the `listed` tenants, and stops and forgets the others. Keeps those that a hint has
    /// added since the listing `started`.
    pub(super) fn replace(&self, listed: Vec<Tenant>, started: Instant) {
        let mut entries = lock(&self.entries);
        entries.retain(|tenant, entry| {
            let exists = entry.found_at >= started || listed.binary_search(tenant).is_ok();
            if !exists && let Some(signals) = &entry.signals {
                signals.stop.cancel();
            }
            // It stays until its relay has ended, so that it never has two.
            exists || entry.signals.is_some()
        });

        for tenant in listed {
            entries.entry(tenant).or_insert_with_key(Entry::new);
        }
    }

    /// Records a reason to wake `tenant`. Returns the signals for its task if the caller must start
    /// one. After a failure, only a request does that sooner than `retry_after`.
    pub(super) fn wake(
        &self,
        tenant: &Tenant,
        cause: Wake,
        retry_after: Duration,
        stop: &CancellationToken,
    ) -> Option<Arc<Signals>> {
        let mut entries = lock(&self.entries);
        let entry = entries.entry(tenant.clone()).or_insert_with_key(Entry::new);
        entry.needs_survey = true;
        if let Some(signals) = &entry.signals {
            signals.add(cause);
            return None;
        }

        if let Some((_, failed_at)) = entry.failure
            && failed_at.elapsed() < retry_after
            && !matches!(cause, Wake::Request)
        {
            entry.sweep_at = entry.sweep_at.min(failed_at + retry_after);
            return None;
        }

        let signals = Arc::new(Signals {
            stop: stop.child_token(),
            relay: OnceLock::new(),
            news: Mutex::default(),
            has_news: Notify::new(),
        });
        signals.add(cause);
        Some(entry.signals.insert(signals).clone())
    }

    pub(super) fn record_hint(&self, tenant: &Tenant) {
        let mut entries = lock(&self.entries);
        let entry = entries.entry(tenant.clone()).or_insert_with_key(Entry::new);
        entry.hinted_at = Some(Instant::now());
    }

    /// Returns the tenants that are asleep here, and have had an insert within a sweep period.
    pub(super) fn recently_hinted(&self) -> Vec<Tenant> {
        let is_recent = |hinted_at: Instant| hinted_at.elapsed() < self.sweep_period;
        lock(&self.entries)
            .iter()
            .filter(|(_, entry)| entry.signals.is_none() && entry.hinted_at.is_some_and(is_recent))
            .map(|(tenant, _)| tenant.clone())
            .collect()
    }

    /// Records that the relay of `tenant` is running.
    pub(super) fn clear_failure(&self, tenant: &Tenant) {
        if let Some(entry) = lock(&self.entries).get_mut(tenant) {
            entry.failure = None;
        }
    }

    /// Returns `true` unless `tenant` has had an insert within `period`.
    pub(super) fn is_quiet(&self, tenant: &Tenant, period: Duration) -> bool {
        let hinted_at = lock(&self.entries).get(tenant).and_then(|it| it.hinted_at);
        hinted_at.is_none_or(|at| at.elapsed() >= period)
    }

    /// Records that the task of `tenant` has ended. A sweep after `delay` finds the rows whose
    /// hints came too late for it.
    pub(super) fn put_to_sleep(&self, tenant: &Tenant, failure: Option<String>, delay: Duration) {
        if let Some(entry) = lock(&self.entries).get_mut(tenant) {
            let now = Instant::now();
            // A tenant that keeps failing is left to the periodic sweeps.
            if failure.is_none() || entry.failure.is_none() {
                entry.sweep_at = entry.sweep_at.min(now + delay);
            }
            entry.signals = None;
            entry.needs_survey = true;
            entry.failure = failure.map(|cause| (cause, now));
        }
    }

    pub(super) fn sweep_all_now(&self) {
        let now = Instant::now();
        for entry in lock(&self.entries).values_mut() {
            entry.sweep_at = now;
            entry.needs_survey = true;
        }
    }

    /// Returns the tenants in `state` and in the `owned` lanes whose sweep is due, or whose last
    /// one is older than `max_age`. Schedules their next one.
    pub(super) fn take_due(
        &self,
        state: State,
        owned: &[u8],
        max_age: Duration,
    ) -> Vec<(Tenant, SweepKind)> {
        let now = Instant::now();
        let mut due = Vec::new();
        for (tenant, entry) in lock(&self.entries).iter_mut() {
            let is_due = entry.sweep_at <= now || now - entry.swept_at > max_age;
            if owned.binary_search(&entry.lane).is_err() {
                entry.swept_at = now;
            } else if is_due && entry.state() == state {
                entry.sweep_at = self.next_sweep(entry.lane, now);
                due.push((tenant.clone(), self.next_kind(entry, now)));
            }
        }
        due
    }

    fn next_kind(&self, entry: &mut Entry, now: Instant) -> SweepKind {
        // The lanes take turns, which spreads the load.
        let periods = (now - self.started_at).as_millis() / self.sweep_period.as_millis();
        let has_turn = (periods + u128::from(entry.lane)).is_multiple_of(FULL_SWEEP_EVERY);
        if mem::take(&mut entry.needs_survey) || has_turn || entry.state() == State::Awake {
            return SweepKind::Full;
        }

        let tables = entry.survey.as_ref().ok().and_then(Survey::finished_tables);
        tables.map_or(SweepKind::Full, SweepKind::Fast)
    }

    /// Gives each lane its own moment in the period, which spreads the load.
    fn next_sweep(&self, lane: u8, now: Instant) -> Instant {
        let period = self.sweep_period;
        let offset = period * u32::from(lane) / u32::from(LANES);
        let elapsed = (now - self.started_at + offset).as_millis() % period.as_millis();
        now + period - Duration::from_millis(elapsed.try_into().unwrap_or(0))
    }

    pub(super) fn record_sweep(&self, tenant: &Tenant, survey: Result<Survey, String>) {
        if let Some(entry) = lock(&self.entries).get_mut(tenant) {
            // Nothing is left for the relay to fail on.
            if survey.as_ref().is_ok_and(|survey| !survey.needs_relay) {
                entry.failure = None;
            }
            entry.survey = survey;
            entry.swept_at = Instant::now();
        }
    }

    /// Records that a fast sweep has found no row, so that the last survey still holds.
    pub(super) fn record_fast_sweep(&self, tenant: &Tenant) {
        if let Some(entry) = lock(&self.entries).get_mut(tenant) {
            entry.swept_at = Instant::now();
        }
    }

    /// Calls `visit` for each tenant in the `owned` lanes, in the order of their names.
    pub(super) fn for_each(&self, owned: &[u8], mut visit: impl FnMut(&Tenant, &Entry)) {
        for (tenant, entry) in lock(&self.entries).iter() {
            if owned.binary_search(&entry.lane).is_ok() {
                visit(tenant, entry);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const PERIOD: Duration = Duration::from_mins(1);

    /// Returns `true` for each of the next `count` sweeps of `tenant` that is full.
    async fn surveys(roster: &Roster, tenant: &Tenant, count: usize) -> Vec<bool> {
        let mut surveys = Vec::new();
        for _ in 0..count {
            advance(PERIOD).await;
            let due = roster.take_due(State::Asleep, &[tenant.lane()], Duration::MAX);
            surveys.push(due[0].1 == SweepKind::Full);
        }
        surveys
    }

    #[tokio::test(start_paused = true)]
    async fn quiet_tenant_gets_fast_sweeps_between_full_ones() {
        // Its lane is 2, so the third period is its turn.
        let tenant = Tenant::parse("acme").unwrap();
        let roster = Roster::new(PERIOD);
        roster.replace(vec![tenant.clone()], Instant::now());
        let expected = [true, false, true, false, false, false, false, true];
        assert_eq!(surveys(&roster, &tenant, 8).await, expected);

        roster.sweep_all_now();
        assert_eq!(surveys(&roster, &tenant, 2).await, [true, false]);

        roster.record_sweep(&tenant, Err("locked".into()));
        assert_eq!(surveys(&roster, &tenant, 2).await, [true, true]);
    }
}
