//! The changes to a row's delivery state, independent of the storage format.
//!
//! Every write to that state is a [`Transition`], which is atomic per row. The [`apply`] module
//! defines each variant as a pure function, which the SQL store runs. Property tests compare
//! MongoDB's updates with it.
//!
//! Instances may complete the same row concurrently, because a transition changes only its own
//! routes. A failure applies only to the [`Attempt`] it belongs to, so a late one cannot undo newer
//! state. A success always applies.
//!
//! A row's first transition routes it, which requires knowing every registered route. Such
//! transitions therefore carry a registry snapshot, and match nothing once that has expired by the
//! server's clock. A row that another instance has completed does not match either, so the caller
//! tells the two cases apart by its own clock.
//!
//! No transition routes a row before its `notBefore`, by the server's clock. Until then it has no
//! delivery that could be made due.
//!
//! See the [glossary](crate::glossary) for *route* and *routed*.

pub mod apply;
pub mod history;

use std::{sync::Arc, time::Duration};

use serde::{Serialize, Serializer};

use super::{
    failure::Reason,
    route::RouteId,
    row::{Date, RowRef},
};
use history::HistoryEntry;

/// The next attempt time of a delivery that waits for an earlier row of its key. The owner of the
/// key sends it in turn. For a sink that no longer has key order, it is due.
pub const PARKED: i64 = i64::MAX;

/// A change to the delivery state of rows. It leaves rows that it does not match unchanged.
#[derive(Clone, Copy, Debug)]
pub enum Transition<'a> {
    /// Marks new rows as delivered on every registered route. This cheap update covers the common
    /// case. Does not match a row that lists any delivery; use [`Complete`](Self::Complete) then.
    Publish { registry: &'a RegisteredRoutes },
    /// Records the results of some routes. Idempotent, and safe to apply out of order.
    Complete {
        registry: &'a RegisteredRoutes,
        updates: &'a [(RouteId, DeliveryUpdate)],
    },
    /// Dead-letters the deliveries on a route of an abandoned handler, attempted or not.
    DeadLetterAbandoned {
        registry: &'a RegisteredRoutes,
        route: &'a RouteId,
    },
    /// Makes rows outstanding on `routes`, even if they are published. Backfills an ordered sink.
    AddRoutes {
        routes: &'a [RouteId],
        registry: &'a RegisteredRoutes,
    },
    /// Lists a named event's delivery that is outstanding under the pattern `from` under each of
    /// the sink's patterns `to` instead, with the same attempts and schedule. `to` must not be
    /// empty, and may include `from`. Drops the row's dead and skipped entries for that delivery.
    Reassign {
        from: &'a RouteId,
        to: &'a [RouteId],
    },
    /// Skips the outstanding deliveries of a removed route, keeping its dead letters. Does not
    /// match from `expires_at` on, because the route may have been registered again.
    Cancel { route: &'a RouteId, expires_at: i64 },
    /// Skips the sink's dead letters that are older than `before`.
    PruneDead {
        sink: &'a str,
        before: Date,
        cause: SkipCause,
    },
    /// Restarts the retention period of finished rows.
    RenewTtl,
    /// Makes a delivery due now, because an ordered sink's cursor has passed it without sending it.
    Schedule(&'a RouteId),
    /// Makes a dead letter outstanding again, if it dates from one of these times. They are those
    /// that were read, so that a row that was dead-lettered again since does not match.
    Replay(&'a RouteId, &'a [Date]),
    /// Skips a dead letter. Matches like [`Replay`](Self::Replay).
    Discard(&'a RouteId, &'a [Date]),
    /// Makes [waiting](SkippedDelivery::waits_in) deliveries due now. That is not a replay.
    Resume(Waiting<'a>),
    /// Ends the wait of deliveries that nobody wants. They stay skipped as unroutable.
    StopWaiting(Waiting<'a>),
    /// Changes the cause of a [dropped](SkipCause::DROPPED) delivery to discarded.
    DiscardDropped(&'a RouteId),
    /// Finishes a row, whatever its delivery state is, and lists these routes as discarded.
    DiscardRow(&'a [RouteId]),
    /// Skips an outstanding delivery.
    SkipOutstanding {
        registry: &'a RegisteredRoutes,
        route: &'a RouteId,
        cause: SkipCause,
    },
    /// Makes a delivered or skipped delivery outstanding again.
    Reopen(&'a RouteId),
    /// Makes an [unconfirmed](SkipCause::Unconfirmed) delivery outstanding.
    ///
    /// Any transition revives the deliveries that a row still listed when someone else finished it.
    /// Unlike [`Reopen`](Self::Reopen), this therefore also matches an outstanding one.
    ReopenUnconfirmed(&'a RouteId),
    /// Discards an unconfirmed delivery. Matches like
    /// [`ReopenUnconfirmed`](Self::ReopenUnconfirmed).
    DiscardUnconfirmed(&'a RouteId),
    /// Makes a failed delivery due now. Does not match a delivery that was never attempted, which
    /// keeps its schedule, or one that an ordered sink's cursor schedules.
    ClearBackoff(&'a RouteId),
}

/// Selects the deliveries that [wait](SkippedDelivery::waits_in) in one partition of a sink.
#[derive(Clone, Copy, Debug)]
pub struct Waiting<'a> {
    pub sink: &'a str,
    pub partition: &'a str,
    /// Limits them to one route.
    pub matcher: Option<&'a str>,
}

impl Waiting<'_> {
    pub fn selects(&self, entry: &SkippedDelivery) -> bool {
        *entry.route.sink == *self.sink
            && entry.waits_in() == Some(self.partition)
            && self
                .matcher
                .is_none_or(|matcher| *entry.route.matcher == *matcher)
    }
}

/// Rows that get the same [`Transition::Complete`].
#[derive(Debug)]
pub struct UpdateGroup {
    pub rows: Vec<RowRef>,
    pub updates: Vec<(RouteId, DeliveryUpdate)>,
}

/// Identifies one attempt of a delivery. Later attempts compare greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct Attempt {
    /// The number of operator replays before this attempt.
    pub replays: u32,
    /// The number of failed attempts since the last replay.
    pub attempts: u32,
}

/// An entry of a row's `deliveries` array.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct PendingDelivery {
    #[serde(flatten)]
    pub route: RouteId,
    /// In Unix milliseconds. `None` if an ordered sink's cursor schedules the delivery.
    #[serde(serialize_with = "as_date")]
    pub next_attempt_at: Option<i64>,
    #[serde(flatten)]
    pub attempt: Attempt,
    pub error: Option<Reason>,
}

fn as_date<S: Serializer>(millis: &Option<i64>, serializer: S) -> Result<S::Ok, S::Error> {
    let millis = millis.filter(|&millis| millis != PARKED);
    millis.map(Date).serialize(serializer)
}

/// An entry of a row's `dead` array.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct DeadDelivery {
    #[serde(flatten)]
    pub route: RouteId,
    #[serde(flatten)]
    pub attempt: Attempt,
    pub error: Reason,
    /// When it was dead-lettered. Distinguishes successive dead letters on the same route.
    #[serde(rename = "deadAt")]
    pub at: Date,
}

/// An entry of a row's `skipped` array: a delivery that ended without reaching its destination.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct SkippedDelivery {
    #[serde(flatten)]
    pub route: RouteId,
    pub replays: u32,
    #[serde(rename = "reason")]
    pub cause: SkipCause,
    /// Set on exactly the waiting and the abandoned deliveries, which the stores index by it. It
    /// names what had no consumer, such as an exchange, and is empty for the whole sink.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub partition: Option<String>,
    #[serde(rename = "skippedAt")]
    pub at: Date,
}

impl SkippedDelivery {
    /// Returns the partition in which an unroutable message *waits* for a consumer. The relay sends
    /// it once there is one, and until then its row does not expire.
    pub fn waits_in(&self) -> Option<&str> {
        let partition = self.partition.as_deref();
        partition.filter(|_| self.cause == SkipCause::Unroutable)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SkipCause {
    /// An operator discarded the delivery.
    Discarded,
    /// The dead letter outlived the sink's dead-letter retention.
    Expired,
    /// An operator removed the route while the delivery was outstanding.
    Cancelled,
    /// The message had no consumer. It may [wait](SkippedDelivery::waits_in) for one.
    Unroutable,
    /// No instance had run the handler for its grace period.
    Abandoned,
    /// The sink's filter was false.
    Filtered,
    /// The row predates the route. This is derived from the row, and never stored.
    BeforeStart,
    /// Someone else finished the row. Never stored either.
    Unconfirmed,
    /// Toa finished the row, which therefore records no delivery. Never stored either.
    ToaManaged,
}

impl SkipCause {
    /// The causes that are stored.
    pub const ALL: [Self; 6] = [
        Self::Discarded,
        Self::Expired,
        Self::Cancelled,
        Self::Unroutable,
        Self::Abandoned,
        Self::Filtered,
    ];

    /// The causes of a delivery that had no consumer.
    pub const DROPPED: [Self; 2] = [Self::Unroutable, Self::Abandoned];

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Discarded => "discarded",
            Self::Expired => "expired",
            Self::Cancelled => "cancelled",
            Self::Unroutable => "unroutable",
            Self::Abandoned => "abandoned",
            Self::BeforeStart => "before start",
            Self::Filtered => "filtered",
            Self::Unconfirmed => "unconfirmed",
            Self::ToaManaged => "managed by Toa",
        }
    }
}

impl Serialize for SkipCause {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

/// The result of a delivery attempt, to be recorded in the row.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum DeliveryUpdate {
    Delivered,
    /// The route's pattern does not select the event. Ends it like a success, without a history.
    Unselected,
    Failed {
        attempt: Attempt,
        delay: Duration,
        error: Reason,
    },
    Dead {
        attempt: Attempt,
        error: Reason,
    },
    /// The broker confirmed the message, but no queue received it.
    Unroutable {
        attempt: Attempt,
        /// The partition in which it waits for a consumer, or `None` if nobody wants it.
        waits_in: Option<Arc<str>>,
    },
    /// The sink's filter was false, so nothing was sent.
    Filtered {
        attempt: Attempt,
    },
    /// Retry after `delay`, without using up an attempt of the retry policy.
    Postponed {
        attempt: Attempt,
        delay: Duration,
        error: Reason,
        /// `false` if the message was held back, so that the history counts no attempt.
        is_sent: bool,
    },
    /// Adds failures to the history that caused no update. It precedes the result of `attempt`.
    FailedEarlier {
        attempt: Attempt,
        entry: HistoryEntry,
    },
    /// A failure in commit order, where the cursor counts the attempts and schedules the retry.
    /// Applies only to a delivery that is left to the cursor.
    FailedInOrder {
        error: Reason,
    },
    /// The row waits for an earlier row of its key. Does not apply to a delivery that has failed or
    /// is a replay, because those keep their own schedule.
    Parked,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RegisteredRoute {
    pub route: RouteId,
    pub has_cursor: bool,
    /// Set by a row's writer on routes that it does not serve. Other instances may then deliver
    /// immediately instead of waiting until `pending`.
    pub is_remote: bool,
}

/// The routes registered for one outbox.
#[derive(Clone, Debug, Default)]
pub struct RegisteredRoutes {
    pub routes: Vec<RegisteredRoute>,
    /// Routes that are no longer registered, but that rows may still list.
    pub removed: Vec<RouteId>,
    /// When these routes are too old to complete rows with, in Unix milliseconds of server time.
    pub expires_at: i64,
}

impl RegisteredRoutes {
    pub fn fingerprints(&self) -> Vec<i32> {
        self.routes
            .iter()
            .map(|entry| entry.route.fingerprint())
            .collect()
    }

    pub fn routes_to(&self, sink: &str) -> Vec<RouteId> {
        self.routes
            .iter()
            .map(|entry| &entry.route)
            .filter(|route| *route.sink == *sink)
            .cloned()
            .collect()
    }

    pub fn for_writer(mut self, serves: impl Fn(&RouteId) -> bool) -> Self {
        for registered in &mut self.routes {
            registered.is_remote = !serves(&registered.route);
        }
        self
    }
}

#[cfg(test)]
mod tests;
