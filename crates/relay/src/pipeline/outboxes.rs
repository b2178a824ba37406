//! The attached outboxes of a relay, and the state that they share.

use std::sync::{Arc, Mutex, OnceLock, Weak};

use toa_outbox_core::{lease::tenants::TenantLanes, util::lock::lock};

use super::{
    dispatcher::Dispatcher, outbox_state::OutboxState, pump_timer::PollRange,
    stream_progress::StreamProgress, worker::Worker,
};

/// Clones share the list, so they see the outboxes that are attached later.
#[derive(Clone, Default)]
pub(crate) struct Outboxes {
    inner: Arc<Mutex<Inner>>,
    workers: Arc<[Arc<Worker>]>,
    progress: Arc<StreamProgress>,
    tenant_lanes: Arc<OnceLock<TenantLanes>>,
}

#[derive(Default)]
struct Inner {
    /// For each outbox, the dispatcher of its sinks without a cursor.
    dispatchers: Vec<Arc<Dispatcher>>,
    /// The lists of the tenants that are awake.
    tenants: Vec<Weak<Mutex<Inner>>>,
    is_listening: bool,
    polling: Option<PollRange>,
}

impl Inner {
    fn outboxes(&self) -> impl Iterator<Item = &Arc<OutboxState>> {
        self.dispatchers
            .iter()
            .map(|dispatcher| dispatcher.outbox())
    }

    fn update_polling(&self) {
        let range = self
            .polling
            .map(|range| range.shared_by(self.dispatchers.len()));
        for outbox in self.outboxes() {
            outbox.timer().set_polling(range);
        }
    }
}

impl Outboxes {
    pub(crate) fn new(workers: Vec<Arc<Worker>>) -> Self {
        Self {
            workers: workers.into(),
            ..Self::default()
        }
    }

    /// Returns an empty list for a tenant, which shares the workers of this one.
    pub(crate) fn add_tenant(&self) -> Self {
        let tenant = Self {
            workers: self.workers.clone(),
            ..Self::default()
        };

        let tenants = &mut lock(&self.inner).tenants;
        tenants.retain(|tenant| tenant.strong_count() > 0);
        tenants.push(Arc::downgrade(&tenant.inner));
        tenant
    }

    /// Returns the dispatchers of all outboxes that use the workers, including those of tenants.
    fn all_dispatchers(&self) -> Vec<Arc<Dispatcher>> {
        let inner = lock(&self.inner);
        let mut dispatchers = inner.dispatchers.clone();
        for tenant in inner.tenants.iter().filter_map(Weak::upgrade) {
            dispatchers.extend_from_slice(&lock(&tenant).dispatchers);
        }
        dispatchers
    }

    /// Like [`list`](Self::list), but includes the outboxes of tenants.
    pub(crate) fn list_all(&self) -> Vec<Arc<OutboxState>> {
        let dispatchers = self.all_dispatchers();
        dispatchers.iter().map(|it| it.outbox().clone()).collect()
    }

    /// Adds the outbox of `dispatcher`, which must be the one for its sinks without a cursor.
    pub(crate) fn add(&self, dispatcher: &Arc<Dispatcher>) {
        let mut inner = lock(&self.inner);
        if inner.is_listening {
            dispatcher.outbox().in_flight().open_listener();
        }
        inner.dispatchers.push(dispatcher.clone());
        inner.update_polling();
    }

    pub(crate) fn count(&self) -> usize {
        lock(&self.inner).dispatchers.len()
    }

    pub(crate) fn list(&self) -> Vec<Arc<OutboxState>> {
        lock(&self.inner).outboxes().cloned().collect()
    }

    /// Returns each outbox's dispatcher for the sinks without a cursor.
    pub(crate) fn dispatchers(&self) -> Vec<Arc<Dispatcher>> {
        lock(&self.inner).dispatchers.clone()
    }

    /// Returns the worker of each sink, which serves all outboxes.
    pub(crate) fn workers(&self) -> &Arc<[Arc<Worker>]> {
        &self.workers
    }

    /// Returns the position that the change listener writes, and that every outbox's pump reads.
    pub(crate) fn progress(&self) -> &Arc<StreamProgress> {
        &self.progress
    }

    /// Returns `true` if the lease of `sink` is valid in every outbox that needs it.
    pub(crate) fn has_lease(&self, sink: &str) -> bool {
        self.list().iter().all(|outbox| outbox.has_lease(sink))
            && self.tenant_lanes.get().is_none_or(|it| it.has_lease(sink))
    }

    /// Makes [`has_lease`](Self::has_lease) cover the tenants. Only the first call counts.
    pub(crate) fn set_tenant_lanes(&self, lanes: &TenantLanes) {
        self.tenant_lanes.get_or_init(|| lanes.clone());
    }

    pub(crate) fn tenant_lanes(&self) -> Option<&TenantLanes> {
        self.tenant_lanes.get()
    }

    pub(crate) fn wake_pumps(&self) {
        for outbox in self.list() {
            outbox.wake_pumps();
        }
    }

    /// Makes the sources of every outbox read the rows again that they have read ahead.
    pub(crate) fn forget_reads(&self) {
        for dispatcher in self.all_dispatchers() {
            dispatcher.forget_reads();
        }
    }

    /// Enables or disables fast polls, also in outboxes attached later.
    pub(crate) fn set_polling(&self, range: Option<PollRange>) {
        let mut inner = lock(&self.inner);
        inner.polling = range;
        inner.update_polling();
    }

    /// Starts tracking rows for the change listener, also in outboxes attached later.
    pub(crate) fn open_listener(&self) {
        let mut inner = lock(&self.inner);
        inner.is_listening = true;
        for outbox in inner.outboxes() {
            outbox.in_flight().open_listener();
        }
    }

    /// Stops tracking rows for the change listener, and forgets its position.
    pub(crate) fn close_listener(&self) {
        let mut inner = lock(&self.inner);
        inner.is_listening = false;
        for outbox in inner.outboxes() {
            outbox.in_flight().close_listener();
        }
        drop(inner);

        self.progress.set_position(None);
    }
}
