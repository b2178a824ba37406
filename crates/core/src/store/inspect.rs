//! The row queries of the CLI and console, with their filters and results.

pub mod cause;
mod cursor;
mod failures;
mod key_walk;
mod malformed;
mod merge;
mod order;
mod place;
pub mod query;
mod states;
mod walk;

use std::sync::Arc;

use async_trait::async_trait;
use futures::{StreamExt, TryStreamExt, future::ready, stream::BoxStream};
use serde::{Serialize, Serializer};
use serde_json::{Value, json};

use self::{key_walk::KeyWalk, walk::Walk};
use super::{Fetched, StoredId, evidence::Evidence};
use crate::{
    error::Result,
    model::{
        event::EventKind,
        route::{NAMED_PREFIX, RouteId},
        row::Date,
        transition::{
            DeadDelivery, PARKED, PendingDelivery, SkipCause, SkippedDelivery, history::History,
        },
    },
};

pub use cursor::Cursor;
pub(crate) use cursor::Mark;
pub use failures::MAX_LISTED_NAMES;
pub use failures::{FailureStats, group_by_cause, merge_by_cause};
pub use malformed::{Diagnosis, SCAN_TIMEOUT, state_problem};
pub use malformed::{InvalidRows, MAX_UNREADABLE, SAMPLE_ROWS, ScanDepth, UnreadableReport};
pub use merge::MergedStream;
pub use order::ListOrder;
pub use place::{Place, PrimaryKey};
pub use query::{Coverage, KnownRoute, RowMatch, RowQuery, SCAN_WINDOW};
pub use states::{DeliveryState, StateFilter};
pub use walk::{MAX_ROUND, Search, Slice, SliceRequest, Start, Visit};

/// The read-only queries that operators run on one outbox.
#[async_trait]
pub trait Inspector: Send + Sync {
    /// Reads rows by id, without their payloads.
    async fn summaries(&self, ids: &[StoredId]) -> Result<Vec<RowSummary>>;

    /// Reads rows by id, with everything that can be shown of each.
    async fn describe(&self, ids: &[StoredId]) -> Result<Vec<RowDescription>>;

    /// Groups by cause the failures in up to `max_rows` dead and `max_rows` outstanding rows.
    async fn failure_stats(&self, max_rows: u64) -> Result<Vec<FailureStats>>;

    /// Returns the distinct kinds of event among the oldest and the newest rows.
    async fn sample_kinds(&self) -> Result<Vec<EventKind>> {
        Ok(vec![EventKind::Named])
    }

    /// Counts undeliverable rows and collects examples.
    async fn scan_unreadable(&self, depth: ScanDepth) -> Result<UnreadableReport>;

    /// Returns up to 20 routes that rows list but that are not in `known`, with their row counts.
    async fn unknown_routes(&self, known: &[RouteId]) -> Result<Vec<(RouteId, u64)>>;

    /// Chooses the indexes for `filter`. `routes` are those of the outbox, and tell which sinks a
    /// row is for if it does not list them.
    async fn search<'a>(
        &'a self,
        component: &str,
        filter: &RowQuery,
        routes: &[KnownRoute],
    ) -> Result<Arc<dyn Search + 'a>>;

    /// Visits the rows that match `filter`, in its [order](RowQuery::order). Its limit only says
    /// how many to read at first.
    async fn walk<'a>(
        &'a self,
        component: &str,
        filter: &RowQuery,
        routes: &[KnownRoute],
        start: Start,
    ) -> Result<BoxStream<'a, Result<Visit>>> {
        let search = self.search(component, filter, routes).await?;
        Ok(Walk::new(search, filter.clone(), start).into_stream())
    }

    /// Like [`walk`](Self::walk), but in sequence order. `filter` must have a key.
    async fn walk_key<'a>(
        &'a self,
        component: &str,
        filter: &RowQuery,
        routes: &[KnownRoute],
        start: Start,
    ) -> Result<BoxStream<'a, Result<Visit>>> {
        let search = self
            .search(component, &filter.to_key_scan(), routes)
            .await?;
        Ok(KeyWalk::new(search, filter.clone(), start).into_stream())
    }

    /// Returns the rows of a [`walk`](Self::walk) from the start.
    async fn query<'a>(
        &'a self,
        component: &str,
        filter: &RowQuery,
        routes: &[KnownRoute],
    ) -> Result<BoxStream<'a, Result<RowMatch>>> {
        let start = Start {
            window: filter.window(),
            ..Start::default()
        };
        let visits = self.walk(component, filter, routes, start).await?;
        let rows = visits.try_filter_map(|visit| ready(Ok(visit.row)));
        Ok(rows.boxed())
    }

    /// Returns which rows [`query`](Self::query) examines, given that `filter` may be bounded.
    async fn coverage(&self, filter: &RowQuery, routes: &[KnownRoute]) -> Result<Coverage> {
        let Some(window) = filter.window() else {
            return Ok(Coverage::Complete);
        };
        // No row is read, so none needs the name of its component.
        let search = self.search("", filter, routes).await?;
        Ok(if search.exceeds(window).await? {
            Coverage::Partial
        } else {
            Coverage::Complete
        })
    }
}

pub struct RowDescription {
    pub summary: RowSummary,
    pub fetched: Fetched,
    /// The stored fields, as relaxed Extended JSON in the shape of a MongoDB row.
    pub fields: Value,
    /// Why the row cannot be delivered, if it cannot.
    pub problem: Option<String>,
}

/// A row without its payload. Can also represent a malformed row.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct RowSummary {
    pub id: String,
    pub lane: Option<i64>,
    #[serde(rename = "published")]
    pub is_published: bool,
    pub pending: Option<Date>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub not_before: Option<Date>,
    pub published_at: Option<Date>,
    /// `None` if the row is outstanding on every registered route.
    #[serde(rename = "backlog")]
    pub outstanding: Option<Vec<PendingDelivery>>,
    pub dead: Vec<DeadDelivery>,
    pub skipped: Vec<SkippedDelivery>,
    #[serde(skip)]
    pub reopened: Vec<(RouteId, u32)>,
    #[serde(skip)]
    pub history: History,
    #[serde(skip)]
    pub first_published_at: Option<Date>,
    #[serde(skip)]
    pub evidence: Evidence,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The ordering key, or else the key of a named event or the id of the changed entity.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub seq: Option<i64>,
}

pub enum RouteState<'a> {
    /// Not outstanding, dead or skipped. Before [`RowSummary::skip_unless_sent`], that includes the
    /// routes that never had the row.
    Delivered,
    /// Implicitly outstanding, because the row has no `deliveries`.
    Unattempted,
    Outstanding(&'a PendingDelivery),
    Dead(&'a DeadDelivery),
    Skipped(&'a SkippedDelivery),
}

impl RowSummary {
    /// Returns when the row is due if it is scheduled for later, by the local clock.
    pub fn scheduled_for(&self) -> Option<Date> {
        let is_new = self.outstanding.is_none();
        self.not_before.filter(|due| is_new && *due > Date::now())
    }

    /// Returns `true` if a problem with the row matters: it is neither settled nor only dead
    /// letters.
    pub fn is_stuck(&self) -> bool {
        !self.is_published || (!self.is_settled() && self.dead.is_empty())
    }

    /// Returns `true` if the row is finished, or would be but for messages that wait for a
    /// consumer.
    pub fn is_settled(&self) -> bool {
        self.is_published
            && (self.published_at.is_some()
                || (self.dead.is_empty() && self.waits_since().is_some()))
    }

    /// Returns since when a message of the row has waited for a consumer.
    fn waits_since(&self) -> Option<Date> {
        let waiting = self
            .skipped
            .iter()
            .filter(|entry| entry.waits_in().is_some());
        waiting.map(|entry| entry.at).min()
    }

    /// Returns `true` if a delivery was dropped, or nothing confirms that it was sent.
    fn has_lost_delivery(&self) -> bool {
        self.skipped.iter().any(|skipped| {
            SkipCause::DROPPED.contains(&skipped.cause) || skipped.cause == SkipCause::Unconfirmed
        })
    }

    /// Returns `route` with the name of a named event in place of its pattern.
    pub fn display_route(&self, route: &RouteId) -> RouteId {
        route.for_event(self.name.as_deref())
    }

    /// Serializes the row with each delivery's `label` as in [`Self::display_route`]. A replaced
    /// pattern moves to `pattern`.
    fn serialize_with_name<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Some(name) = &self.name else {
            return self.serialize(serializer);
        };

        let mut row = json!(self);
        for list in ["backlog", "dead", "skipped"] {
            for entry in row[list].as_array_mut().into_iter().flatten() {
                let matcher = entry["label"].as_str().unwrap_or_default();
                if matcher.starts_with(NAMED_PREFIX) {
                    let pattern = entry["label"].take();
                    entry["label"] = Value::from(name.as_str());
                    entry["pattern"] = pattern;
                }
            }
        }
        row.serialize(serializer)
    }

    /// Returns the time of the next attempt, or `None` if all deliveries wait for an earlier row.
    fn due(&self) -> Option<Date> {
        let outstanding = self.outstanding.iter().flatten();
        let next_attempt = outstanding.filter_map(|entry| entry.next_attempt_at).min();
        let due = next_attempt.map(Date).or(self.pending);
        due.filter(|due| due.0 != PARKED)
    }

    /// Returns `true` if the delivery on `route` waits for an earlier row of its key.
    pub fn is_parked(&self, route: &RouteId) -> bool {
        self.outstanding
            .iter()
            .flatten()
            .any(|entry| entry.route == *route && entry.next_attempt_at == Some(PARKED))
    }

    /// Returns `(is_dead, route, last_error)` for each entry of `deliveries` and `dead`.
    pub fn unfinished(&self) -> impl Iterator<Item = (bool, &RouteId, Option<&str>)> {
        let outstanding = self
            .outstanding
            .iter()
            .flatten()
            .map(|entry| (false, &entry.route, entry.error.as_deref()));
        let dead = self
            .dead
            .iter()
            .map(|dead| (true, &dead.route, Some(&*dead.error)));
        outstanding.chain(dead)
    }

    pub fn state(&self, route: &RouteId) -> RouteState<'_> {
        if let Some(dead) = self.dead.iter().find(|dead| dead.route == *route) {
            return RouteState::Dead(dead);
        }
        let Some(outstanding) = &self.outstanding else {
            return RouteState::Unattempted;
        };

        if let Some(delivery) = outstanding.iter().find(|delivery| delivery.route == *route) {
            RouteState::Outstanding(delivery)
        } else if let Some(skipped) = self.skipped.iter().find(|skipped| skipped.route == *route) {
            RouteState::Skipped(skipped)
        } else {
            RouteState::Delivered
        }
    }

    /// Returns how often `route` was replayed, or `None` if it was never replayed or backfilled.
    pub fn replays(&self, route: &RouteId) -> Option<u32> {
        let entry = self.reopened.iter().find(|(other, _)| other == route);
        entry.map(|(_, replays)| *replays)
    }

    /// Returns `true` if a relay took `route` on, and it is not outstanding, dead or skipped.
    pub fn is_delivered_on(&self, route: &RouteId) -> bool {
        let routed = self.evidence.routed.as_deref().unwrap_or_default();
        matches!(self.state(route), RouteState::Delivered)
            && (routed.contains(&route.fingerprint()) || self.replays(route).is_some())
    }

    /// Returns `false` if the row is new, or only someone else has handled it.
    pub fn was_relayed(&self) -> bool {
        self.evidence.routed.is_some() || !self.reopened.is_empty()
    }

    /// Adds `route`, registered at `since`, to `skipped` unless the row has [`Evidence`] for it.
    pub fn skip_unless_sent(&mut self, route: &RouteId, since: Date) {
        if let Some(cause) = self.evidence.skip_cause(route, since)
            && matches!(self.state(route), RouteState::Delivered)
        {
            self.skipped.push(SkippedDelivery {
                route: route.clone(),
                replays: 0,
                cause,
                partition: None,
                at: match cause {
                    SkipCause::Unconfirmed | SkipCause::ToaManaged => self.evidence.finished_at,
                    _ => since,
                },
            });
        }
    }

    /// Skips the deliveries that were outstanding when someone else finished the row.
    pub fn with_abandoned(mut self) -> Self {
        for route in self.evidence.abandoned.clone() {
            self.skip_unless_sent(&route, Date(i64::MIN));
        }
        self
    }
}
