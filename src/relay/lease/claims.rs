//! Route claims, which give each route of an outbox to one group or one set of static slots.
//!
//! ```js
//! { _id: { collection },
//!   claims: [{ route: 'amqp/created', owner: { group: 'tea' }, service: false, expiresAt }] }
//! ```
//!
//! The first claimant wins each route, so a service and sidecars can deliver different routes of
//! one outbox. `service` marks claims by the service that writes the rows, since `owner` cannot
//! distinguish its static slots from a sidecar's.
//!
//! Claims expire unless renewed. An instance that cannot renew releases its routes before then,
//! by its own clock.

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
use crate::{
    error::Error,
    model::{
        clock::{BootInstant, ClockSample, SharedDeadline, millis},
        lock::lock,
    },
    routing::routes::RouteSet,
    store::members::claims::{ClaimOwner, Claims, STATIC_SLOT_HINT},
    telemetry::log::{LogThrottle, TaskErrors},
};

const CLAIM_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum number of concurrent claim requests.
const CONCURRENCY: usize = 16;

/// Heartbeat intervals between attempts to claim routes that have another owner.
const RETRY_HEARTBEATS: u32 = 5;

/// Heartbeat intervals between renewals.
const RENEW_HEARTBEATS: u32 = 30;

/// Heartbeat intervals without a renewal after which this instance releases its routes.
const RELEASE_HEARTBEATS: u32 = 75;

/// Heartbeat intervals without a renewal after which another owner may claim a route.
const EXPIRY_HEARTBEATS: u32 = 90;

impl ClaimOwner {
    /// Returns the group of the service that writes `collection` and relays it itself.
    #[cfg(feature = "sidecar")]
    pub(crate) fn service(database: &str, collection: &str) -> Self {
        Self::Group(format!("{database}.{collection}"))
    }
}

/// Acquires and renews the claims for this instance's routes.
pub(super) struct RouteClaims {
    client: Arc<ClaimClient>,
    requests: mpsc::UnboundedReceiver<ClaimRequest>,
    renewals: Vec<Renewal>,
    in_flight: Option<BoxFuture<'static, Vec<ClaimResult>>>,
}

/// Outboxes to claim routes for, and a guard that is dropped after the first attempt.
pub(super) type ClaimRequest = (Vec<Arc<LaneSubscriber>>, DropGuard);

/// The routes of an outbox that this instance's group has claimed.
#[derive(Clone)]
pub(super) struct Grant {
    pub(super) subscriber: Arc<LaneSubscriber>,
    pub(super) routes: RouteSet,
    /// Expires if the claims are not renewed in time.
    pub(super) deadline: Arc<SharedDeadline>,
}

struct Renewal {
    grant: Grant,
    renew_at: BootInstant,
}

struct ClaimResult {
    subscriber: Arc<LaneSubscriber>,
    sent_at: BootInstant,
    /// `None` if the request failed.
    routes: Option<RouteSet>,
}

impl RouteClaims {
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

    /// Waits for changed grants. An empty request yields an empty list. Cancel safe.
    pub(super) async fn next(&mut self) -> Vec<Grant> {
        // Wake at least once per heartbeat, because timers stop during system suspend.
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

    /// Schedules the next renewal and returns the grant if it changed.
    fn apply(&mut self, result: ClaimResult) -> Option<Grant> {
        let ClaimResult {
            subscriber,
            sent_at,
            routes,
        } = result;
        let mut renewals = self.renewals.iter();
        let existing =
            renewals.position(|renewal| Arc::ptr_eq(&renewal.grant.subscriber, &subscriber));
        // Report an outbox without routes once, so that the instance still joins its group.
        let is_empty_and_new = existing.is_none() && subscriber.routes.is_empty();
        let index = existing.unwrap_or_else(|| {
            let grant = Grant {
                subscriber,
                routes: RouteSet::default(),
                // Ignore wall clock jumps.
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
        // Discard a response that is already stale, for example after a long suspension.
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

struct ClaimClient {
    collection: Collection<Document>,
    owner: ClaimOwner,
    heartbeat: Duration,
    log_throttle: Mutex<LogThrottle>,
    errors: TaskErrors,
}

impl ClaimClient {
    /// Returns the routes granted to this owner, or `None` if the request failed.
    async fn acquire(&self, subscriber: &LaneSubscriber) -> Option<RouteSet> {
        if subscriber.routes.is_empty() {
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
                    other_owners.insert(owner.map_or("unknown".into(), ClaimOwner::to_string));
                }
            }
        }
        if granted != subscriber.all_routes() {
            self.log_standby(subscriber, granted, other_owners);
        }
        Some(granted)
    }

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
                "standing by: {collection} is claimed by {other_owners}, but this instance uses \
                 {owner}; it takes over if the claim is not renewed for {expiry_secs}s; to share \
                 the outbox, {STATIC_SLOT_HINT}",
            ))
        } else {
            let denied = subscriber.all_routes().difference(granted).iter();
            let denied: Vec<String> = denied.map(|route| subscriber.route_name(route)).collect();
            self.warn(&format!(
                "some routes of {collection} are claimed by {other_owners}: {}; this instance \
                 delivers the rest and takes over if the claims are not renewed for {expiry_secs}s",
                denied.join(", "),
            ));
        }
    }

    /// Atomically renews our claims, acquires free or expired ones, and returns all claims. Other
    /// expired claims are kept as a record of the last owner.
    async fn claim(&self, subscriber: &LaneSubscriber) -> mongodb::error::Result<Claims> {
        let id = doc! { "_id": { "collection": &subscriber.collection } };
        let routes = 0..subscriber.routes.len();
        let names: BTreeSet<String> = routes.map(|route| subscriber.claim_name(route)).collect();
        let names = doc! { "$literal": names.into_iter().collect::<Vec<_>>() };
        let owner = doc! { "$literal": bson::serialize_to_bson(&self.owner)? };
        let expires_at = doc! { "$add": ["$$NOW", millis(self.heartbeat * EXPIRY_HEARTBEATS)] };
        let is_ours = doc! { "$eq": ["$$this.owner", &owner] };
        let is_free_or_ours = doc! { "$and": [
            { "$in": ["$$this.route", &names] },
            { "$or": [&is_ours, { "$lte": ["$$this.expiresAt", "$$NOW"] }] },
        ] };
        // Never shorten a claim: a peer with a longer heartbeat interval renews less often.
        let later_expiry = doc! { "$max": ["$$this.expiresAt", &expires_at] };
        // Only sidecars use a route prefix.
        let service = subscriber.prefix.is_empty();
        // A service and sidecars can share static slots. Keep the first claimant's flag.
        let service_flag = doc! { "$cond": [is_ours, "$$this.service", service] };
        let renewed = doc! { "owner": &owner, "service": service_flag, "expiresAt": later_expiry };
        let renewed = doc! { "$mergeObjects": ["$$this", renewed] };
        let renewed = doc! { "$map": {
            "input": { "$ifNull": ["$claims", []] }, "as": "this",
            "in": { "$cond": [is_free_or_ours, renewed, "$$this"] },
        } };
        let is_new = doc! { "$not": [{ "$in": ["$$this", "$claims.route"] }] };
        let added = doc! { "$filter": { "input": names, "as": "this", "cond": is_new } };
        let claim =
            doc! { "route": "$$this", "owner": owner, "service": service, "expiresAt": expires_at };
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
        // The driver has no timeout of its own, and later claims wait for this one.
        let response = tokio::time::timeout(CLAIM_TIMEOUT, request).await;
        let timeout_error = || mongodb::error::Error::custom("timed out after 10s".to_owned());
        let response = response.unwrap_or_else(|_| Err(timeout_error()))?;
        Ok(Claims::from_document(&response.unwrap_or_default()))
    }

    fn warn(&self, message: &str) {
        let mut log_throttle = lock(&self.log_throttle);
        log_throttle.log_similar(message, |count| tracing::warn!(count, "{message}"));
    }
}
