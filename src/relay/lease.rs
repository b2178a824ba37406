//! Which slot is mine, or none.
//!
//! A replica delivers only the lanes it owns, so that no two replicas read, publish and mark the same
//! rows. When in doubt, own nothing: a pause is recoverable, uncoordinated publication is a
//! different guarantee. A replica that owns nothing still writes, publishes its own rows and marks
//! them; only reading waits.
//!
//! Usually the replicas agree among themselves, through one document in MongoDB ([`mongo`] drives what
//! [`protocol`] decides). Where the operator says who gets what ([`keep_slot`]), that is trusted as it is: two processes
//! told the same slot both own it. Which of the two it is, and who delivers a route at all, is for who asks first ([`binding`]).
//!
//! # Who gives what to whom
//!
//! | | |
//! | --- | --- |
//! | [`Membership`] | keeps this replica in its group, or in its static slot, and gives lanes to collections |
//! | [`Holder`] | a collection that is given lanes |
//! | [`Grant`] | the routes of a holder that the group of this replica may deliver, and no other group |
//! | [`Ownership`] | the lanes of a collection that this replica owns, whenever it is asked |
//! | [`Lanes`] | the lanes of one assignment, and the [`Term`] after which they are owned no more |
//! | [`Lease`] | the right to deliver one row by some routes, until its term ends |
//!
//! # What is agreed
//!
//! A group is one document: a list of members, and an epoch that names this list. Whoever changes the list gives it a
//! new epoch. A slot is a member's place in the list, so two members that mean the same epoch never mean the same
//! lane. All that can go wrong is that they mean different ones. Hence one rule: **a member owns its lanes of epoch E
//! while every member of E has said that it stood down for all others**, which is what `seen == E` says, **and only
//! until a deadline on its own clock**, because whoever is evicted can no longer be asked.
//!
//! # States
//!
//! ```text
//!   outside ── look ── nothing there ──▶ create ──▶ waits a lease ─┐
//!      ▲        └───── a document ─────▶ join ─────────────────────┴─▶ member ◀───────────────┐
//!      │                                                               │ every seen == epoch  │ drained: ack
//!      │ stood down                                                    ▼                      │
//!      └── lost ◀── not the document we were in ─────────────────── owner ── new epoch: stand down
//!                                                                      │                      ▲
//!                                                                      └─ 2½ beats: cut ── lapsed: renew
//! ```
//!
//! What the host may have in its hands is apart from that (`Hold` in `protocol.rs`): nothing, lanes of one epoch, or an order to let
//! go that it has not answered. Nothing is acknowledged and no document is joined before it is nothing: a join writes
//! its own `seen`, so it says the same as an ack.
//!
//! # What is trusted
//!
//! - **The store applies one write at a time to one document, and what a majority acknowledged stays.** Only replies to
//!   our own acknowledged writes are learnt from. A read decides between creating, joining and standing by, and a
//!   hint makes us ask sooner; neither proves anything. An error, even one that came with a document, is no reply.
//! - **The network is not trusted.** A request may be lost, or applied late, twice, or after its sender is gone. Every
//!   filter is written so that this changes nothing or costs time. One without a reply within three quarters of a beat
//!   has none: what comes later is ignored.
//! - **Clocks are trusted to run at about one speed**, never to agree. A lease is 3 beats on the observer's clock,
//!   the cut 2½ on the owner's: a fifth of difference is borne. Where their beats differ, as while that setting is changed, it is
//!   as long as the longer: each member says how long its own is. The deadline counts from the *send* of the last
//!   acknowledged beat, stillness from the *receipt* of the first reply that showed it: each side errs to its own loss.
//! - **The host is trusted** to compare its clock with the deadline before every hand-over, to have let go when it says
//!   `Drained`, and to draw a new process name at every start. A paused host can finish the one call it was in,
//!   and its client what it had queued until then.
//! - **The document may be dropped at any time, or replaced by an older copy** (a dump that was restored), if the copy
//!   is older than a lease and not everybody in it has been replaced since. See the end for what that excludes.
//!
//! # In doubt
//!
//! own nothing. Ownership is not a state that somebody has to leave: it is compared with the clock whenever it is used.
//!
//! - *No acknowledged beat for 2 beats:* nothing is started. *For 2½:* what is in flight is cut. The member has lapsed.
//! - *Back from a lapse:* whatever the document says the others have seen may be as old as our silence. So the first
//!   epoch that is shown is not owned but **renewed**: a new one, for which everybody stands down afresh. Back sooner
//!   than the cut, nobody can have evicted us, and the very epoch we owned is resumed. (After an election that
//!   kept everybody out, the first to come back renews for all.)
//! - *A join without an answer* may have taken place: a beat under the new id tells. If it did, that counts as a lapse.
//! - *Never back.* A lower epoch, another of the same number, the same one with other members, our id gone, or our own
//!   beat lower than we have seen it: that is another document or an older copy of ours. The deadline moves no more; we
//!   stand down and join under a new id.
//! - *Our own `seen` is absent:* we made this document, and there may be owners by one that was dropped. Nothing is
//!   acknowledged until a lease after we first saw that, and we do not leave: that would end the others' wait.
//! - *An unknown `protocol`:* every write filters on it, so nothing of it is touched. We look again once a beat.
//! - *Written, and never acknowledged by a majority:* alive in the eyes of the others, and it owns nothing. After a
//!   lease of that a member falls silent for long enough to be evicted (`mongo/asking.rs`; to the protocol, requests are lost).
//! - *The clock itself* (`Doubt`): as after a lapse, and what is under way counts as unanswered.
//!
//! # Who can do the work
//!
//! A member that has had no broker for two leases, or whose marks have failed for long, serves no route as long as
//! another serves some: to the group that is a change of its routes like any other, a new epoch. It stays a member.
//!
//! # Why two owners cannot be
//!
//! Say A holds lanes of epoch E, B owns lanes of epoch F, and F is the later.
//!
//! 1. *A is a member of F.* Then B has seen A's `seen == F`. Only A's ack or join writes that, with F literally, number
//!    and nonce, so it means this F however late it arrives. A sent it holding nothing, and has owned nothing of an
//!    older epoch since. So A does not hold lanes of E.
//! 2. *A left.* It leaves last, holding nothing.
//! 3. *A was evicted.* The eviction found A's beat as it had been a lease before, on the evictor's clock, counted from
//!    a reply that showed it. Every beat of A that was acknowledged was sent before that reply came. So A's last
//!    deadline, counted from that send, is over, and its cut too; if A beats in the last moment, the eviction finds
//!    another beat (or, after a lapse, A renews first). If the evictor was wrong about the time because it slept, it
//!    was wrong to A's gain.
//! 4. *E is of a document that was dropped.* Whoever made the new one acknowledges nothing for a lease, and nobody
//!    settles without it or before it was evicted, which takes a lease too. A's beats match nothing: its deadline runs
//!    out.
//! 5. *F is of an older copy that was restored.* Whoever was acknowledged since the copy was made finds its own beat or
//!    the epoch set back, and leaves: its old id acknowledges nothing and takes a lease to evict. Whoever was
//!    not, has lapsed and renews: for that epoch it needs the ack of somebody who knows better.
//!
//! And an owner comes: a member that is silent is evicted a lease later by whoever is not; a drained host acks at once;
//! a wait ends after a lease. Where hosts drain at once, the model finds every lane owned
//! within six beats of the last trouble.
//!
//! # What goes wrong without some of these rules
//!
//! Each is an execution that the model finds when the rule is taken out (`protocol/model/variants.rs`).
//!
//! - *Resuming "the very epoch" after a lapse, however long.* A pauses. A dump is taken. B evicts A, everybody settles,
//!   B owns everything. The dump is restored; A wakes, beats, and reads the very epoch it owned with every `seen` in
//!   place. A and B own until B's next beat. The same with a joiner instead of an old owner: it had never owned the
//!   epoch it finds settled. Hence renewing, for *any* epoch that a reply shows first after a lapse.
//! - *Our own beat may go back.* A is silent for two beats (no lapse yet) and beats once more. Before B looks again, a
//!   dump from the beginning of that silence is restored. B reads the very value it has watched for a lease, and evicts
//!   a live owner. By its own beat B would have known better. Hence "or our own beat lower than we have seen it".
//! - *The nonce is needed.* A created the document, B joined, both acknowledged and own; copies of A's creation and of
//!   A's ack of epoch 2 are still on their way. The document is dropped. The copy of the creation makes a new one; C
//!   joins it, which makes its epoch 2 as well; the copy of the ack sets A's `seen` to 2. C owns the lanes that B still
//!   owns. With the nonce the old ack names another epoch 2.
//! - *Once lapsed members renew, an eviction that ignores the beat makes no second owner any more*, nor does a beat
//!   that upserts into a document that exists: whoever was gone for a lease renews before it owns. Both filters stay:
//!   one keeps a live member from being evicted, the other a dropped document from being made without a wait.
//!
//! # What this does not cover
//!
//! - A copy taken while *every* member in it was silent, restored after all of them were replaced, when one of them
//!   wakes up within two beats of the restore. Nobody in it knows better, and an election looks the same from inside.
//!   Closing it would take a wait of 2½ beats after every election in which a whole group lapsed. (The model shows it.)
//! - A majority-acknowledged write that is lost without such a restore. No lease survives that.
//! - A document that is dropped under members of different beats: whoever makes it anew waits for three of its own.
//! - Two groups that would deliver the same route, or a group and static slots: `binding.rs` gives it to one of them, for as long as that one
//!   says that it is there. After a suspension of minutes, both may deliver for a moment.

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

/// A replica's place among the others: of one component in the library, of all that are followed in a sidecar.
pub(crate) struct Membership {
    pub(crate) leases: Leases,
    /// Each is to be answered by [`Order::done`].
    pub(crate) revocations: mpsc::UnboundedReceiver<Revocation>,
    /// The sinks for which this replica can do nothing; where another can, it does not keep the lanes from it.
    pub(crate) unhealthy: watch::Sender<UnhealthySinks>,
    /// Has an entry while the membership collection cannot be written.
    pub(crate) errors: TaskErrors,
    /// Ends the place in good order.
    pub(crate) leave: CancellationToken,
    /// Keeps the place: a task of its own, which ends some time after `leave`.
    pub(crate) task: BoxFuture<'static, ()>,
}

/// Names of sinks.
pub(crate) type UnhealthySinks = Arc<BTreeSet<Arc<str>>>;

/// Where collections get the lanes that the membership gives. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Leases {
    requests: mpsc::UnboundedSender<ClaimRequest>,
    assigned: watch::Receiver<()>,
    /// Whether the group has more than one component, so that its routes have to say whose they are.
    is_shared: bool,
}

/// A collection that is given lanes, seen from who keeps the membership.
pub(crate) struct LaneSubscriber {
    collection: String,
    /// What stands before its routes in the group.
    prefix: String,
    /// Its routes in declared order.
    routes: Vec<RouteId>,
    /// Those to a sink to which the order of the commits is kept.
    ordered: RouteSet,
    lanes: watch::Sender<Lanes>,
}

impl Membership {
    /// A place for the outbox `collection` alone, not yet kept. Its replicas are those of one service.
    pub(crate) fn for_outbox(settings: &Settings, database: &Database, collection: &str) -> Self {
        let id = format!("{}.{collection}", database.name());
        Self::new(settings, database, id, false)
    }

    /// A place for whatever outbox collections of the database are followed, not yet kept.
    pub(crate) fn for_database(settings: &Settings, database: &Database) -> Self {
        Self::new(settings, database, database.name().to_owned(), true)
    }

    /// No place at all: nothing is ever owned here. For a process that delivers nothing, or only what it is told to.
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

/// Holds the slot that the operator named in each collection that has no others, for as long as the claims to its routes are renewed. It
/// stands by in those that have. Nobody orders anything; that nobody will is known once `_orders` is dropped.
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
    /// All of its routes.
    fn all_routes(&self) -> RouteSet {
        (0..self.routes.len()).collect()
    }

    /// By which name the group knows a route.
    fn route_name(&self, route: usize) -> String {
        format!("{}{}", self.prefix, self.routes[route])
    }

    /// By which name a route is claimed: those to an ordered sink together, as one replica delivers them all.
    fn claim_name(&self, route: usize) -> String {
        if self.ordered.contains(route) {
            format!("{}/", self.routes[route].sink)
        } else {
            self.routes[route].to_string()
        }
    }
}

impl Leases {
    /// The lanes that this replica owns of an outbox collection: none before the collection has [joined](Self::join).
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

    /// Asks for the lanes of these collections, and waits until MongoDB was asked for the routes of each: before that, a replica with a static
    /// slot owns nothing. A replica joins its group when this is called for the first time, be it for no collection.
    pub(crate) async fn join(&self, subscribers: Vec<Arc<LaneSubscriber>>) {
        let claimed = CancellationToken::new();
        let guard = claimed.clone().drop_guard();
        // Refused by a membership that was given up, and then nothing is ever owned.
        let _ = self.requests.send((subscribers, guard));
        claimed.cancelled().await;
    }

    /// Told whenever what is owned has changed.
    pub(crate) fn assigned(&self) -> watch::Receiver<()> {
        self.assigned.clone()
    }
}

impl Grant {
    /// The lanes that this replica owns if these are the slots of the collection's routes.
    ///
    /// To an ordered sink all rows are of one lane, which follows from its name and that of the collection: one replica
    /// delivers to it.
    fn owned_lanes(&self, slots: &[Option<Slot>], deadline: LeaseDeadline) -> Lanes {
        let Self {
            subscriber, routes, ..
        } = self;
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

/// The same in every replica, whatever it was built by.
fn ordered_lane(collection: &str, sink: &str) -> u8 {
    let hash = collection
        .bytes()
        .chain(sink.bytes())
        .fold(0x811c_9dc5_u32, |hash, byte| {
            (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193)
        });
    // Below 128.
    (hash % u32::from(LANES)) as u8
}

/// To let go of everything that was taken up under an earlier assignment. Nothing more may be started under it.
pub(crate) struct Revocation {
    /// Without finishing what is in flight.
    pub(crate) abort: bool,
    id: u64,
    acks: mpsc::UnboundedSender<u64>,
}

impl Revocation {
    /// Nothing is held any more.
    pub(crate) fn ack(self) {
        // Nobody waits for it who has left meanwhile.
        let _ = self.acks.send(self.id);
    }
}

/// The lanes of a collection that this replica owns, whenever it is asked.
#[derive(Clone)]
pub(crate) struct Ownership {
    lanes: watch::Receiver<Lanes>,
    /// The routes that are looked at.
    filter: RouteSet,
}

impl Ownership {
    /// What is owned right now. It is a right that ends: of whatever is read by it, nothing may be sent after.
    pub(crate) fn lanes(&self) -> Lanes {
        Lanes {
            filter: self.filter,
            ..self.lanes.borrow().clone()
        }
    }

    /// The same, looked at for some of the routes.
    pub(crate) fn restrict(&self, routes: RouteSet) -> Self {
        Self {
            filter: routes,
            ..self.clone()
        }
    }

    /// A lane for a new row: one that is owned, so that what this replica reads back is its own; any
    /// lane when it owns none.
    pub(crate) fn pick_lane(&self) -> u8 {
        let owned = self.lanes().list();
        let lane = owned.choose(&mut rand::rng()).copied();
        lane.unwrap_or_else(|| rand::random_range(0..LANES))
    }

    /// Takes note of the assignment as it is, so that only another counts as a change.
    pub(crate) fn mark_unchanged(&mut self) {
        self.lanes.mark_unchanged();
    }

    /// Resolves when the assignment changed since the last call. Cancel safe.
    pub(crate) async fn changed(&mut self) {
        if self.lanes.changed().await.is_err() {
            std::future::pending().await
        }
    }
}

/// The lanes of one assignment.
#[derive(Clone)]
pub(crate) struct Lanes {
    /// By lane, the routes it is owned for; empty: of no lane.
    routes: Arc<[RouteSet]>,
    /// The routes that are looked at.
    filter: RouteSet,
    deadline: LeaseDeadline,
}

/// The right to deliver a row by some routes, and when it ends.
#[derive(Clone)]
pub(crate) struct Lease {
    pub(crate) routes: RouteSet,
    pub(crate) deadline: LeaseDeadline,
    /// Whether that is because this process wrote the row, and `pending` keeps others from it; else this replica owns the row's lane.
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

    /// In ascending order; none once the right has ended.
    pub(crate) fn list(&self) -> Vec<u8> {
        if !self.deadline.is_valid() {
            return Vec::new();
        }
        (0..LANES)
            .filter(|&lane| !self.routes(lane).is_empty())
            .collect()
    }

    /// The routes that `lane` is owned for.
    fn routes(&self, lane: u8) -> RouteSet {
        let owned = self.routes.get(usize::from(lane));
        owned.map_or(RouteSet::default(), |owned| owned.intersection(self.filter))
    }

    /// The routes that some of these lanes are owned for.
    pub(crate) fn routes_for(&self, lanes: &[u8]) -> RouteSet {
        let routes = lanes.iter().map(|&lane| self.routes(lane));
        routes.fold(RouteSet::default(), RouteSet::union)
    }

    /// What may be sent of the rows of `lane`, if anything.
    pub(crate) fn lease(&self, lane: u8) -> Option<Lease> {
        let routes = self.routes(lane);
        (!routes.is_empty() && self.deadline.is_valid()).then(|| Lease {
            routes,
            deadline: self.deadline.clone(),
            by_writer: false,
        })
    }
}
