//! The stored format of a row's delivery state.
//!
//! ```js
//! { _id, lane, pending, notBefore, event,
//!   published: false,  // without `deliveries`: outstanding on every registered route
//!   deliveries: [{ sink, label, nextAttemptAt, replays, attempts, error, fault }],  // outstanding
//!   dead: [{ sink, label, replays, attempts, error, fault, at }],                   // dead letters
//!   skipped: [{ sink, label, replays, reason, partition, at }],  // ended without being delivered
//!   reopened: [{ sink, label, replays }],             // ever replayed, backfilled or reassigned
//!   history: [{ sink, label, entries: [{ kind, detail, at, lastAt, count, total, attempts }] }],
//!   firstPublishedAt,  // keeps the first `publishedAt` once an update changes that
//!   routed,            // fingerprints of the routes that were registered when it was routed
//!   finishedElsewhereAt,  // replaces the first `publishedAt` of a row that no relay routed
//!   publishedAt }      // set once nothing is outstanding or dead; the TTL index uses it
//! ```
//!
//! SQL has columns for the scalar fields, and keeps the arrays in one more, as Extended JSON.
//!
//! Empty arrays are removed. `published` is `true` once nothing is outstanding.
//!
//! A published row whose message waits for a consumer has the `publishedAt` [`NEVER`].
//!
//! A delivered route has no entry. `routed` and `reopened` are the [evidence](super::evidence) that
//! tells it from a route that never had the row.
//!
//! `nextAttemptAt` is the earliest time at which any instance may attempt the delivery, in Unix
//! milliseconds of server time. It starts as the row's `pending`. It is absent for deliveries that
//! an ordered sink's cursor schedules, which excludes those of a newly routed row with `notBefore`.
//! It is [`PARKED`](crate::model::transition::PARKED) while a delivery waits for an earlier row of
//! its key.

use std::sync::Arc;

use bson::{RawBsonRef, RawDocument};

use crate::model::{
    failure::{Fault, Reason},
    route::RouteId,
    row::Date,
    transition::{
        Attempt, DeadDelivery, PendingDelivery, SkipCause, SkippedDelivery, history::History,
    },
};

/// The arrays that have entries for routes.
pub const LISTS: [&str; 4] = ["deliveries", "dead", "skipped", "reopened"];

pub const FIRST_PUBLISHED_AT: &str = "firstPublishedAt";

/// The stored `publishedAt` of a row that is unfinished only because a message waits for a
/// consumer: 9999-01-01. Retention never reaches it, and the validator of a collection requires a
/// date.
pub const NEVER: Date = Date(253_370_764_800_000);

pub(crate) const MAX_ERROR_LEN: usize = 256;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum RemainingRoutes {
    #[default]
    All,
    /// Only these routes. Empty if the row is published.
    Only(Vec<PendingDelivery>),
}

impl RemainingRoutes {
    /// Returns `true` if `route` is outstanding. Assumes that it is registered.
    pub fn contains(&self, route: &RouteId) -> bool {
        match self {
            Self::All => true,
            Self::Only(pending) => pending.iter().any(|pending| pending.route == *route),
        }
    }

    /// Returns `true` if `route` is outstanding because an operator has replayed it.
    pub fn is_replayed(&self, route: &RouteId) -> bool {
        let is_replay =
            |delivery: &PendingDelivery| delivery.route == *route && delivery.attempt.replays > 0;
        matches!(self, Self::Only(pending) if pending.iter().any(is_replay))
    }
}

/// Normalizes an error for storage to one line of at most [`MAX_ERROR_LEN`] characters. It is
/// trimmed because operators copy it into exact-match filters.
pub fn sanitize_error(reason: &str) -> Arc<str> {
    let line = reason.chars().map(|c| if c.is_control() { ' ' } else { c });
    line.take(MAX_ERROR_LEN).collect::<String>().trim().into()
}

/// Like [`sanitize_error`], and keeps the fault.
pub fn sanitize_reason(reason: &Reason) -> Reason {
    reason.with_text(sanitize_error(reason))
}

/// Reads the fields `error` and `fault`.
pub fn parse_error(entry: &RawDocument) -> Option<Reason> {
    let fault = entry.get_str("fault").ok().and_then(Fault::parse);
    Some(Reason::new(entry.get_str("error").ok()?, fault))
}

/// Returns `false` if the row was routed without any of `routes`, and none was added later.
pub fn was_routed_to(raw: &RawDocument, routes: &[RouteId]) -> bool {
    let mut reopened = self::routes(raw, "reopened");
    let has_route = |routed: Vec<i32>| {
        routes
            .iter()
            .any(|route| routed.contains(&route.fingerprint()))
    };
    parse_routed(raw).is_none_or(has_route) || reopened.any(|route| routes.contains(&route))
}

/// Returns the routes of `sink` that an operator has discarded.
pub fn discarded(raw: &RawDocument, sink: &str) -> Vec<RouteId> {
    let reason = Some(SkipCause::Discarded.as_str());
    entries(raw, "skipped")
        .filter(|entry| entry.get_str("reason").ok() == reason)
        .filter_map(parse_route)
        .filter(|route| &*route.sink == sink)
        .collect()
}

/// Returns the routes that have an entry in `list`.
pub(crate) fn routes<'a>(
    raw: &'a RawDocument,
    list: &str,
) -> impl Iterator<Item = RouteId> + use<'a> {
    entries(raw, list).filter_map(parse_route)
}

pub fn parse_routed(raw: &RawDocument) -> Option<Vec<i32>> {
    let entries = raw.get_array("routed").ok()?.into_iter();
    Some(entries.filter_map(|entry| entry.ok()?.as_i32()).collect())
}

pub fn parse_remaining(raw: &RawDocument) -> Result<RemainingRoutes, &'static str> {
    let problem = "deliveries is not an array of { sink, label, ... } documents";
    match raw.get("deliveries").map_err(|_| problem)? {
        None | Some(RawBsonRef::Null) => Ok(RemainingRoutes::All),
        Some(RawBsonRef::Array(entries)) => entries
            .into_iter()
            .map(|entry| parse_delivery(entry.ok()?.as_document()?))
            .collect::<Option<_>>()
            .map(RemainingRoutes::Only)
            .ok_or(problem),
        Some(_) => Err(problem),
    }
}

pub fn parse_dead(raw: &RawDocument) -> Vec<DeadDelivery> {
    let entry = |entry: &RawDocument| {
        Some(DeadDelivery {
            route: parse_route(entry)?,
            attempt: parse_attempt(entry),
            error: parse_error(entry).unwrap_or_default(),
            at: entry.get_datetime("at").ok()?.into(),
        })
    };
    entries(raw, "dead").filter_map(entry).collect()
}

pub fn parse_skipped(raw: &RawDocument) -> Vec<SkippedDelivery> {
    let entry = |entry: &RawDocument| {
        let reason = entry.get_str("reason").ok()?;
        Some(SkippedDelivery {
            route: parse_route(entry)?,
            replays: parse_attempt(entry).replays,
            cause: *SkipCause::ALL
                .iter()
                .find(|cause| cause.as_str() == reason)?,
            partition: entry.get_str("partition").ok().map(str::to_owned),
            at: entry.get_datetime("at").ok()?.into(),
        })
    };
    entries(raw, "skipped").filter_map(entry).collect()
}

/// Returns the routes that were made outstanding after routing, with their replay counts.
pub fn parse_reopened(raw: &RawDocument) -> Vec<(RouteId, u32)> {
    let entry = |entry| Some((parse_route(entry)?, parse_attempt(entry).replays));
    entries(raw, "reopened").filter_map(entry).collect()
}

pub fn parse_history(raw: &RawDocument) -> History {
    let history = |route| {
        let entries = entries(route, "entries")
            .filter_map(|entry| bson::deserialize_from_slice(entry.as_bytes()).ok());
        Some((parse_route(route)?, entries.collect()))
    };
    entries(raw, "history").filter_map(history).collect()
}

/// Returns when a row finished, given its `stored` time.
pub fn finished_at(stored: Option<Date>) -> Option<Date> {
    stored.filter(|&time| time != NEVER)
}

pub fn parse_first_published_at(raw: &RawDocument) -> Option<Date> {
    finished_at(raw.get_datetime(FIRST_PUBLISHED_AT).ok().map(Date::from))
}

/// Reads a number of any type, because other writers choose their own.
pub fn get_i64(raw: &RawDocument, field: &str) -> Option<i64> {
    to_i64(raw.get(field).ok()??)
}

pub fn to_i64(number: RawBsonRef<'_>) -> Option<i64> {
    match number {
        RawBsonRef::Int32(number) => Some(number.into()),
        RawBsonRef::Int64(number) => Some(number),
        RawBsonRef::Double(number) if number.is_finite() => Some(number as i64),
        RawBsonRef::Decimal128(number) => {
            let number: f64 = number.to_string().parse().ok()?;
            number.is_finite().then_some(number as i64)
        }
        _ => None,
    }
}

fn entries<'a>(
    raw: &'a RawDocument,
    field: &str,
) -> impl Iterator<Item = &'a RawDocument> + use<'a> {
    let values = raw.get_array(field).ok().into_iter().flatten();
    values.filter_map(|value| value.ok()?.as_document())
}

fn parse_delivery(entry: &RawDocument) -> Option<PendingDelivery> {
    Some(PendingDelivery {
        route: parse_route(entry)?,
        next_attempt_at: get_i64(entry, "nextAttemptAt"),
        attempt: parse_attempt(entry),
        error: parse_error(entry),
    })
}

fn parse_route(entry: &RawDocument) -> Option<RouteId> {
    Some(RouteId::new(
        entry.get_str("sink").ok()?,
        entry.get_str("label").ok()?,
    ))
}

fn parse_attempt(entry: &RawDocument) -> Attempt {
    let count = |field| get_i64(entry, field).and_then(|count| u32::try_from(count).ok());
    Attempt {
        replays: count("replays").unwrap_or(0),
        attempts: count("attempts").unwrap_or(0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sanitized_error_is_trimmed() {
        assert_eq!(&*sanitize_error("\tno such\naccount\n"), "no such account");
        let long = format!("{} and more", "x".repeat(MAX_ERROR_LEN - 1));
        assert_eq!(sanitize_error(&long).len(), MAX_ERROR_LEN - 1);
    }
}
