//! The relay of one tenant, which borrows the workers and the leases of the home's relay.
//!
//! See the [glossary](toa_outbox_core::glossary) for *tenant* and *home*.

use std::{
    sync::{Arc, Once},
    time::Duration,
};

use futures::FutureExt;
use toa_outbox_core::{
    lease::tenants::TenantLanes,
    model::{failure::Reason, sink::IssueScope},
    operations::Operations,
    routing::tenant::Tenant,
    settings::Settings,
    store::sanitize_reason,
};
use tokio::{
    sync::{mpsc, watch},
    task::JoinSet,
};
use tokio_util::sync::CancellationToken;

use super::{
    Relay,
    attach::Attacher,
    supervisor::{Extent, Supervisor, Task},
};
use crate::{
    pipeline::{
        outboxes::Outboxes,
        pump_timer::{PollRange, PollTrigger},
        stats::StatsCollector,
        worker::Worker,
    },
    registry::cache::RegistryCache,
};

/// The time from a hint whose row was not found to the next poll. It doubles from there.
const MIN_POLL_DELAY: Duration = Duration::from_millis(10);

/// What the relay of the home lends to those of its tenants.
pub(crate) struct HomeRelay {
    pub(crate) settings: Settings,
    pub(crate) instance: String,
    pub(crate) registry: Arc<RegistryCache>,
    pub(crate) operations: Operations,
    pub(crate) lanes: TenantLanes,
    pub(crate) stats: StatsCollector,
    /// Cancelled when the whole relay stops.
    pub(crate) stop: CancellationToken,
    outboxes: Outboxes,
    flush_rx: watch::Receiver<bool>,
    tasks: mpsc::UnboundedSender<Task>,
}

impl Relay {
    /// Joins the groups that divide the tenants. `digest` stands for the configuration in which all
    /// instances must agree.
    pub(crate) fn host_tenants(&self, digest: &str) -> HomeRelay {
        let sinks: Vec<_> = self.workers().iter().map(|worker| &*worker.name).collect();
        let lanes = self.leases.join_tenants(&sinks, digest);
        self.outboxes.set_tenant_lanes(&lanes);

        HomeRelay {
            settings: self.settings.clone(),
            instance: self.leases.instance.clone(),
            registry: self.registry.clone(),
            operations: self.operations.clone(),
            lanes,
            stats: self.stats.clone(),
            stop: self.stop.clone(),
            outboxes: self.outboxes.clone(),
            flush_rx: self.flush_rx.clone(),
            tasks: self.tasks.clone(),
        }
    }

    /// Polls `table` for a row that was just inserted. Returns `false` if it is not attached.
    pub(crate) fn poll_hinted(&self, table: &str) -> bool {
        let outboxes = self.outboxes.list();
        let Some(outbox) = outboxes.iter().find(|outbox| outbox.table() == table) else {
            return false;
        };
        outbox.mark_awake();
        outbox.notify_new_rows();
        true
    }

    pub(crate) fn wake_pumps(&self) {
        self.outboxes.wake_pumps();
    }

    /// Returns `true` if an attached outbox has lost its manifest, as in a dropped database.
    pub(crate) fn has_lost_manifest(&self) -> bool {
        let snapshot = self.registry.snapshot();
        let outboxes = self.outboxes.list();
        outboxes.iter().any(|it| !snapshot.is_examined(it.table()))
    }

    /// Returns the failing operations and the blocked keys of a tenant, for one sink.
    pub(crate) fn issues_of(&self, sink: &Arc<str>) -> Vec<(IssueScope, Reason)> {
        let failures = self.operations.failures_of(sink).into_iter();
        let mut issues: Vec<_> = failures
            .map(|(scope, cause)| (scope, cause.into()))
            .collect();

        for dispatcher in self.outboxes.dispatchers() {
            let sequencers = dispatcher
                .sinks()
                .iter()
                .filter(|handle| handle.name() == sink)
                .filter_map(|handle| handle.sequencer.as_ref());
            let blocked = sequencers.flat_map(|sequencer| sequencer.health_issues());
            issues.extend(blocked.map(|issue| (issue.scope, issue.reason)));
        }

        let sanitize = |(scope, reason): (_, Reason)| (scope, sanitize_reason(&reason));
        issues.into_iter().map(sanitize).collect()
    }
}

impl HomeRelay {
    pub(crate) fn workers(&self) -> &[Arc<Worker>] {
        self.outboxes.workers()
    }

    /// Runs `task`, which must end after [`stop`](Self::stop). Until then, the lanes are kept.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        // Fails only after the supervisor has exited.
        let _ = self.tasks.send(Task::Completion(task.boxed()));
    }

    /// Starts a relay for the outboxes that `attacher` prepares. It ends after `stop`, and its
    /// failures count against no other tenant.
    pub(crate) fn start_tenant(
        &self,
        tenant: &Tenant,
        attacher: &Attacher,
        stop: CancellationToken,
    ) -> Relay {
        let (leases, assign_lanes) = self.lanes.delegate(tenant);
        let (tasks, task_rx) = mpsc::unbounded_channel();
        let supervisor = Supervisor {
            extent: Extent::Tenant,
            delivery_tasks: JoinSet::new(),
            completion_tasks: JoinSet::new(),
            task_rx,
            membership: JoinSet::new(),
            closing: stop.child_token(),
            stop: stop.clone(),
            drained: CancellationToken::new(),
            crashed: CancellationToken::new(),
            leave: CancellationToken::new(),
            outboxes: self.outboxes.add_tenant(),
            shutdown_timeout: self.settings.shutdown_timeout,
        };

        // It takes the place of the workers, whose end otherwise shows that all sends have ended.
        let drain = wait_sent(supervisor.outboxes.clone(), stop.clone());
        let _ = tasks.send(Task::Delivery(drain.boxed()));

        let relay = Relay {
            settings: self.settings.clone(),
            database: attacher.database().clone(),
            leases,
            outboxes: supervisor.outboxes.clone(),
            registry: attacher.cache.clone(),
            operations: Operations::default(),
            new_outbox: Arc::default(),
            role: attacher.role,
            gauge_scope: super::GaugeScope::Sinks,
            row_issues: Arc::default(),
            first_attach: Once::new(),
            stats: self.stats.clone(),
            tasks,
            flush_rx: self.flush_rx.clone(),
            _stop_guard: stop.clone().drop_guard(),
            closing: supervisor.closing.clone(),
            stop,
            drained: supervisor.drained.clone(),
            crashed: supervisor.crashed.clone(),
            crash_log: Once::new(),
            has_leased: false.into(),
            finished: supervisor.spawn(None).shared(),
        };

        relay.outboxes.set_polling(Some(PollRange {
            min: MIN_POLL_DELAY,
            max: self.settings.interval.max(MIN_POLL_DELAY),
            trigger: PollTrigger::Hints,
        }));
        relay.spawn_cancellable(assign_lanes);
        relay.start_maintainer(attacher);
        relay
    }
}

/// Waits for `stop`, and then until the workers have no row of `outboxes`.
async fn wait_sent(outboxes: Outboxes, stop: CancellationToken) {
    stop.cancelled().await;
    for outbox in outboxes.list() {
        let in_flight = outbox.in_flight();
        in_flight.wait_until(|counts| counts.sending == 0).await;
    }
}
