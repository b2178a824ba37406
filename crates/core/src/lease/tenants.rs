//! The lanes of tenants, which have no groups of their own.
//!
//! In the groups of the home, all tenants together count as one outbox, with one route to each
//! sink. Whoever owns a tenant's [lane](Tenant::lane) there owns every lane of its outboxes. The
//! two leases share one deadline, so revoking the first ends the second at once.
//!
//! See the [glossary](crate::glossary) for *tenant*, *home*, *group* and *lease*.

use std::sync::{Arc, Mutex};

use tokio::sync::watch;

use super::{LaneSubscriber, LanesBySink, Leases, Ownership, SinkLanes, Subscriptions};
use crate::{
    model::{
        lane::LANES,
        route::{NAMED_PREFIX, RouteId},
        sink::Order,
    },
    routing::{routes::RouteSet, tenant::Tenant},
};

/// The name under which a group lists all tenants. No outbox can have it, because of the `$`.
pub const ALL_TENANTS: &str = "$tenants";

/// Returns the route on which the members of a sink's group divide the tenants.
pub(super) fn tenant_route(sink: &str) -> RouteId {
    RouteId::new(sink, NAMED_PREFIX)
}

/// A live view of the tenants that this instance owns.
#[derive(Clone)]
pub struct TenantLanes {
    instance: String,
    home: Ownership,
}

impl Leases {
    /// Joins the groups of `sinks` for the tenants. `digest` stands for the configuration in which
    /// all instances must agree.
    pub fn join_tenants(&self, sinks: &[&str], digest: &str) -> TenantLanes {
        let home = self.own(LaneSubscriber {
            name: ALL_TENANTS.to_owned(),
            routes: sinks.iter().map(|sink| tenant_route(sink)).collect(),
            orders: vec![Order::None; sinks.len()],
            declarations: vec![Some(digest.to_owned()); sinks.len()],
            served: Mutex::new(Some((0..sinks.len()).collect())),
            lanes: watch::Sender::default(),
        });
        self.join(vec![home.clone()]);

        TenantLanes {
            instance: self.instance.clone(),
            home,
        }
    }
}

impl TenantLanes {
    /// Returns `true` if this instance owns `lane` for any sink.
    pub fn owns(&self, lane: u8) -> bool {
        !self.home.lanes().leases(lane).is_empty()
    }

    /// Returns the lanes that it [owns](Self::owns), in ascending order.
    pub fn list(&self) -> Vec<u8> {
        self.home.lanes().list()
    }

    /// Waits until the assignment of any sink changes. Cancel safe.
    pub async fn changed(&mut self) {
        self.home.changed().await;
    }

    pub fn has_lease(&self, sink: &str) -> bool {
        self.home.has_lease(sink)
    }

    /// Returns the leases for the outboxes of `tenant`, and the task that assigns their lanes. The
    /// task never ends.
    pub fn delegate(&self, tenant: &Tenant) -> (Leases, impl Future<Output = ()> + use<>) {
        let (subscriptions, mut changes) = watch::channel(Subscriptions::default());
        let (assigned, assigned_rx) = watch::channel(());
        let leases = Leases {
            instance: self.instance.clone(),
            subscriptions,
            assigned: assigned_rx,
        };

        let mut home = self.home.clone();
        let lane = tenant.lane();
        let task = async move {
            loop {
                tokio::select! {
                    Ok(()) = changes.changed() => {}
                    () = home.changed() => {}
                }

                let owned = home.lanes.borrow().clone();
                for outbox in &changes.borrow().outboxes {
                    outbox.lanes.send_replace(expand(&owned, lane, outbox));
                }
                assigned.send_replace(());
            }
        };
        (leases, task)
    }
}

/// Returns all lanes of a tenant's `outbox` for each sink that has its `lane` in the `home`.
fn expand(home: &LanesBySink, lane: u8, outbox: &LaneSubscriber) -> LanesBySink {
    let expand_sink = |(sink, lanes): (&Arc<str>, &Arc<SinkLanes>)| {
        let routes = if lanes.routes(lane).is_empty() {
            RouteSet::default()
        } else {
            outbox.served_for(sink)
        };
        let expanded = SinkLanes {
            routes: vec![routes; LANES.into()],
            owns_cursor: false,
            deadline: lanes.deadline.clone(),
        };
        (sink.clone(), Arc::new(expanded))
    };
    home.iter().map(expand_sink).collect()
}
