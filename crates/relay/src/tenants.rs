//! Serves the tenants of a home, each only while it has work.
//!
//! A tenant is *asleep* while it has none, and then costs no task and no connection. Three things
//! wake it, which starts [a relay for it](awake):
//!
//! - A [hint](toa_outbox_core::store::tenants::Hint) that one of its outboxes has a new row.
//! - A request from an operator's command, such as a replay.
//! - The [sweep], which examines every tenant about once a minute.
//!
//! Only the sweep is needed for correctness. The other two reduce latency.
//!
//! See the [glossary](toa_outbox_core::glossary) for *tenant* and *home*.

mod awake;
pub mod directory;
mod gauges;
pub mod overview;
mod report;
mod restore;
mod roster;
pub mod survey;
mod sweep;

use std::{sync::Arc, time::Duration};

use futures::future::join5;
use toa_outbox_core::{
    error::Result,
    model::sink::IssueScope,
    operations::Operation,
    routing::{component::Component, routes::Routes, tenant::Tenant},
    store::tenants::Hint,
    util::clock::ticker,
};
use tokio::time::{Instant, sleep};

use crate::relay::{Relay, tenant::HomeRelay};
use directory::Directory;
use roster::{Roster, Wake};

/// How soon to reopen the feed of hints after it has failed.
const REOPEN_DELAY: Duration = Duration::from_secs(1);

/// Returns the routes of a component to the local sinks.
pub type Router = Box<dyn Fn(&Component) -> Result<Routes> + Send + Sync>;

struct Tenants {
    home: HomeRelay,
    directory: Directory,
    router: Router,
    roster: Roster,
    /// Fails while no hints arrive.
    watching: Operation,
}

/// Makes `relay` serve its share of the tenants in `directory`, until it stops.
///
/// `digest` stands for the sinks and the patterns, in which all instances must agree.
pub fn serve(relay: &Relay, directory: Directory, router: Router, digest: &str) {
    let home = relay.host_tenants(digest);
    let watching = "watching the tenants".to_owned();
    let tenants = Arc::new(Tenants {
        watching: home
            .operations
            .add_for_all(watching, IssueScope::Maintenance(None)),
        roster: Roster::new(sweep::period(&home.settings)),
        home,
        directory,
        router,
    });

    tenants.home.spawn(report::run(tenants.clone()));
    relay.spawn_cancellable(async move {
        join5(
            tenants.list_forever(),
            tenants.watch_forever(),
            tenants.follow_lanes(),
            tenants.follow_requests(),
            sweep::run(&tenants),
        )
        .await;
    });
}

impl Tenants {
    /// Starts the relay of `tenant` if this instance owns it, or tells the running one.
    fn wake(self: &Arc<Self>, tenant: &Tenant, cause: Wake) {
        if !self.home.lanes.owns(tenant.lane()) {
            return;
        }

        let retry_after = self.home.settings.interval;
        if let Some(signals) = self
            .roster
            .wake(tenant, cause, retry_after, &self.home.stop)
        {
            self.home
                .spawn(awake::run(self.clone(), tenant.clone(), signals));
        }
    }

    /// Adds new tenants to the roster, and removes the dropped ones.
    async fn list_forever(&self) {
        let operations = &self.home.operations;
        let listing = operations.add_for_all("listing tenants".into(), IssueScope::Coordination);
        let mut tick = ticker(self.home.settings.interval);
        loop {
            let started = Instant::now();
            if let Some(listed) = listing.record(self.directory.list().await) {
                self.roster.replace(listed.tenants, started);
            }
            tick.tick().await;
        }
    }

    async fn watch_forever(self: &Arc<Self>) {
        loop {
            let Err(error) = self.watch().await;
            let effect = "; a new event of an idle tenant waits for up to a poll interval";
            self.watching.fail(&error, effect);
            sleep(REOPEN_DELAY).await;
        }
    }

    async fn watch(self: &Arc<Self>) -> Result<std::convert::Infallible> {
        let mut feed = self.directory.watch().await?;
        let mut is_first = true;
        loop {
            for Hint { database, outbox } in feed.next().await? {
                if let Some(tenant) = self.directory.parse(&database) {
                    self.roster.record_hint(&tenant);
                    self.wake(&tenant, Wake::Insert(outbox));
                }
            }

            // The feed works, and has missed what was written before.
            if std::mem::take(&mut is_first) {
                self.watching.set_error(None);
                self.roster.sweep_all_now();
            }
        }
    }

    /// Has all tenants swept after each rebalance, because hints are ignored without a lease.
    /// Wakes the active ones at once, because a sweep can take minutes on a busy instance.
    async fn follow_lanes(self: &Arc<Self>) {
        let mut lanes = self.home.lanes.clone();
        loop {
            lanes.changed().await;
            for tenant in self.roster.recently_hinted() {
                self.wake(&tenant, Wake::Sweep);
            }
            self.roster.sweep_all_now();
        }
    }

    /// Wakes the tenants that operators have changed.
    async fn follow_requests(self: &Arc<Self>) {
        let registry = &self.home.registry;
        let name = "waking tenants on request".to_owned();
        let operation = self
            .home
            .operations
            .add_for_all(name, IssueScope::Auxiliary);
        let mut snapshots = registry.subscribe();

        while snapshots.changed().await.is_ok() {
            let snapshot = registry.snapshot();
            for (name, requested_at) in snapshot.wake_requests() {
                if let Some(tenant) = self.directory.parse(name) {
                    if !self.home.lanes.owns(tenant.lane()) {
                        continue;
                    }
                    self.wake(&tenant, Wake::Request);
                }
                operation.record(registry.registry.finish_wake(name, requested_at).await);
            }
        }
    }
}
