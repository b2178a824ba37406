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

use super::LaneSubscriber;
use crate::store::members::claims::{ClaimOwner, Claims, STATIC_SLOT_HINT};
use crate::{
    error::Error,
    model::{
        clock::{BootInstant, ClockSample, SharedDeadline, millis},
        lock::lock,
    },
    routing::routes::RouteSet,
    telemetry::log::{LogThrottle, TaskErrors},
};

/// How long one of them may take.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(10);

/// How many collections are asked for at once.
const CONCURRENCY: usize = 16;

/// Beats after which a replica asks again for routes that others have.
const RETRY_HEARTBEATS: u32 = 5;

/// Beats after which it renews its claims.
const RENEW_HEARTBEATS: u32 = 30;

/// Beats after which it lets go of routes whose claims it could not renew.
const RELEASE_HEARTBEATS: u32 = 75;

/// Beats after which a claim ends that was not renewed.
const EXPIRY_HEARTBEATS: u32 = 90;

impl ClaimOwner {
    /// Returns the group of the service that writes `collection` and relays it itself.
    #[cfg(feature = "sidecar")]
    pub(crate) fn service(database: &str, collection: &str) -> Self {
        Self::Group(format!("{database}.{collection}"))
    }
}

/// The routes of this replica, and which of them its group may deliver.
pub(super) struct RouteClaims {
    client: Arc<ClaimClient>,
    requests: mpsc::UnboundedReceiver<ClaimRequest>,
    renewals: Vec<Renewal>,
    in_flight: Option<BoxFuture<'static, Vec<ClaimResult>>>,
}

/// Collections that are to be delivered from here, and what is dropped once their routes were asked for.
pub(super) type ClaimRequest = (Vec<Arc<LaneSubscriber>>, DropGuard);

/// The routes of a collection that this replica's group may deliver from now on.
#[derive(Clone)]
pub(super) struct Grant {
    pub(super) subscriber: Arc<LaneSubscriber>,
    pub(super) routes: RouteSet,
    /// Ends when the replica has to let go of them because the claims were not renewed.
    pub(super) deadline: Arc<SharedDeadline>,
}

/// A grant, and when its claims are to be renewed.
struct Renewal {
    grant: Grant,
    /// When the replica asks again.
    renew_at: BootInstant,
}

/// A collection whose routes were asked for, and what the server said.
struct ClaimResult {
    subscriber: Arc<LaneSubscriber>,
    sent_at: BootInstant,
    /// None where the server did not say.
    routes: Option<RouteSet>,
}

impl RouteClaims {
    /// Routes are claimed on behalf of `me`.
    pub(super) fn new(
        collection: Collection<Document>,
        owner: ClaimOwner,
        heartbeat: Duration,
        requests: mpsc::UnboundedReceiver<ClaimRequest>,
        errors: TaskErrors,
    ) -> Self {
        Self {
            client: Arc::new(ClaimClient {
                collection,
                owner,
                heartbeat,
                log_throttle: Mutex::default(),
                errors,
            }),
            requests,
            renewals: Vec::new(),
            in_flight: None,
        }
    }

    /// The grants that have changed; none where an empty list of collections came. Cancel safe.
    pub(super) async fn next(&mut self) -> Vec<Grant> {
        // Timers stand still while a machine is suspended, and the clock does not.
        let heartbeat = self.client.heartbeat;
        loop {
            let expired = self.expire();
            if !expired.is_empty() {
                return expired;
            }
            if let Some(future) = &mut self.in_flight {
                let results = tokio::select! {
                    results = future => results,
                    () = sleep(heartbeat) => continue,
                };
                self.in_flight = None;
                let is_empty = results.is_empty();
                let changed: Vec<Grant> = results
                    .into_iter()
                    .filter_map(|result| self.apply(result))
                    .collect();
                if is_empty || !changed.is_empty() {
                    return changed;
                }
                continue;
            }
            let now = BootInstant::now();
            let delays = self
                .renewals
                .iter()
                .map(|renewal| renewal.renew_at.duration_since(now));
            let delay = delays.fold(heartbeat, Duration::min);
            tokio::select! {
                biased;
                Some((subscribers, guard)) = self.requests.recv() => self.start_claims(subscribers, Some(guard)),
                () = sleep(delay) => {
                    let now = BootInstant::now();
                    let due = self.renewals.iter().filter(|renewal| renewal.renew_at <= now);
                    let due: Vec<_> = due.map(|renewal| renewal.grant.subscriber.clone()).collect();
                    if !due.is_empty() {
                        self.start_claims(due, None);
                    }
                }
            }
        }
    }

    fn start_claims(&mut self, subscribers: Vec<Arc<LaneSubscriber>>, guard: Option<DropGuard>) {
        let client = self.client.clone();
        let future = async move {
            let results = subscribers.into_iter().map(|subscriber| {
                let client = client.clone();
                async move {
                    let sent_at = BootInstant::now();
                    let routes = client.acquire(&subscriber).await;
                    ClaimResult {
                        subscriber,
                        sent_at,
                        routes,
                    }
                }
            });
            let results = stream::iter(results).buffered(CONCURRENCY).collect().await;
            drop(guard);
            results
        };
        self.in_flight = Some(future.boxed());
    }

    /// Takes note of what the server said, and returns the grant if that has changed it.
    fn apply(&mut self, result: ClaimResult) -> Option<Grant> {
        let ClaimResult {
            subscriber,
            sent_at,
            routes,
        } = result;
        let mut renewals = self.renewals.iter();
        let existing =
            renewals.position(|renewal| Arc::ptr_eq(&renewal.grant.subscriber, &subscriber));
        // A replica that serves nothing is a member all the same.
        let is_empty_and_new = existing.is_none() && subscriber.routes.is_empty();
        let index = existing.unwrap_or_else(|| {
            let grant = Grant {
                subscriber,
                routes: RouteSet::default(),
                // The wall clock has no say.
                deadline: SharedDeadline::new(Duration::MAX),
            };
            self.renewals.push(Renewal {
                grant,
                renew_at: sent_at,
            });
            self.renewals.len() - 1
        });
        let (renewal, heartbeat) = (&mut self.renewals[index], self.client.heartbeat);
        let expires_at = sent_at + heartbeat * RELEASE_HEARTBEATS;
        // An answer that came after a long suspension says what was true before it.
        let Some(routes) = routes.filter(|_| BootInstant::now() < expires_at) else {
            renewal.renew_at = BootInstant::now() + heartbeat;
            return None;
        };
        let has_all = routes == renewal.grant.subscriber.all_routes();
        renewal
            .grant
            .deadline
            .extend(expires_at, ClockSample::now());
        renewal.renew_at = sent_at
            + heartbeat
                * if has_all {
                    RENEW_HEARTBEATS
                } else {
                    RETRY_HEARTBEATS
                };
        let previous = std::mem::replace(&mut renewal.grant.routes, routes);
        (is_empty_and_new || previous != routes).then(|| renewal.grant.clone())
    }

    /// Lets go of the routes whose claims were not renewed for too long.
    fn expire(&mut self) -> Vec<Grant> {
        let now = ClockSample::now();
        let mut expired = Vec::new();
        for Renewal { grant, .. } in &mut self.renewals {
            if !grant.routes.is_empty() && !grant.deadline.is_valid(now) {
                grant.routes = RouteSet::default();
                expired.push(grant.clone());
            }
        }
        expired
    }
}

/// Asks MongoDB for routes, in the name of this replica.
struct ClaimClient {
    collection: Collection<Document>,
    owner: ClaimOwner,
    heartbeat: Duration,
    log_throttle: Mutex<LogThrottle>,
    errors: TaskErrors,
}

impl ClaimClient {
    /// The routes that are ours, claiming those that nobody has; none where the server does not say. What keeps us from the others is reported.
    async fn acquire(&self, subscriber: &LaneSubscriber) -> Option<RouteSet> {
        if subscriber.routes.is_empty() {
            // A replica that delivers nothing must not keep the collection from others.
            return Some(RouteSet::default());
        }
        let namespace = self.collection.namespace().to_string();
        let claims = self.claim(subscriber).await;
        let claims = claims.map_err(|error| Error::store("claiming routes", namespace, error));
        let task = format!("claim {}", subscriber.collection);
        self.errors.set(&task, claims.as_ref().err());
        let claims = claims.map_err(|error| self.warn(&error.to_string())).ok()?;
        let (mut granted, mut other_owners) = (RouteSet::default(), BTreeSet::new());
        for route in 0..subscriber.routes.len() {
            match claims.owner_by_name(&subscriber.claim_name(route)) {
                Some(owner) if *owner == self.owner => granted.insert(route),
                owner => {
                    other_owners
                        .insert(owner.map_or("someone unknown".into(), ClaimOwner::to_string));
                }
            }
        }
        if granted != subscriber.all_routes() {
            self.log_standby(subscriber, granted, other_owners);
        }
        Some(granted)
    }

    /// Says which routes others deliver.
    fn log_standby(
        &self,
        subscriber: &LaneSubscriber,
        granted: RouteSet,
        other_owners: BTreeSet<String>,
    ) {
        let (owner, collection) = (&self.owner, &subscriber.collection);
        let other_owners: Vec<String> = other_owners.into_iter().collect();
        let other_owners = other_owners.join(" and ");
        let expiry_secs = (self.heartbeat * EXPIRY_HEARTBEATS).as_secs();
        if granted.is_empty() {
            self.warn(&format!(
                "rows of {collection} are delivered by {other_owners}, this replica is set to {owner} and stands by until they have been gone for {expiry_secs} s; \
                 if all are to share the rows, {STATIC_SLOT_HINT}",
            ))
        } else {
            let denied = subscriber.all_routes().difference(granted).iter();
            let denied: Vec<String> = denied.map(|route| subscriber.route_name(route)).collect();
            self.warn(&format!(
                    "rows of {collection} are delivered by others ({other_owners}) to {}, and by this replica for its other labels and sinks; it takes \
                     over when the others have been gone for {expiry_secs} s",
                    denied.join(", "),
                ));
        }
    }

    /// Renews the claims to the routes, claims those that are free or whose claim has ended, and says who has which. Other claims stay, also if they
    /// have ended: they say who delivered a route last.
    async fn claim(&self, subscriber: &LaneSubscriber) -> mongodb::error::Result<Claims> {
        let id = doc! { "_id": { "collection": &subscriber.collection } };
        let routes = 0..subscriber.routes.len();
        let names: BTreeSet<String> = routes.map(|route| subscriber.claim_name(route)).collect();
        let names = doc! { "$literal": names.into_iter().collect::<Vec<_>>() };
        let owner = doc! { "$literal": bson::serialize_to_bson(&self.owner)? };
        let expires_at = doc! { "$add": ["$$NOW", millis(self.heartbeat * EXPIRY_HEARTBEATS)] };
        let is_ours = doc! { "$eq": ["$$this.by", &owner] };
        let is_free_or_ours = doc! { "$and": [
            { "$in": ["$$this.route", &names] },
            { "$or": [&is_ours, { "$lte": ["$$this.until", "$$NOW"] }] },
        ] };
        // Another member of the group may have longer beats, and renews less often.
        let later_expiry = doc! { "$max": ["$$this.until", &expires_at] };
        // Only a sidecar has several collections, which a prefix tells apart.
        let service = subscriber.prefix.is_empty();
        // A service and sidecars may share static slots. What the first of them said stays.
        let service_flag = doc! { "$cond": [is_ours, "$$this.service", service] };
        let renewed = doc! { "by": &owner, "service": service_flag, "until": later_expiry };
        let renewed = doc! { "$mergeObjects": ["$$this", renewed] };
        let renewed = doc! { "$map": {
            "input": { "$ifNull": ["$claims", []] }, "as": "this",
            "in": { "$cond": [is_free_or_ours, renewed, "$$this"] },
        } };
        let is_new = doc! { "$not": [{ "$in": ["$$this", "$claims.route"] }] };
        let added = doc! { "$filter": { "input": names, "as": "this", "cond": is_new } };
        let claim =
            doc! { "route": "$$this", "by": owner, "service": service, "until": expires_at };
        let added = doc! { "$map": { "input": added, "as": "this", "in": claim } };
        let update = vec![
            doc! { "$set": { "claims": renewed } },
            doc! { "$set": { "claims": { "$concatArrays": ["$claims", added] } } },
        ];
        let request = self
            .collection
            .find_one_and_update(id, update)
            .upsert(true)
            .return_document(ReturnDocument::After)
            .write_concern(WriteConcern::majority())
            .into_future();
        // The driver has no limit of its own, and all that come later wait for this answer.
        let response = tokio::time::timeout(CLAIM_TIMEOUT, request).await;
        let timeout_error = || mongodb::error::Error::custom("no answer within 10 s".to_owned());
        let response = response.unwrap_or_else(|_| Err(timeout_error()))?;
        Ok(Claims::from_document(&response.unwrap_or_default()))
    }

    fn warn(&self, message: &str) {
        let mut log_throttle = lock(&self.log_throttle);
        log_throttle.log_similar(message, |count| tracing::warn!(count, "{message}"));
    }
}
