//! Lane ownership for this instance.
//!
//! Each sink has one group per database, shared by sidecars and services. [`member`] runs the
//! protocol of [`protocol`] in each group that this instance joins. The groups are
//! independent, so a rebalance pauses only its own sink.
//!
//! An outbox subscribes through [`Leases`] and reads its current [`Lanes`] from an [`Ownership`].
//! Each row is then sent under one [`Lease`] per sink.
//!
//! See the [glossary](crate::glossary) for *group*, *member* and *lease*.

pub mod group;
mod member;
pub mod protocol;
pub mod tenants;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
};

use futures::{StreamExt, future::BoxFuture, stream::FuturesUnordered};
use rand::seq::IndexedRandom;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::{
    model::{
        lane::{LANES, Slot},
        route::RouteId,
        sink::Order,
    },
    operations::Operations,
    routing::routes::{RouteSet, Routes},
    settings::Settings,
    util::{clock::LeaseDeadline, lock::lock},
};
use group::GroupStoreRef;
use member::{GroupMember, Shared};

/// This instance's membership in the groups of one database.
pub struct Membership {
    pub leases: Leases,
    /// Yields each sink whose group this instance joins, with the revocations from that group.
    pub groups: mpsc::UnboundedReceiver<(Arc<str>, Revocations)>,
    /// Sinks that this instance cannot deliver to. It yields their lanes if a peer serves them.
    pub unhealthy: watch::Sender<UnhealthySinks>,
    /// Starts with one operation for each group.
    pub operations: Operations,
    /// Starts a graceful leave.
    pub leave: CancellationToken,
    /// Maintains the membership. Spawn it as its own task; it ends after `leave` is cancelled.
    pub task: BoxFuture<'static, ()>,
}

pub type UnhealthySinks = Arc<BTreeSet<Arc<str>>>;

/// Each must be answered with [`Revocation::ack`].
pub type Revocations = mpsc::UnboundedReceiver<Revocation>;

/// A handle for subscribing outboxes to lane assignments. Cheap to clone.
#[derive(Clone)]
pub struct Leases {
    /// The prefix of this instance's member ids.
    pub instance: String,
    /// Also notified when an outbox changes the routes that it serves.
    subscriptions: watch::Sender<Subscriptions>,
    assigned: watch::Receiver<()>,
}

#[derive(Default)]
struct Subscriptions {
    outboxes: Vec<Arc<LaneSubscriber>>,
    /// Sinks whose groups to join even without a route.
    expected: BTreeSet<Arc<str>>,
}

/// The state that a subscribed outbox shares with the membership task.
struct LaneSubscriber {
    name: String,
    /// In declaration order, as indexed by `RouteSet`.
    routes: Vec<RouteId>,
    /// The ordering mode of each route's sink.
    orders: Vec<Order>,
    /// For each route, a digest of the component and the sink, unless both have the defaults.
    declarations: Vec<Option<String>>,
    served: Mutex<Option<RouteSet>>,
    lanes: watch::Sender<LanesBySink>,
}

/// Has an entry for each sink whose group has settled on an assignment.
type LanesBySink = BTreeMap<Arc<str>, Arc<SinkLanes>>;

/// The lanes that one group has assigned to this instance in one outbox.
struct SinkLanes {
    /// The owned routes, indexed by lane.
    routes: Vec<RouteSet>,
    /// Whether the sink is ordered and this instance owns its cursor.
    owns_cursor: bool,
    deadline: LeaseDeadline,
}

/// Returns `{host}-{pid}`, which starts every member id of this process.
fn process_name() -> String {
    let system = rustix::system::uname();
    let host = system.nodename().to_string_lossy();
    format!("{host}-{}", std::process::id())
}

impl Membership {
    /// Creates a membership that joins a sink's group once an outbox serves a route to that sink.
    ///
    /// Nothing happens until the caller spawns the returned `task`.
    pub fn new(settings: &Settings, store: GroupStoreRef) -> Self {
        // These channels connect the relay to the task. The relay sends the outboxes that want
        // lanes (`subscriptions`) and the sinks that it cannot deliver to (`unhealthy`). The task
        // signals each change of lane ownership (`assigned`) and each group that it joins
        // (`groups`).
        let (subscriptions, subscription_rx) = watch::channel(Subscriptions::default());
        let (assigned, assigned_rx) = watch::channel(());
        let (groups, group_rx) = mpsc::unbounded_channel();
        let (unhealthy, unhealthy_rx) = watch::channel(UnhealthySinks::default());
        let leave = CancellationToken::new();
        let operations = Operations::default();

        let shared = Shared {
            // The random suffix keeps a restarted process from reusing an id.
            instance: format!("{}-{:016x}", process_name(), rand::random::<u64>()),
            store,
            heartbeat: settings.heartbeat,
            subscriptions: subscription_rx,
            assigned,
            unhealthy: unhealthy_rx,
            operations: operations.clone(),
            leave: leave.clone(),
        };

        Self {
            leases: Leases {
                instance: shared.instance.clone(),
                subscriptions,
                assigned: assigned_rx,
            },
            groups: group_rx,
            unhealthy,
            operations,
            leave,
            task: Box::pin(run_members(shared, groups)),
        }
    }
}

/// Runs one member per sink, until all have left. A member stays when its routes are withdrawn.
async fn run_members(mut shared: Shared, groups: mpsc::UnboundedSender<(Arc<str>, Revocations)>) {
    let mut joined = BTreeSet::new();
    let mut members = FuturesUnordered::new();

    loop {
        tokio::select! {
            biased;
            () = shared.leave.cancelled() => break,
            Ok(()) = shared.subscriptions.changed() => {}
            Some(()) = members.next() => continue,
        }

        let sinks = shared.subscriptions.borrow().sinks();
        for sink in sinks {
            if joined.insert(sink.clone()) {
                let (revocations, revocation_rx) = mpsc::unbounded_channel();
                // The relay keeps the receiver for as long as this task runs.
                let _ = groups.send((sink.clone(), revocation_rx));
                members.push(GroupMember::new(sink, shared.clone(), revocations).run());
            }
        }
    }

    while members.next().await.is_some() {}
}

impl Subscriptions {
    fn sinks(&self) -> BTreeSet<Arc<str>> {
        let served = self.outboxes.iter().flat_map(|outbox| {
            let routes = outbox.served().iter();
            routes.map(|route| outbox.routes[route].sink.clone())
        });
        served.chain(self.expected.iter().cloned()).collect()
    }
}

impl LaneSubscriber {
    fn served(&self) -> RouteSet {
        lock(&self.served).unwrap_or_default()
    }

    fn served_for(&self, sink: &str) -> RouteSet {
        self.served()
            .iter()
            .filter(|&route| *self.routes[route].sink == *sink)
            .collect()
    }

    fn assign(&self, sink: &Arc<str>, assigned: SinkLanes) {
        self.lanes.send_modify(|lanes| {
            lanes.insert(sink.clone(), Arc::new(assigned));
        });
    }

    fn unassign(&self, sink: &str) {
        self.lanes
            .send_if_modified(|lanes| lanes.remove(sink).is_some());
    }
}

impl Leases {
    /// Subscribes an outbox. It owns no lanes until it [serves](Ownership::serve) a route and is
    /// passed to [`join`](Self::join).
    pub fn subscribe(&self, outbox: &str, routes: &Routes) -> Ownership {
        let component = routes.digest();
        let declarations = routes.list.iter().map(|route| {
            let digests = component.iter().chain(&route.sink_digest).cloned();
            digests.reduce(|component, sink| component + &sink)
        });

        self.own(LaneSubscriber {
            name: outbox.to_owned(),
            routes: routes.ids(RouteSet::all()),
            orders: routes.list.iter().map(|route| route.order).collect(),
            declarations: declarations.collect(),
            served: Mutex::default(),
            lanes: watch::Sender::default(),
        })
    }

    fn own(&self, subscriber: LaneSubscriber) -> Ownership {
        Ownership {
            lanes: subscriber.lanes.subscribe(),
            subscriber: Arc::new(subscriber),
            subscriptions: self.subscriptions.clone(),
            filter: RouteSet::all(),
        }
    }

    /// Adds the served routes of these outboxes to their groups, in one rebalance per group.
    pub fn join(&self, outboxes: Vec<Ownership>) {
        let outboxes = outboxes.into_iter().map(|outbox| outbox.subscriber);
        self.subscriptions
            .send_modify(|subscriptions| subscriptions.outboxes.extend(outboxes));
    }

    /// Joins the groups of `sinks` without any routes, so that the first outbox does not have to
    /// wait until the instance is admitted.
    pub fn join_early(&self, sinks: impl Iterator<Item = Arc<str>>) {
        self.subscriptions
            .send_modify(|subscriptions| subscriptions.expected.extend(sinks));
    }

    /// Returns a receiver that is notified when lane ownership changes.
    pub fn assigned(&self) -> watch::Receiver<()> {
        self.assigned.clone()
    }
}

/// A request to release one sink's work that was started under an earlier assignment.
pub struct Revocation {
    /// Whether to abort in-flight work instead of draining it.
    pub abort: bool,
    id: u64,
    acks: mpsc::UnboundedSender<u64>,
}

impl Revocation {
    /// Confirms that the work has been released.
    pub fn ack(self) {
        // The membership task may already have ended.
        let _ = self.acks.send(self.id);
    }
}

/// A live view of the lanes that this instance owns in one outbox.
#[derive(Clone)]
pub struct Ownership {
    subscriber: Arc<LaneSubscriber>,
    subscriptions: watch::Sender<Subscriptions>,
    lanes: watch::Receiver<LanesBySink>,
    filter: RouteSet,
}

impl Ownership {
    /// Returns the current lanes. Rows read under them must not be sent after their deadlines.
    pub fn lanes(&self) -> Lanes {
        Lanes {
            filter: self.served(),
            sinks: self.lanes.borrow().values().cloned().collect(),
        }
    }

    /// Returns `true` if the lease of `sink` is valid, or no route of the outbox needs it.
    pub fn has_lease(&self, sink: &str) -> bool {
        let is_needed = !self.subscriber.served_for(sink).is_empty();
        let is_valid = |lanes: &Arc<SinkLanes>| lanes.deadline.is_valid();
        !is_needed || self.lanes.borrow().get(sink).is_some_and(is_valid)
    }

    /// Returns a view limited to `routes`.
    pub fn restrict(&self, routes: RouteSet) -> Self {
        Self {
            filter: routes,
            ..self.clone()
        }
    }

    /// Returns the routes of this view that the instance serves.
    pub fn served(&self) -> RouteSet {
        self.subscriber.served().intersection(self.filter)
    }

    /// Sets the routes that the instance serves in the whole outbox, whatever this view covers.
    /// Returns `true` if they changed, or are set for the first time.
    pub fn serve(&self, routes: RouteSet) -> bool {
        let is_changed = lock(&self.subscriber.served).replace(routes) != Some(routes);
        if is_changed {
            self.subscriptions.send_modify(|_| {});
        }
        is_changed
    }

    /// Picks a random lane for a new row. Prefers the lanes in which this instance owns the most
    /// routes, so that it also polls the row.
    pub fn pick_lane(&self) -> u8 {
        let lanes = self.lanes().valid();

        let mut best = Vec::new();
        let mut max = 0;
        for lane in 0..LANES {
            let count = lanes.routes(lane).iter().count();
            if count > max {
                best.clear();
                max = count;
            }
            if count == max {
                best.push(lane);
            }
        }

        best.choose(&mut rand::rng()).copied().unwrap_or_default()
    }

    /// Waits until the group of every served sink has assigned its lanes. Cancel safe.
    pub async fn wait_assigned(&self) {
        let is_assigned = |lanes: &LanesBySink| {
            let mut routes = self.subscriber.served().iter();
            routes.all(|route| lanes.contains_key(&self.subscriber.routes[route].sink))
        };
        // `subscriber` keeps the sender alive, so this never fails.
        let _ = self.lanes.clone().wait_for(is_assigned).await;
    }

    pub fn mark_unchanged(&mut self) {
        self.lanes.mark_unchanged();
    }

    /// Waits until the assignment of any sink changes. Cancel safe.
    pub async fn changed(&mut self) {
        // `subscriber` keeps the sender alive, so this never fails.
        let _ = self.lanes.changed().await;
    }
}

/// The lanes of one assignment per sink.
#[derive(Clone)]
pub struct Lanes {
    sinks: Vec<Arc<SinkLanes>>,
    filter: RouteSet,
}

/// The time-limited right to deliver a row on some routes.
#[derive(Clone)]
pub struct Lease {
    pub routes: RouteSet,
    pub deadline: LeaseDeadline,
    /// Whether it comes from writing the row (protected by `pending`) instead of owning its lane.
    pub by_writer: bool,
}

impl SinkLanes {
    /// Expands `(route, slot)` pairs into the owned routes of each lane.
    fn new(slots: &[(usize, Slot)], owns_cursor: bool, deadline: LeaseDeadline) -> Self {
        let owned_routes = |lane: u8| {
            let owned = slots.iter().filter(|(_, slot)| slot.owns(lane));
            owned.map(|&(route, _)| route).collect()
        };
        Self {
            routes: (0..LANES).map(owned_routes).collect(),
            owns_cursor,
            deadline,
        }
    }

    fn empty(deadline: LeaseDeadline) -> Self {
        Self {
            routes: (0..LANES).map(|_| RouteSet::default()).collect(),
            owns_cursor: false,
            deadline,
        }
    }

    fn routes(&self, lane: u8) -> RouteSet {
        let routes = self.routes.get(usize::from(lane));
        routes.copied().unwrap_or_default()
    }
}

impl Lanes {
    /// Returns the lanes in which a route is owned, in ascending order.
    pub fn list(&self) -> Vec<u8> {
        self.list_for(RouteSet::all())
    }

    /// Returns the lanes in which one of `routes` is owned, in ascending order.
    pub fn list_for(&self, routes: RouteSet) -> Vec<u8> {
        let lanes = self.clone().valid();
        (0..LANES)
            .filter(|&lane| lanes.routes(lane).intersects(routes))
            .collect()
    }

    /// Drops the sinks whose deadline has passed.
    fn valid(mut self) -> Self {
        self.sinks.retain(|sink| sink.deadline.is_valid());
        self
    }

    fn routes(&self, lane: u8) -> RouteSet {
        let routes: RouteSet = self.sinks.iter().map(|sink| sink.routes(lane)).collect();
        routes.intersection(self.filter)
    }

    /// Returns the routes owned in at least one of `lanes`.
    pub fn routes_for(&self, lanes: &[u8]) -> RouteSet {
        lanes.iter().map(|&lane| self.routes(lane)).collect()
    }

    /// Returns one lease for each sink for which `lane` is owned.
    pub fn leases(&self, lane: u8) -> Vec<Lease> {
        let leases = self.sinks.iter().filter_map(|sink| {
            let routes = sink.routes(lane).intersection(self.filter);
            (!routes.is_empty() && sink.deadline.is_valid()).then(|| Lease {
                routes,
                deadline: sink.deadline.clone(),
                by_writer: false,
            })
        });
        leases.collect()
    }

    /// Returns the lease on the cursor, in a view that is restricted to one ordered sink.
    pub fn cursor_lease(mut self) -> Option<Lease> {
        self.sinks.retain(|sink| sink.owns_cursor);
        self.leases(0).pop()
    }
}

/// Returns the routes that `leases` cover.
pub fn leased_routes(leases: &[Lease]) -> RouteSet {
    leases.iter().map(|lease| lease.routes).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::util::clock::BootInstant;

    /// Returns an outbox with one route to each of the sinks `a` and `b`.
    fn outbox() -> Ownership {
        let (lanes, receiver) = watch::channel(LanesBySink::new());
        let subscriber = LaneSubscriber {
            declarations: vec![None; 2],
            name: "pots_outbox".into(),
            routes: vec![RouteId::new("a", "created"), RouteId::new("b", "created")],
            orders: vec![Order::None; 2],
            served: Mutex::default(),
            lanes,
        };
        let outbox = Ownership {
            subscriber: Arc::new(subscriber),
            subscriptions: watch::Sender::default(),
            lanes: receiver,
            filter: RouteSet::all(),
        };
        outbox.serve([0, 1].into_iter().collect());
        outbox
    }

    fn assign(outbox: &Ownership, route: usize, (i, n): (u8, u8), deadline: LeaseDeadline) {
        let subscriber = &outbox.subscriber;
        let slot = Slot::new(i, n).unwrap();
        let lanes = SinkLanes::new(&[(route, slot)], false, deadline);
        subscriber.assign(&subscriber.routes[route].sink, lanes);
    }

    #[test]
    fn sinks_have_independent_leases() {
        let outbox = outbox();
        assign(&outbox, 0, (0, 1), LeaseDeadline::Never);
        assign(&outbox, 1, (1, 2), LeaseDeadline::Never);
        assert_eq!(outbox.lanes().leases(4).len(), 1);
        assert_eq!(outbox.lanes().leases(5).len(), 2);
        assert!((0..100).all(|_| outbox.pick_lane() % 2 == 1));

        let expired = LeaseDeadline::At(BootInstant::default());
        assign(&outbox, 0, (0, 1), expired);
        let leases = outbox.lanes().leases(5);
        assert_eq!(leased_routes(&leases), RouteSet::single(1));
        assert_eq!(outbox.lanes().list().len(), 64);
    }

    #[test]
    fn withdrawn_route_has_no_lanes() {
        let outbox = outbox();
        assign(&outbox, 0, (0, 1), LeaseDeadline::Never);

        let changes = outbox.subscriptions.subscribe();
        outbox.serve([0, 1].into_iter().collect());
        assert!(!changes.has_changed().unwrap());

        outbox.serve(RouteSet::single(1));
        assert!(changes.has_changed().unwrap());
        assert!(outbox.lanes().list().is_empty());
    }
}
