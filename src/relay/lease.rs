//! Lane ownership for this instance.
//!
//! An instance polls only the lanes that it owns. [`claims`] decides which group delivers a route.
//! Within a group, [`member`] runs the protocol of [`crate::membership`] to divide the lanes.
//! A static slot bypasses that protocol: two instances configured with the same slot both own it.
//!
//! An outbox subscribes through [`Leases`] and reads its current [`Lanes`] from an [`Ownership`].
//! Each row is then sent under a [`Lease`].

mod claims;
mod member;

use std::{collections::BTreeSet, sync::Arc};

use bson::Document;
use futures::future::BoxFuture;
use mongodb::{Collection, Database};
use rand::seq::IndexedRandom;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::{
    model::{
        clock::{BootInstant, LeaseDeadline},
        lane::{LANES, Slot},
        route::RouteId,
        settings::Settings,
    },
    routing::routes::{RouteSet, Routes},
    store::members::{COLLECTION, claims::ClaimOwner, route_prefix},
    telemetry::log::TaskErrors,
};
use claims::{ClaimRequest, Grant, RouteClaims};

/// This instance's group membership or static slot: per outbox in a service, shared in a sidecar.
pub(crate) struct Membership {
    pub(crate) leases: Leases,
    /// Each must be answered with [`Revocation::ack`].
    pub(crate) revocations: mpsc::UnboundedReceiver<Revocation>,
    /// Sinks that this instance cannot deliver to. It yields their lanes if a peer serves them.
    pub(crate) unhealthy: watch::Sender<UnhealthySinks>,
    /// Has an entry while routes cannot be claimed.
    pub(crate) errors: TaskErrors,
    /// Starts a graceful leave.
    pub(crate) leave: CancellationToken,
    /// Maintains the membership. Spawn it as its own task; it ends after `leave` is cancelled.
    pub(crate) task: BoxFuture<'static, ()>,
}

pub(crate) type UnhealthySinks = Arc<BTreeSet<Arc<str>>>;

/// A handle for subscribing outboxes to lane assignments. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Leases {
    requests: mpsc::UnboundedSender<ClaimRequest>,
    assigned: watch::Receiver<()>,
    /// Whether the group spans several outboxes, so that route names need a collection prefix.
    is_shared: bool,
}

/// The membership task's handle to a subscribed outbox.
pub(crate) struct LaneSubscriber {
    collection: String,
    /// The prefix of this outbox's route names in the group document.
    prefix: String,
    /// In declaration order, as indexed by `RouteSet`.
    routes: Vec<RouteId>,
    /// The routes to ordered sinks.
    ordered: RouteSet,
    lanes: watch::Sender<Lanes>,
}

impl Membership {
    /// Creates a membership in the group of the service that relays `collection` itself.
    pub(crate) fn for_outbox(settings: &Settings, database: &Database, collection: &str) -> Self {
        let id = format!("{}.{collection}", database.name());
        Self::new(settings, database, id, false)
    }

    /// Creates a membership in the group shared by all outboxes of `database`.
    #[cfg(feature = "sidecar")]
    pub(crate) fn for_database(settings: &Settings, database: &Database) -> Self {
        Self::new(settings, database, database.name().to_owned(), true)
    }

    /// Creates a membership that never owns a lane.
    pub(crate) fn none() -> Self {
        let leave = CancellationToken::new();
        Self {
            leases: Leases {
                requests: mpsc::unbounded_channel().0,
                assigned: watch::channel(()).1,
                is_shared: false,
            },
            revocations: mpsc::unbounded_channel().1,
            unhealthy: watch::channel(UnhealthySinks::default()).0,
            errors: TaskErrors::default(),
            task: Box::pin(leave.clone().cancelled_owned()),
            leave,
        }
    }

    fn new(settings: &Settings, database: &Database, id: String, is_shared: bool) -> Self {
        let collection: Collection<Document> = database.collection(COLLECTION);
        let (requests, request_rx) = mpsc::unbounded_channel();
        let (assigned, assigned_rx) = watch::channel(());
        let (revocations, revocation_rx) = mpsc::unbounded_channel();
        let (unhealthy, unhealthy_rx) = watch::channel(UnhealthySinks::default());
        let leave = CancellationToken::new();
        let errors = TaskErrors::default();
        let new_claims = |owner| {
            RouteClaims::new(
                collection.clone(),
                owner,
                settings.heartbeat,
                request_rx,
                errors.clone(),
            )
        };
        let task: BoxFuture<'static, ()> = match settings.slot {
            Some(slot) => {
                let claims = new_claims(ClaimOwner::StaticSlots(slot.count()));
                Box::pin(run_static_slot(
                    slot,
                    claims,
                    assigned,
                    revocations,
                    leave.clone(),
                ))
            }
            None => {
                let claims = new_claims(ClaimOwner::Group(id.clone()));
                let member = member::GroupMember::new(member::GroupHandle {
                    id,
                    collection: collection.clone(),
                    heartbeat: settings.heartbeat,
                    assigned,
                    revocations,
                    unhealthy: unhealthy_rx,
                });
                Box::pin(member.run(claims, leave.clone()))
            }
        };
        Self {
            leases: Leases {
                requests,
                assigned: assigned_rx,
                is_shared,
            },
            revocations: revocation_rx,
            unhealthy,
            errors,
            leave,
            task,
        }
    }
}

/// Owns `slot` on every route for as long as its claim is renewed. Never revokes, but holds
/// `_revocations` so that the channel stays open until the task ends.
async fn run_static_slot(
    slot: Slot,
    mut claims: RouteClaims,
    assigned: watch::Sender<()>,
    _revocations: mpsc::UnboundedSender<Revocation>,
    leave: CancellationToken,
) {
    loop {
        let grants = tokio::select! {
            () = leave.cancelled() => return,
            grants = claims.next() => grants,
        };
        for grant in grants {
            let slots = vec![Some(slot); grant.subscriber.routes.len()];
            let owned = grant.owned_lanes(&slots, LeaseDeadline::Shared(grant.deadline.clone()));
            grant.subscriber.lanes.send_replace(owned);
        }
        assigned.send_replace(());
    }
}

impl LaneSubscriber {
    fn all_routes(&self) -> RouteSet {
        (0..self.routes.len()).collect()
    }

    /// Returns the route's name in the group document.
    fn route_name(&self, route: usize) -> String {
        format!("{}{}", self.prefix, self.routes[route])
    }

    /// All routes to an ordered sink share one claim, because a single instance delivers them.
    fn claim_name(&self, route: usize) -> String {
        if self.ordered.contains(route) {
            format!("{}/", self.routes[route].sink)
        } else {
            self.routes[route].to_string()
        }
    }
}

impl Leases {
    /// Subscribes an outbox. It owns no lanes until it is passed to [`join`](Self::join).
    pub(crate) fn subscribe(
        &self,
        collection: &str,
        routes: &Routes,
    ) -> (Ownership, Arc<LaneSubscriber>) {
        let (lanes, receiver) = watch::channel(Lanes::none());
        let subscriber = LaneSubscriber {
            collection: collection.to_owned(),
            prefix: route_prefix(self.is_shared, collection),
            routes: routes.ids(RouteSet::all()),
            ordered: routes.select(|route| route.is_ordered),
            lanes,
        };
        let ownership = Ownership {
            lanes: receiver,
            filter: RouteSet::all(),
        };
        (ownership, Arc::new(subscriber))
    }

    /// Claims the routes of these outboxes and waits for the first attempt to finish. The first
    /// call also joins the group, even if `subscribers` is empty.
    pub(crate) async fn join(&self, subscribers: Vec<Arc<LaneSubscriber>>) {
        let claimed = CancellationToken::new();
        let guard = claimed.clone().drop_guard();
        // Fails if the membership task is gone, which drops the guard and ends the wait.
        let _ = self.requests.send((subscribers, guard));
        claimed.cancelled().await;
    }

    /// Returns a receiver that is notified when lane ownership changes.
    pub(crate) fn assigned(&self) -> watch::Receiver<()> {
        self.assigned.clone()
    }
}

impl Grant {
    /// Computes the owned lanes from one slot per route. For an ordered sink, the owner of
    /// [`ordered_lane`] gets all lanes.
    fn owned_lanes(&self, slots: &[Option<Slot>], deadline: LeaseDeadline) -> Lanes {
        let (subscriber, routes) = (&self.subscriber, self.routes);
        let owns = |route: usize, lane: u8| {
            let lane = if subscriber.ordered.contains(route) {
                ordered_lane(&subscriber.collection, &subscriber.routes[route].sink)
            } else {
                lane
            };
            routes.contains(route) && slots[route].is_some_and(|slot| slot.owns(lane))
        };
        let owned = |lane| {
            (0..slots.len())
                .filter(|&route| owns(route, lane))
                .collect()
        };
        Lanes::from_fn(owned, deadline)
    }
}

/// Picks the lane whose owner delivers to an ordered sink. Uses FNV-1a, which is stable across
/// builds.
fn ordered_lane(collection: &str, sink: &str) -> u8 {
    let hash = collection
        .bytes()
        .chain(sink.bytes())
        .fold(0x811c_9dc5_u32, |hash, byte| {
            (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193)
        });
    (hash % u32::from(LANES)) as u8
}

/// A request to release all work started under an earlier assignment.
pub(crate) struct Revocation {
    /// Whether to abort in-flight work instead of draining it.
    pub(crate) abort: bool,
    id: u64,
    acks: mpsc::UnboundedSender<u64>,
}

impl Revocation {
    /// Confirms that all work has been released.
    pub(crate) fn ack(self) {
        // The membership task may already have ended.
        let _ = self.acks.send(self.id);
    }
}

/// A live view of the lanes that this instance owns in one outbox.
#[derive(Clone)]
pub(crate) struct Ownership {
    lanes: watch::Receiver<Lanes>,
    filter: RouteSet,
}

impl Ownership {
    /// Returns the current lanes. Rows read under them must not be sent after their deadline.
    pub(crate) fn lanes(&self) -> Lanes {
        Lanes {
            filter: self.filter,
            ..self.lanes.borrow().clone()
        }
    }

    /// Returns a view limited to `routes`.
    pub(crate) fn restrict(&self, routes: RouteSet) -> Self {
        Self {
            filter: routes,
            ..self.clone()
        }
    }

    /// Picks a random lane for a new row. Prefers owned lanes, so that this instance also polls it.
    pub(crate) fn pick_lane(&self) -> u8 {
        let owned = self.lanes().list();
        let lane = owned.choose(&mut rand::rng()).copied();
        lane.unwrap_or_else(|| rand::random_range(0..LANES))
    }

    pub(crate) fn mark_unchanged(&mut self) {
        self.lanes.mark_unchanged();
    }

    /// Waits until the assignment changes. Cancel safe.
    pub(crate) async fn changed(&mut self) {
        if self.lanes.changed().await.is_err() {
            std::future::pending().await
        }
    }
}

/// The lanes of one assignment.
#[derive(Clone)]
pub(crate) struct Lanes {
    /// The owned routes, indexed by lane.
    routes: Arc<[RouteSet]>,
    filter: RouteSet,
    deadline: LeaseDeadline,
}

/// The time-limited right to deliver a row on some routes.
#[derive(Clone)]
pub(crate) struct Lease {
    pub(crate) routes: RouteSet,
    pub(crate) deadline: LeaseDeadline,
    /// Whether it comes from writing the row (protected by `pending`) instead of owning its lane.
    pub(crate) by_writer: bool,
}

impl Lanes {
    fn none() -> Self {
        Self::from_fn(
            |_| RouteSet::default(),
            LeaseDeadline::At(BootInstant::default()),
        )
    }

    fn from_fn(routes: impl Fn(u8) -> RouteSet, deadline: LeaseDeadline) -> Self {
        Self {
            routes: (0..LANES).map(routes).collect(),
            filter: RouteSet::all(),
            deadline,
        }
    }

    /// Returns the owned lanes in ascending order, or none after the deadline.
    pub(crate) fn list(&self) -> Vec<u8> {
        if !self.deadline.is_valid() {
            return Vec::new();
        }
        (0..LANES)
            .filter(|&lane| !self.routes(lane).is_empty())
            .collect()
    }

    fn routes(&self, lane: u8) -> RouteSet {
        let owned = self.routes.get(usize::from(lane));
        owned.map_or(RouteSet::default(), |owned| owned.intersection(self.filter))
    }

    /// Returns the routes owned in at least one of `lanes`.
    pub(crate) fn routes_for(&self, lanes: &[u8]) -> RouteSet {
        let routes = lanes.iter().map(|&lane| self.routes(lane));
        routes.fold(RouteSet::default(), RouteSet::union)
    }

    pub(crate) fn lease(&self, lane: u8) -> Option<Lease> {
        let routes = self.routes(lane);
        (!routes.is_empty() && self.deadline.is_valid()).then(|| Lease {
            routes,
            deadline: self.deadline.clone(),
            by_writer: false,
        })
    }
}
