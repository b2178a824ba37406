//! Who may deliver a route of a collection: the group that asks first, or the replicas with static slots of one count.
//!
//! ```js
//! { _id: { collection }, claims: [{ route: 'amqp/created', by: { group: 'tea' }, service: false, until: <date> }, …] }
//! ```
//!
//! `service` says whether the service that writes the rows has claimed the route. Its static slots go by the same name as those of sidecars.
//!
//! Other groups get only the routes that nobody has claimed. So a service delivers the labels and sinks that only it has, beside sidecars that
//! deliver the rest, and the other way round.
//!
//! Each replica renews the claims to all that it serves. So if a group is gone, or serves a route no longer, another group has the route some
//! minutes later. A replica that could not renew its claims lets go of the routes before that, by its own clock.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::Duration,
};

use bson::{Document, doc};
use futures::{FutureExt, StreamExt, future::BoxFuture, stream};
use mongodb::{
    Collection,
    options::{ReturnDocument, WriteConcern},
};
use tokio::{sync::mpsc, time::sleep};
use tokio_util::sync::DropGuard;

use super::Holder;
use crate::store::members::claims::{ClaimOwner, Claims, SHARE};
use crate::{
    error::Error,
    model::{
        clock::{Moment, Reading, SharedTerm, millis},
        lock::locked,
    },
    routing::routes::RouteSet,
    telemetry::log::{Reports, TaskErrors},
};

/// How long one of them may take.
const PATIENCE: Duration = Duration::from_secs(10);

/// How many collections are asked for at once.
const AT_ONCE: usize = 16;

/// Beats after which a replica asks again for routes that others have.
const ASK: u32 = 5;

/// Beats after which it renews its claims.
const RENEW: u32 = 30;

/// Beats after which it lets go of routes whose claims it could not renew.
const LET_GO: u32 = 75;

/// Beats after which a claim ends that was not renewed.
const CLAIM: u32 = 90;

impl ClaimOwner {
    /// Returns the group of the service that writes `collection` and relays it itself.
    #[cfg(feature = "sidecar")]
    pub(crate) fn service(database: &str, collection: &str) -> Self {
        Self::Group(format!("{database}.{collection}"))
    }
}

/// The routes of this replica, and which of them its group may deliver.
pub(super) struct Bindings {
    claimant: Arc<Claimant>,
    coming: mpsc::UnboundedReceiver<Coming>,
    renewals: Vec<Renewal>,
    asking: Option<BoxFuture<'static, Vec<Asked>>>,
}

/// Collections that are to be delivered from here, and what is dropped once their routes were asked for.
pub(super) type Coming = (Vec<Arc<Holder>>, DropGuard);

/// The routes of a collection that this replica's group may deliver from now on.
#[derive(Clone)]
pub(super) struct Grant {
    pub(super) holder: Arc<Holder>,
    pub(super) routes: RouteSet,
    /// Ends when the replica has to let go of them because the claims were not renewed.
    pub(super) term: Arc<SharedTerm>,
}

/// A grant, and when its claims are to be renewed.
struct Renewal {
    grant: Grant,
    /// When the replica asks again.
    next: Moment,
}

/// A collection whose routes were asked for, and what the server said.
struct Asked {
    holder: Arc<Holder>,
    at: Moment,
    /// None where the server did not say.
    routes: Option<RouteSet>,
}

impl Bindings {
    /// Routes are claimed on behalf of `me`.
    pub(super) fn new(
        slots: Collection<Document>,
        me: ClaimOwner,
        beat: Duration,
        coming: mpsc::UnboundedReceiver<Coming>,
        errors: TaskErrors,
    ) -> Self {
        Self {
            claimant: Arc::new(Claimant {
                slots,
                me,
                beat,
                reports: Mutex::default(),
                errors,
            }),
            coming,
            renewals: Vec::new(),
            asking: None,
        }
    }

    /// The grants that have changed; none where an empty list of collections came. Cancel safe.
    pub(super) async fn next(&mut self) -> Vec<Grant> {
        // Timers stand still while a machine is suspended, and the clock does not.
        let beat = self.claimant.beat;
        loop {
            let ended = self.end();
            if !ended.is_empty() {
                return ended;
            }
            if let Some(asking) = &mut self.asking {
                let answers = tokio::select! {
                    answers = asking => answers,
                    () = sleep(beat) => continue,
                };
                self.asking = None;
                let none_came = answers.is_empty();
                let changed: Vec<Grant> = answers
                    .into_iter()
                    .filter_map(|answer| self.take(answer))
                    .collect();
                if none_came || !changed.is_empty() {
                    return changed;
                }
                continue;
            }
            let now = Moment::now();
            let waits = self.renewals.iter().map(|renewal| renewal.next.since(now));
            let wait = waits.fold(beat, Duration::min);
            tokio::select! {
                biased;
                Some((holders, asked)) = self.coming.recv() => self.ask(holders, Some(asked)),
                () = sleep(wait) => {
                    let now = Moment::now();
                    let due = self.renewals.iter().filter(|renewal| renewal.next <= now);
                    let due: Vec<_> = due.map(|renewal| renewal.grant.holder.clone()).collect();
                    if !due.is_empty() {
                        self.ask(due, None);
                    }
                }
            }
        }
    }

    fn ask(&mut self, holders: Vec<Arc<Holder>>, asked: Option<DropGuard>) {
        let claimant = self.claimant.clone();
        let asking = async move {
            let answers = holders.into_iter().map(|holder| {
                let claimant = claimant.clone();
                async move {
                    let at = Moment::now();
                    let routes = claimant.bind(&holder).await;
                    Asked { holder, at, routes }
                }
            });
            let answers = stream::iter(answers).buffered(AT_ONCE).collect().await;
            drop(asked);
            answers
        };
        self.asking = Some(asking.boxed());
    }

    /// Takes note of what the server said, and returns the grant if that has changed it.
    fn take(&mut self, asked: Asked) -> Option<Grant> {
        let Asked { holder, at, routes } = asked;
        let mut known = self.renewals.iter();
        let known = known.position(|renewal| Arc::ptr_eq(&renewal.grant.holder, &holder));
        // A replica that serves nothing is a member all the same.
        let is_empty_and_new = known.is_none() && holder.routes.is_empty();
        let index = known.unwrap_or_else(|| {
            let grant = Grant {
                holder,
                routes: RouteSet::default(),
                // The wall clock has no say.
                term: SharedTerm::new(Duration::MAX),
            };
            self.renewals.push(Renewal { grant, next: at });
            self.renewals.len() - 1
        });
        let (renewal, beat) = (&mut self.renewals[index], self.claimant.beat);
        let until = at + beat * LET_GO;
        // An answer that came after a long suspension says what was true before it.
        let Some(routes) = routes.filter(|_| Moment::now() < until) else {
            renewal.next = Moment::now() + beat;
            return None;
        };
        let has_all = routes == renewal.grant.holder.all();
        renewal.grant.term.extend(until, Reading::take());
        renewal.next = at + beat * if has_all { RENEW } else { ASK };
        let before = std::mem::replace(&mut renewal.grant.routes, routes);
        (is_empty_and_new || before != routes).then(|| renewal.grant.clone())
    }

    /// Lets go of the routes whose claims were not renewed for too long.
    fn end(&mut self) -> Vec<Grant> {
        let now = Reading::take();
        let mut ended = Vec::new();
        for Renewal { grant, .. } in &mut self.renewals {
            if !grant.routes.is_empty() && !grant.term.holds(now) {
                grant.routes = RouteSet::default();
                ended.push(grant.clone());
            }
        }
        ended
    }
}

/// Asks MongoDB for routes, in the name of this replica.
struct Claimant {
    slots: Collection<Document>,
    me: ClaimOwner,
    beat: Duration,
    reports: Mutex<Reports>,
    errors: TaskErrors,
}

impl Claimant {
    /// The routes that are ours, claiming those that nobody has; none where the server does not say. What keeps us from the others is reported.
    async fn bind(&self, holder: &Holder) -> Option<RouteSet> {
        if holder.routes.is_empty() {
            // A replica that delivers nothing must not keep the collection from others.
            return Some(RouteSet::default());
        }
        let slots = self.slots.namespace().to_string();
        let claims = self.claim(holder).await;
        let claims = claims.map_err(|error| Error::store("claiming routes", slots, error));
        let task = format!("claim {}", holder.collection);
        self.errors.set(&task, claims.as_ref().err());
        let claims = claims
            .map_err(|error| self.report(&error.to_string()))
            .ok()?;
        let (mut granted, mut others) = (RouteSet::default(), BTreeSet::new());
        for route in 0..holder.routes.len() {
            match claims.has(&holder.claimed(route)) {
                Some(by) if *by == self.me => granted.insert(route),
                by => {
                    others.insert(by.map_or("someone unknown".into(), ClaimOwner::to_string));
                }
            }
        }
        if granted != holder.all() {
            self.stands_by(holder, granted, others);
        }
        Some(granted)
    }

    /// Says which routes others deliver.
    fn stands_by(&self, holder: &Holder, granted: RouteSet, others: BTreeSet<String>) {
        let (me, collection) = (&self.me, &holder.collection);
        let others: Vec<String> = others.into_iter().collect();
        let others = others.join(" and ");
        let after = (self.beat * CLAIM).as_secs();
        match granted.is_empty() {
            true => self.report(&format!(
                "rows of {collection} are delivered by {others}, this replica is set to {me} and stands by until they have been gone for {after} s; \
                 if all are to share the rows, {SHARE}",
            )),
            false => {
                let left = holder.all().without(granted).iter();
                let left: Vec<String> = left.map(|route| holder.name(route)).collect();
                self.report(&format!(
                    "rows of {collection} are delivered by others ({others}) to {}, and by this replica for its other labels and sinks; it takes \
                     over when the others have been gone for {after} s",
                    left.join(", "),
                ));
            }
        }
    }

    /// Renews the claims to the routes, claims those that are free or whose claim has ended, and says who has which. Other claims stay, also if they
    /// have ended: they say who delivered a route last.
    async fn claim(&self, holder: &Holder) -> mongodb::error::Result<Claims> {
        let id = doc! { "_id": { "collection": &holder.collection } };
        let routes = 0..holder.routes.len();
        let wanted: BTreeSet<String> = routes.map(|route| holder.claimed(route)).collect();
        let wanted = doc! { "$literal": wanted.into_iter().collect::<Vec<_>>() };
        let me = doc! { "$literal": bson::serialize_to_bson(&self.me)? };
        let until = doc! { "$add": ["$$NOW", millis(self.beat * CLAIM)] };
        let is_ours = doc! { "$eq": ["$$this.by", &me] };
        let is_free_or_ours = doc! { "$and": [
            { "$in": ["$$this.route", &wanted] },
            { "$or": [&is_ours, { "$lte": ["$$this.until", "$$NOW"] }] },
        ] };
        // Another member of the group may have longer beats, and renews less often.
        let longest = doc! { "$max": ["$$this.until", &until] };
        // Only a sidecar has several collections, which a prefix tells apart.
        let service = holder.prefix.is_empty();
        // A service and sidecars may share static slots. What the first of them said stays.
        let of_first = doc! { "$cond": [is_ours, "$$this.service", service] };
        let taken = doc! { "by": &me, "service": of_first, "until": longest };
        let taken = doc! { "$mergeObjects": ["$$this", taken] };
        let taken = doc! { "$map": {
            "input": { "$ifNull": ["$claims", []] }, "as": "this",
            "in": { "$cond": [is_free_or_ours, taken, "$$this"] },
        } };
        let is_new = doc! { "$not": [{ "$in": ["$$this", "$claims.route"] }] };
        let new = doc! { "$filter": { "input": wanted, "as": "this", "cond": is_new } };
        let claim = doc! { "route": "$$this", "by": me, "service": service, "until": until };
        let new = doc! { "$map": { "input": new, "as": "this", "in": claim } };
        let update = vec![
            doc! { "$set": { "claims": taken } },
            doc! { "$set": { "claims": { "$concatArrays": ["$claims", new] } } },
        ];
        let asked = self
            .slots
            .find_one_and_update(id, update)
            .upsert(true)
            .return_document(ReturnDocument::After)
            .write_concern(WriteConcern::majority())
            .into_future();
        // The driver has no limit of its own, and all that come later wait for this answer.
        let found = tokio::time::timeout(PATIENCE, asked).await;
        let silent = || mongodb::error::Error::custom("no answer within 10 s".to_owned());
        let found = found.unwrap_or_else(|_| Err(silent()))?;
        Ok(Claims::of(&found.unwrap_or_default()))
    }

    fn report(&self, problem: &str) {
        let mut reports = locked(&self.reports);
        reports.alike(problem, |times| tracing::warn!(times, "{problem}"));
    }
}
