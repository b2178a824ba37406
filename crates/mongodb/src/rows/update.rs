//! The MongoDB filter and update for each [`Transition`].
//!
//! A row has an entry for a route in `deliveries` while it is outstanding, and in `dead` or
//! `skipped` if it ended undelivered. A delivered route has no entry.
//!
//! A new row has no `deliveries`. Its first update lists the registered routes there, and records
//! their hashes in `routed`. An update without a registry snapshot must require `is_routed`, or an
//! entry in `deliveries`, as it would otherwise finish a new row. One with a snapshot requires that
//! it `is_fresh` by the server's clock, so that a delayed request cannot act on outdated routes.
//!
//! See the [glossary](toa_outbox_core::glossary) for *route*, *routed* and *registry*.

mod history;
#[cfg(test)]
mod property_tests;
pub(super) mod waiting;

use std::{collections::BTreeMap, iter::once, time::Duration};

use bson::{Bson, DateTime, Document, doc};
use mongodb::options::UpdateModifications;
use toa_outbox_core::{
    model::{
        event::EventKind,
        failure::{ABANDONED, Fault, Reason},
        route::RouteId,
        row::{Date, RowRef, Stamp},
        transition::{
            Attempt, DeliveryUpdate, PARKED, RegisteredRoute, RegisteredRoutes, SkipCause,
            Transition, UpdateGroup, Waiting,
            history::{Attempted, TimelineKind},
        },
    },
    store::{
        StoredId,
        evidence::FINISHED_ELSEWHERE_AT,
        id::{self, stored_refs},
        state::{FIRST_PUBLISHED_AT, LISTS, NEVER},
    },
    util::clock::millis,
};

use crate::{
    connection::request::server_now,
    expr::{
        array_or_empty, filter_array, has_type, long_or, long_or_null, map_array, matches_sink,
    },
};
use history::{NOTES_FIELD, add_notes, note, note_skipped};

/// A larger row may have no room for its delivery state within MongoDB's limit of 16 MiB.
pub(crate) const MAX_ROW_BYTES: usize = (16 << 20) - (4 << 10);

/// The size of the changes at which an update ends, to stay within the size limit of a command.
const MAX_CHANGES_BYTES: usize = 8 << 20;

/// Holds the index of a row's [`UpdateGroup`] during an update. It is never stored.
const GROUP_FIELD: &str = "_toaOutboxGroup";

/// Holds the routes that end in a row during an update, so that the command lists them only once.
/// A named event ends all the patterns that do not select it. It is never stored.
const ENDED_FIELD: &str = "_toaOutboxEnded";

/// A [`Transition`] of some rows, as a MongoDB filter and update.
#[derive(Clone)]
pub struct RowUpdate {
    pub filter: Document,
    pub update: UpdateModifications,
}

impl RowUpdate {
    pub(crate) fn new(rows: &[RowRef<StoredId>], transition: &Transition<'_>) -> Self {
        let mut filter = is_one_of(rows);
        filter.extend(to_filter(transition));
        if !matches!(transition, Transition::DiscardRow(_)) {
            filter = exclude_early(filter);
        }

        // The callers of these do not bisect, so one full row would fail the others every time.
        if let Transition::Complete { updates: [], .. }
        | Transition::DeadLetterAbandoned { .. }
        | Transition::AddRoutes { .. }
        | Transition::Reassign { .. }
        | Transition::Cancel { .. }
        | Transition::PruneDead { .. }
        | Transition::Schedule(_)
        | Transition::Resume(_)
        | Transition::StopWaiting(_) = transition
        {
            filter = exclude_full(filter);
        }

        Self {
            filter,
            update: to_update(transition),
        }
    }

    /// Returns the updates that complete `groups`: one, unless it would be too large.
    pub(crate) fn complete(groups: &[UpdateGroup], registry: &RegisteredRoutes) -> Vec<Self> {
        let mut updates = Vec::new();
        let mut remaining = groups;
        while !remaining.is_empty() {
            let changes = changes_that_fit(remaining);
            let (batch, rest) = remaining.split_at(changes.len());
            updates.push(Self::complete_batch(batch, changes, registry));
            remaining = rest;
        }
        updates
    }

    /// Returns one update that makes the `changes` of each of `groups`, which is not empty.
    fn complete_batch(
        groups: &[UpdateGroup],
        changes: Vec<Vec<Document>>,
        registry: &RegisteredRoutes,
    ) -> Self {
        let rows: Vec<_> = groups
            .iter()
            .flat_map(|group| stored_refs(&group.rows))
            .collect();
        // The filter is the same for all groups.
        let transition = Transition::Complete {
            registry,
            updates: &groups[0].updates,
        };

        let mut update = Self::new(&rows, &transition);
        if groups.len() > 1 {
            update.update = pipeline(Some(registry), by_group(groups, changes));
        }
        update
    }
}

/// Returns the changes of as many leading `groups` as fit in one command, and at least one.
fn changes_that_fit(groups: &[UpdateGroup]) -> Vec<Vec<Document>> {
    let mut changes = Vec::new();
    let mut bytes = 0;
    for group in groups {
        let stages = complete(&group.updates);
        bytes += stages
            .iter()
            .flat_map(Document::to_vec)
            .map(|stage| stage.len())
            .sum::<usize>();
        changes.push(stages);
        if bytes >= MAX_CHANGES_BYTES {
            break;
        }
    }
    changes
}

/// Excludes the rows that may have no room for more delivery state.
pub(crate) fn exclude_full(mut filter: Document) -> Document {
    let has_room = doc! { "$lte": [{ "$bsonSize": "$$ROOT" }, MAX_ROW_BYTES as i64] };
    let mut conditions = filter.get_array("$and").cloned().unwrap_or_default();
    conditions.push(doc! { "$expr": has_room }.into());
    filter.insert("$and", conditions);
    filter
}

/// Unlike the other transitions, this relies on no field being valid.
fn discard_row(routes: &[RouteId]) -> Document {
    let entries: Vec<_> = routes.iter().map(discarded_entry).collect();
    let others = without("$skipped", &matches_any(routes));
    let others = doc! { "$cond": [{ "$isArray": "$skipped" }, others, []] };
    doc! { "$set": {
        "published": true,
        "publishedAt": waiting::published_at(&others),
        "deliveries": "$$REMOVE",
        "dead": "$$REMOVE",
        "skipped": { "$concatArrays": [others, entries] },
    } }
}

/// Matches `rows`, but no later rows with their ids. Uses the fields `_id` and `$and`.
///
/// Comparing each row with its own stamp makes an update about 50% more expensive, so that is
/// skipped if every id contains its time of creation. Such an id repeats only if a writer reuses
/// it, and the new row then matches only if its `pending` time is among those of `rows`.
pub(crate) fn is_one_of(rows: &[RowRef<StoredId>]) -> Document {
    let ids: Vec<_> = rows.iter().map(|row| row.id.to_bson()).collect();
    let mut filter = doc! { "_id": { "$in": ids } };

    let stamps: Vec<_> = rows
        .iter()
        .filter_map(|row| Some((&row.id, row.stamp?)))
        .collect();
    if stamps.is_empty() {
        return filter;
    }

    let has_time = |id: &_| matches!(id, StoredId::Valid(id) if id.timestamp_millis().is_some());
    let mut conditions = if stamps.iter().all(|(id, _)| has_time(*id)) {
        has_any_time(&stamps)
    } else {
        vec![has_own_stamp(&stamps)]
    };
    for row in rows.iter().filter(|row| row.stamp.is_none()) {
        conditions.push(doc! { "_id": { "$eq": row.id.to_bson() } });
    }

    filter.insert("$and", vec![doc! { "$or": conditions }]);
    filter
}

/// Returns the condition that a row has the stamp that is listed with its id.
fn has_own_stamp(stamps: &[(&StoredId, Stamp)]) -> Document {
    let expected: Vec<_> = stamps
        .iter()
        .map(|(id, stamp)| {
            let (time, lane) = stamp.parts();
            bson::bson!([id.to_bson(), time, lane])
        })
        .collect();

    // The server looks a value up in a constant array by hash, whereas `$in` would scan it.
    let actual = bson::bson!(["$_id", long_or_null("$pending"), "$lane"]);
    let index = doc! { "$indexOfArray": [{ "$literal": expected }, actual] };
    doc! { "$expr": { "$gte": [index, 0] } }
}

/// Returns the `$or` clauses that match the `pending` time of any of `stamps`, which is not empty.
fn has_any_time(stamps: &[(&StoredId, Stamp)]) -> Vec<Document> {
    let mut times: Vec<_> = stamps.iter().map(|(_, stamp)| stamp.parts().0).collect();
    times.sort_unstable();
    times.dedup();

    // Stamps hold whole milliseconds, so a fractional time is matched by range. Truncating it in an
    // `$expr` would slow down every update.
    let after = times[0] - 1;
    let before = times[times.len() - 1] + 1;
    let is_fractional =
        doc! { "pending": { "$type": ["double", "decimal"], "$gt": after, "$lt": before } };
    vec![doc! { "pending": { "$in": times } }, is_fractional]
}

/// Excludes the new rows that are scheduled for later, which must not be routed yet.
pub(super) fn exclude_early(mut filter: Document) -> Document {
    let is_early = doc! {
        "notBefore": { "$type": "date" },
        "published": false,
        "deliveries": null,
        "$expr": { "$gt": ["$notBefore", "$$NOW"] },
    };
    filter.insert("$nor", vec![is_early]);
    filter
}

/// Returns the precondition of `transition`, a change to the delivery state of rows. A row that
/// does not meet it is left unchanged, which makes late and repeated requests harmless.
fn to_filter(transition: &Transition<'_>) -> Document {
    match *transition {
        // `Publish` marks a new row as delivered on every route, so it must have no entries yet.
        Transition::Publish { registry } => may_publish(registry),
        // These record the results of attempts, or give up on a handler that no instance runs any
        // more. They skip a published row that has no dead or skipped entry left to change.
        Transition::Complete { registry, .. }
        | Transition::DeadLetterAbandoned { registry, .. } => may_complete(registry),
        // Hands over for retry a delivery that an ordered sink has passed without sending it. Until
        // then, such a delivery has no time for its next attempt.
        Transition::Schedule(route) => is_outstanding(route, doc! { "nextAttemptAt": null }),

        // Backfills a new ordered sink, so published rows match too.
        Transition::AddRoutes { registry, .. } => doc! { "$expr": is_fresh(registry.expires_at) },
        // Moves an outstanding delivery to other patterns of its sink, after those have changed.
        Transition::Reassign { from, .. } => doc! { "deliveries": has_entry(from) },
        // Skips the delivery of a removed route. If the registry was read too long ago, at
        // `expires_at`, the route may have been registered again.
        Transition::Cancel { route, expires_at } => {
            doc! { "deliveries": has_entry(route), "$expr": is_fresh(expires_at) }
        }
        // Removes the sink's dead letters that are older than `before`.
        Transition::PruneDead { sink, before, .. } => {
            let entry = doc! { "sink": sink, "at": { "$lt": before } };
            doc! { "dead": { "$elemMatch": entry }, "$or": is_routed() }
        }
        // Restarts the retention period, which only a finished row has.
        Transition::RenewTtl => is_expiring(),
        Transition::Resume(selected) | Transition::StopWaiting(selected) => is_waiting(selected),

        // An operator retries or gives up a dead letter.
        Transition::Replay(route, times) | Transition::Discard(route, times) => {
            // With `at`, a delivery that was replayed and dead-lettered again does not match.
            let is_same = doc! { "at": { "$in": times.to_vec() } };
            doc! { "dead": has_entry_with(route, is_same), "$or": is_routed() }
        }
        // Gives up a delivery that is outstanding, either because the row is new or by its entry.
        Transition::SkipOutstanding {
            registry, route, ..
        } => doc! {
            "published": false,
            "$or": [{ "deliveries": null }, { "deliveries": has_entry(route) }],
            "$expr": is_fresh(registry.expires_at),
        },
        // An operator acknowledges a dropped delivery: one that was skipped automatically, because
        // no queue received it or no instance ran its handler.
        Transition::DiscardDropped(route) => {
            let dropped = doc! { "reason": { "$in": SkipCause::DROPPED.map(SkipCause::as_str) } };
            doc! { "skipped": has_entry_with(route, dropped), "$or": is_routed() }
        }
        // An operator gives up a whole row. Matches any unfinished row, however malformed it is.
        Transition::DiscardRow(_) => {
            doc! { "$nor": [{ "published": true, "publishedAt": is_finished_at() }] }
        }
        // An operator resends a route that was delivered or skipped, so it is in neither list.
        Transition::Reopen(route) => {
            let absent = doc! { "$not": has_entry(route) };
            doc! { "$or": is_routed(), "deliveries": &absent, "dead": &absent }
        }
        // Unconfirmed means that another program finished the row. The route may then still be in
        // `deliveries`, so only a dead letter rules it out.
        Transition::ReopenUnconfirmed(route) | Transition::DiscardUnconfirmed(route) => {
            doc! { "$or": is_routed(), "dead": { "$not": has_entry(route) } }
        }

        // An operator retries a failed delivery now. One without a time is left to its ordered
        // sink, which retries it in order.
        Transition::ClearBackoff(route) => {
            let failed = doc! {
                "error": { "$exists": true },
                "nextAttemptAt": { "$type": "number" },
            };
            is_outstanding(route, failed)
        }
    }
}

/// Matches a row that has no delivery state yet, while `registry` is fresh.
fn may_publish(registry: &RegisteredRoutes) -> Document {
    doc! {
        "published": false,
        "deliveries": null,
        "dead": null,
        "skipped": null,
        "$expr": is_fresh(registry.expires_at),
    }
}

/// Matches a row that a result can still change, while `registry` is fresh.
///
/// Ignores `publishedAt`, which may remain after an operator resets `published` by hand.
fn may_complete(registry: &RegisteredRoutes) -> Document {
    doc! {
        "$or": [
            { "published": { "$ne": true } },
            { "dead": { "$type": "array" } },
            { "skipped": { "$type": "array" } },
        ],
        "$expr": is_fresh(registry.expires_at),
    }
}

/// Matches a row with an outstanding delivery on `route` that meets `conditions`.
fn is_outstanding(route: &RouteId, conditions: Document) -> Document {
    doc! { "published": false, "deliveries": has_entry_with(route, conditions) }
}

/// Matches a routed row that has a `selected` delivery.
pub(super) fn is_waiting(selected: Waiting<'_>) -> Document {
    let mut filter = waiting::has_entry(selected);
    filter.insert("$or", is_routed());
    filter
}

/// Returns the query condition on the `publishedAt` of a finished row.
fn is_finished_at() -> Document {
    doc! { "$type": "date", "$ne": NEVER }
}

/// Matches a finished row, which the TTL index will delete.
fn is_expiring() -> Document {
    doc! {
        "published": true,
        "publishedAt": is_finished_at(),
        "deliveries": { "$not": { "$type": "array" } },
        "dead": { "$not": { "$type": "array" } },
    }
}

/// Returns what `transition` changes in a row that meets its precondition.
///
/// `pipeline` wraps the given changes in an update that also works out whether the row is finished.
/// Given a registry, it routes a new row first. With `None`, the row must be routed already. `skip`
/// and `skip_route` move entries from the named list to `skipped`, and record the cause.
fn to_update(transition: &Transition<'_>) -> UpdateModifications {
    match *transition {
        // The common case: a new row was delivered on every route, so it needs no lists.
        Transition::Publish { registry } => {
            let fields = doc! { "published": true, "routed": registry.fingerprints() };
            doc! { "$set": fields, "$currentDate": { "publishedAt": true } }.into()
        }
        // Keeps a finished row from expiring while a new ordered sink is being backfilled.
        Transition::RenewTtl => {
            // The TTL index counts from `publishedAt`.
            let mut fields = keep_published_at();
            fields.insert("publishedAt", "$$NOW");
            vec![doc! { "$set": fields }].into()
        }
        // An operator gives up a whole row. This avoids `pipeline`, as the row may be malformed.
        Transition::DiscardRow(routes) => vec![discard_row(routes)].into(),

        // Records the result of an attempt on each of some routes.
        Transition::Complete { registry, updates } => pipeline(Some(registry), complete(updates)),
        // The route's handler is abandoned: no instance has run it for its grace period.
        Transition::DeadLetterAbandoned { registry, route } => {
            pipeline(Some(registry), dead_letter_abandoned(route))
        }
        // Backfills a new ordered sink, by making an existing row outstanding on its routes.
        Transition::AddRoutes { routes, registry } => {
            pipeline(Some(registry), routes.iter().map(add_route))
        }
        // Gives up an outstanding delivery, which an operator discarded or whose handler is gone.
        Transition::SkipOutstanding {
            registry,
            route,
            cause,
        } => pipeline(Some(registry), [skip_route("deliveries", route, cause)]),

        // The sink's patterns have changed. Moves the delivery from the pattern `from` to the
        // patterns `to` that select the event now, with the same attempts and schedule.
        Transition::Reassign { from, to } => pipeline(None, reassign(from, to)),
        // The route was removed while its delivery was outstanding.
        Transition::Cancel { route, .. } => pipeline(
            None,
            [skip_route("deliveries", route, SkipCause::Cancelled)],
        ),
        // Gives up the sink's dead letters that are older than `before`.
        Transition::PruneDead {
            sink,
            before,
            cause,
        } => {
            let is_old = doc! { "$and": [matches_sink(sink), { "$lt": ["$$this.at", before] }] };
            pipeline(None, [skip("dead", &is_old, cause)])
        }
        // An ordered sink has passed this delivery without sending it. Giving it a time lets the
        // poll for due retries find it.
        Transition::Schedule(route) => pipeline(None, [reschedule(route, server_now())]),
        Transition::Resume(selected) => pipeline(None, waiting::resume(selected)),
        Transition::StopWaiting(selected) => pipeline(None, [waiting::stop(selected)]),
        // An operator retries a failed delivery without waiting for its backoff.
        Transition::ClearBackoff(route) => {
            // Due now, unless it has been due for longer.
            let due = doc! { "$min": ["$$this.nextAttemptAt", server_now()] };
            pipeline(None, [reschedule(route, due)])
        }

        // An operator makes a delivery outstanding again. It was dead (`Replay`), delivered or
        // skipped (`Reopen`), or unconfirmed: another program marked the row as published.
        Transition::Replay(route, _) | Transition::ReopenUnconfirmed(route) => {
            pipeline(None, reopen(route))
        }
        Transition::Reopen(route) => {
            pipeline(None, once(note_first_success(route)).chain(reopen(route)))
        }
        // An operator gives up a dead letter.
        Transition::Discard(route, _) => {
            pipeline(None, [skip_route("dead", route, SkipCause::Discarded)])
        }
        // An operator acknowledges a dropped delivery: one that was skipped automatically,
        // because no queue received it or its handler was abandoned. The entry stays in `skipped`,
        // and its new cause takes it out of the health report.
        Transition::DiscardDropped(route) => {
            let discard = skip_route("skipped", route, SkipCause::Discarded);
            pipeline(
                None,
                [add_notes([note_skipped(&matches_route(route))]), discard],
            )
        }
        // An operator gives up an unconfirmed delivery, which may have no entry to move.
        Transition::DiscardUnconfirmed(route) => pipeline(None, [discard_unconfirmed(route)]),
    }
}

/// Returns the stages that [`expand`] a row, make `changes` in order, and [`finalize`] it.
fn pipeline(
    registry: Option<&RegisteredRoutes>,
    changes: impl IntoIterator<Item = Document>,
) -> UpdateModifications {
    let stages: Vec<_> = [expand(registry)]
        .into_iter()
        .chain(changes)
        .chain(finalize())
        .map(|fields| doc! { "$set": fields })
        .collect();
    stages.into()
}

// The functions below that change a row return the fields of a `$set` stage, or of several.

/// Merges the `changes` of several groups into stages that give each row those of its own group.
fn by_group(groups: &[UpdateGroup], changes: Vec<Vec<Document>>) -> Vec<Document> {
    // For each stage and field, one `$switch` branch per group that sets it.
    let mut branches = BTreeMap::<usize, BTreeMap<String, Vec<Document>>>::new();
    for (group, stages) in (0_i32..).zip(changes) {
        let is_member = doc! { "$eq": [format!("${GROUP_FIELD}"), group] };
        for (stage, fields) in stages.into_iter().enumerate() {
            for (field, value) in fields {
                let branches = branches.entry(stage).or_default().entry(field).or_default();
                branches.push(doc! { "case": &is_member, "then": value });
            }
        }
    }

    let switch = |(field, branches): (String, Vec<Document>)| {
        let value = doc! { "$switch": { "branches": branches, "default": format!("${field}") } };
        (field, Bson::from(value))
    };
    let mut stages = vec![doc! { GROUP_FIELD: group_index(groups) }];
    for fields in branches.into_values() {
        stages.push(fields.into_iter().map(switch).collect());
    }
    stages.push(doc! { GROUP_FIELD: "$$REMOVE" });
    stages
}

/// Returns an expression for the index of the group that a row is in, or -1.
fn group_index(groups: &[UpdateGroup]) -> Document {
    let mut ids = Vec::new();
    let mut indexes = Vec::new();
    for (index, group) in (0_i32..).zip(groups) {
        ids.extend(group.rows.iter().map(|row| id::to_bson(&row.id)));
        indexes.resize(ids.len(), index);
    }
    // An id that is not found has the position -1, which selects the last element.
    indexes.push(-1);

    let position = doc! { "$indexOfArray": [{ "$literal": ids }, "$_id"] };
    doc! { "$arrayElemAt": [{ "$literal": indexes }, position] }
}

/// Returns a stage that notes the history, one for each result, and one for all delivered routes.
fn complete(updates: &[(RouteId, DeliveryUpdate)]) -> Vec<Document> {
    let mut notes = Vec::new();
    let mut delivered = Vec::new();
    let mut ended = Vec::new();
    let mut changes = Vec::new();
    for (route, update) in updates {
        notes.extend(note_failure(route, update));
        changes.extend(record_undelivered(route, update));
        if *update == DeliveryUpdate::Delivered {
            delivered.push(route.clone());
        }
        if matches!(
            update,
            DeliveryUpdate::Delivered | DeliveryUpdate::Unselected
        ) {
            ended.push(route.clone());
        }
    }

    let mut first = Document::new();
    if !ended.is_empty() {
        first.insert(ENDED_FIELD, route_keys(&ended));
        let is_delivered = matches_any(&delivered);
        let has_ended = doc! { "$in": [entry_key(), format!("${ENDED_FIELD}")] };
        notes.push(note_skipped(&is_delivered));

        let successes = history::note_delivered(&is_delivered, &has_ended, &waiting::is_waiting());
        let mut change = add_notes([successes]);
        change.extend(doc! {
            "deliveries": without("$deliveries", &has_ended),
            "dead": without("$dead", &has_ended),
            "skipped": without("$skipped", &has_ended),
            ENDED_FIELD: "$$REMOVE",
        });
        changes.push(change);
    }

    first.extend(add_notes(notes));
    changes.insert(0, first);
    changes
}

/// Returns a note of the failure that `update` reports, unless it is late or was reported before.
fn note_failure(route: &RouteId, update: &DeliveryUpdate) -> Option<Document> {
    let (attempt, entry) = update.failure(Date(0))?;
    let entry = if matches!(update, DeliveryUpdate::FailedEarlier { .. }) {
        doc! { "$literal": bson::serialize_to_bson(&entry).ok()? }
    } else {
        history::entry(
            entry.kind,
            entry.detail.as_deref(),
            Attempted::from(entry.attempts > 0),
        )
    };

    let is_new = doc! { "$or": [
        update.uses_attempt(),
        { "$not": [has_type("$$this.error", "string")] },
        { "$lte": ["$$this.nextAttemptAt", server_now()] },
    ] };
    let condition = doc! { "$and": [matches_attempt(route, attempt), is_new] };
    Some(note("$deliveries", &condition, entry))
}

/// Notes a delivery that succeeded at once, with the latest time it can have.
fn note_first_success(route: &RouteId) -> Document {
    let is_backfilled = is_in("$reopened", route);
    let is_routed = doc! { "$in": [route.fingerprint(), array_or_empty("$routed")] };
    let condition = doc! { "$and": [
        { "$or": [&is_backfilled, is_routed] },
        { "$not": [{ "$or": [is_in("$skipped", route), is_in("$history", route)] }] },
    ] };

    let at =
        doc! { "$cond": [is_backfilled, waiting::finished_at(), format!("${FIRST_PUBLISHED_AT}")] };
    let mut entry = history::entry(TimelineKind::Delivered, None, Attempted::Yes);
    entry.insert("at", doc! { "$ifNull": [at, "$$NOW"] });
    add_notes([note(vec![route_entry(route, doc! {})], &condition, entry)])
}

/// Returns the fields to set for the result of an attempt on `route`, if any. [`complete`] removes
/// all delivered routes in one stage.
fn record_undelivered(route: &RouteId, update: &DeliveryUpdate) -> Option<Document> {
    // Matches the route's entry unless it was replayed or has advanced, to ignore a late result.
    let is_current = |attempt: &Attempt| matches_attempt(route, *attempt);
    let next = |attempt: &Attempt| i64::from(attempt.attempts) + 1;

    Some(match update {
        DeliveryUpdate::Delivered
        | DeliveryUpdate::Unselected
        | DeliveryUpdate::FailedEarlier { .. } => return None,

        // The row waits for an earlier row of its key. `PARKED` is a time that never comes, so the
        // poll for due retries ignores it. A failed or replayed delivery keeps its own schedule.
        DeliveryUpdate::Parked => {
            let is_untried = doc! { "$and": [
                matches_route(route),
                { "$ne": [{ "$type": "$$this.error" }, "string"] },
                { "$lte": [{ "$ifNull": ["$$this.replays", 0] }, 0] },
            ] };
            update_deliveries(&is_untried, doc! { "nextAttemptAt": PARKED })
        }

        // The delivery stays outstanding. Only `Failed` uses up an attempt.
        DeliveryUpdate::Postponed {
            attempt,
            delay,
            error,
            ..
        } => {
            let fields = with_error(doc! { "nextAttemptAt": now_plus(*delay) }, error);
            update_deliveries(&is_current(attempt), fields)
        }
        DeliveryUpdate::FailedInOrder { error } => {
            let is_unscheduled = doc! { "$not": [{ "$isNumber": "$$this.nextAttemptAt" }] };
            let condition = doc! { "$and": [is_current(&Attempt::default()), is_unscheduled] };
            update_deliveries(&condition, with_error(Document::new(), error))
        }
        DeliveryUpdate::Failed {
            attempt,
            delay,
            error,
        } => {
            let fields = doc! { "nextAttemptAt": now_plus(*delay), "attempts": next(attempt) };
            update_deliveries(&is_current(attempt), with_error(fields, error))
        }

        // The delivery has failed for good, and becomes a dead letter.
        DeliveryUpdate::Dead { attempt, error } => {
            let fields = with_error(doc! { "attempts": next(attempt) }, error);
            move_entries("deliveries", "dead", &is_current(attempt), fields)
        }
        // The sink's filter rejected the event, so nothing was sent.
        DeliveryUpdate::Filtered { attempt } => {
            skip("deliveries", &is_current(attempt), SkipCause::Filtered)
        }
        DeliveryUpdate::Unroutable { attempt, waits_in } => {
            let mut fields = doc! { "reason": SkipCause::Unroutable.as_str() };
            if let Some(partition) = waits_in {
                fields.insert("partition", literal(partition));
            }
            move_entries("deliveries", "skipped", &is_current(attempt), fields)
        }
    })
}

/// Adds `error` and its fault to the new `fields` of an entry.
fn with_error(mut fields: Document, error: &Reason) -> Document {
    // `$mergeObjects` cannot remove a field, so the fault of an earlier error becomes null.
    let no_fault = || doc! { "$cond": ["$$this.fault", null, "$$REMOVE"] }.into();
    fields.insert("error", literal(error));
    fields.insert(
        "fault",
        error.fault_name().map_or_else(no_fault, Bson::from),
    );
    fields
}

/// Dead-letters the delivery on `route`, and keeps its last error if it has one.
fn dead_letter_abandoned(route: &RouteId) -> [Document; 2] {
    let error = doc! { "$ifNull": ["$$this.error", ABANDONED] };
    let mut entry = history::entry(TimelineKind::DeadLettered, None, Attempted::No);
    entry.insert("detail", &error);

    let fields = doc! {
        "attempts": { "$ifNull": ["$$this.attempts", 0_i64] },
        "error": error,
        "fault": { "$cond": ["$$this.error", "$$this.fault", Fault::Abandoned.as_str()] },
    };
    let is_route = matches_route(route);
    [
        add_notes([note("$deliveries", &is_route, entry)]),
        move_entries("deliveries", "dead", &is_route, fields),
    ]
}

/// Lists `route` as discarded, whether or not it has an entry.
fn discard_unconfirmed(route: &RouteId) -> Document {
    doc! {
        "deliveries": without("$deliveries", &matches_route(route)),
        "skipped": replace_entry("$skipped", route, discarded_entry(route)),
    }
}

fn reschedule(route: &RouteId, due: Document) -> Document {
    update_deliveries(&matches_route(route), doc! { "nextAttemptAt": due })
}

/// Adds an unscheduled delivery, unless the route is outstanding, dead or of the wrong kind. It is
/// not a replay: an ordered sink reports its outcome as that of a first attempt.
fn add_route(route: &RouteId) -> Document {
    let is_other_kind = doc! { "$ne": [is_named(), route.kind() == EventKind::Named] };
    let is_unchanged =
        doc! { "$or": [is_other_kind, is_in("$deliveries", route), is_in("$dead", route)] };
    let was_reopened = doc! { "$or": [&is_unchanged, is_in("$reopened", route)] };

    let entry = route_entry(route, doc! {});
    let append = |list: &str| doc! { "$concatArrays": [list, [&entry]] };
    let skipped = without("$skipped", &matches_route(route));
    doc! {
        "deliveries": { "$cond": [&is_unchanged, "$deliveries", append("$deliveries")] },
        "skipped": { "$cond": [&is_unchanged, "$skipped", skipped] },
        "reopened": { "$cond": [was_reopened, "$reopened", append("$reopened")] },
    }
}

/// Copies the delivery on `from` to each route of `to`, and then removes it unless it is among
/// them. Also removes the dead letters and skips of the sink's patterns.
fn reassign(from: &RouteId, to: &[RouteId]) -> Vec<Document> {
    let source = filter_array("$deliveries", &matches_route(from));
    let append =
        |list: &str, entry: Document| doc! { "$concatArrays": [list, map_array(&source, entry)] };
    let copy = |route: &RouteId| {
        let delivery = doc! { "$mergeObjects": ["$$this", route_entry(route, doc! {})] };
        let history = map_array(filter_array("$history", &matches_route(from)), &delivery);
        let reopened = route_entry(route, doc! { "replays": "$$this.replays" });

        let is_outstanding = is_in("$deliveries", route);
        let is_recorded = doc! { "$or": [&is_outstanding, is_in("$reopened", route)] };
        let has_history = doc! { "$or": [&is_outstanding, is_in("$history", route)] };
        doc! {
            "history": {
                "$cond": [has_history, "$history", { "$concatArrays": ["$history", history] }],
            },
            "deliveries": {
                "$cond": [is_outstanding, "$deliveries", append("$deliveries", delivery)],
            },
            "reopened": { "$cond": [is_recorded, "$reopened", append("$reopened", reopened)] },
        }
    };

    let is_same = doc! { "$and": [matches_sink(&from.sink), is_pattern("$$this.label")] };
    let mut removals =
        doc! { "dead": without("$dead", &is_same), "skipped": without("$skipped", &is_same) };
    if !to.contains(from) {
        removals.insert("deliveries", without("$deliveries", &matches_route(from)));
    }
    to.iter().map(copy).chain([removals]).collect()
}

/// Makes the route due now, with one replay more than any of its entries has.
fn reopen(route: &RouteId) -> [Document; 3] {
    let is_route = matches_route(route);
    let entries = doc! { "$concatArrays": LISTS.map(|list| format!("${list}")) };
    let counts = map_array(filter_array(entries, &is_route), "$$this.replays");
    let count = long_or(doc! { "$max": counts }, 0_i64);

    let reopened = route_entry(route, doc! { "replays": { "$add": [count, 1_i64] } });
    let mut delivery = reopened.clone();
    delivery.insert("nextAttemptAt", server_now());
    let change = doc! {
        "deliveries": replace_entry("$deliveries", route, delivery),
        "dead": without("$dead", &is_route),
        "skipped": without("$skipped", &is_route),
        "reopened": replace_entry("$reopened", route, reopened),
    };

    let entry = history::entry(TimelineKind::Replayed, None, Attempted::No);
    [
        add_notes([note_skipped(&is_route)]),
        change,
        add_notes([note("$reopened", &is_route, entry)]),
    ]
}

fn skip_route(from: &str, route: &RouteId, cause: SkipCause) -> Document {
    skip(from, &matches_route(route), cause)
}

/// Moves the matching entries of the list `from` to `skipped`.
fn skip(from: &str, condition: &Document, cause: SkipCause) -> Document {
    let mut fields = doc! { "reason": cause.as_str() };
    if cause == SkipCause::Abandoned {
        fields.insert("partition", "");
    }
    move_entries(from, "skipped", condition, fields)
}

/// Moves the matching entries to the end of a list, where they replace those of the same route.
fn move_entries(from: &str, to: &str, condition: &Document, fields: Document) -> Document {
    let mut entry = doc! {
        "sink": "$$this.sink", "label": "$$this.label", "replays": "$$this.replays", "at": "$$NOW",
    };
    entry.extend(fields);

    let source = format!("${from}");
    let matching = filter_array(&source, condition);
    let is_replaced = doc! { "$in": [entry_key(), "$$keys"] };
    let target = doc! { "$let": {
        "vars": { "keys": entry_keys(&matching) },
        "in": { "$concatArrays": [
            without(format!("${to}"), &is_replaced),
            map_array(&matching, entry),
        ] },
    } };
    doc! { from: without(&source, condition), to: target }
}

/// Sets `fields` in the outstanding deliveries that meet `condition`.
fn update_deliveries(condition: &Document, fields: Document) -> Document {
    let merged = doc! { "$mergeObjects": ["$$this", fields] };
    let entry = doc! { "$cond": [condition, merged, "$$this"] };
    doc! { "deliveries": map_array("$deliveries", entry) }
}

/// Turns every list into an array, and routes a new row: its `deliveries` become the registered
/// routes for its event kind. Without a `registry`, the filter must exclude new rows.
fn expand(registry: Option<&RegisteredRoutes>) -> Document {
    // Another writer may have stored a non-array such as `dead: false`. It must not fail the batch.
    let mut fields = keep_published_at();
    for list in LISTS.into_iter().chain(["history"]) {
        fields.insert(list, array_or_empty(&format!("${list}")));
    }
    fields.insert(NOTES_FIELD, history::no_notes());

    let Some(registry) = registry else {
        return fields;
    };

    let all_routes: Vec<Document> = registry.routes.iter().map(new_entry).collect();
    let routes_for = |kind: EventKind| -> Vec<_> {
        registry
            .routes
            .iter()
            .filter(|registered| registered.route.kind() == kind)
            .map(new_entry)
            .collect()
    };

    // A row that is routed or finished keeps its state. A new one gets the routes for its kind: a
    // named event, or the change of an entity, which has a `state`.
    let deliveries = doc! { "$switch": {
        "branches": [
            { "case": { "$isArray": "$deliveries" }, "then": "$deliveries" },
            { "case": "$published", "then": [] },
            { "case": is_named(), "then": routes_for(EventKind::Named) },
            { "case": has_type("$event.state", "object"), "then": routes_for(EventKind::Change) },
        ],
        // A malformed row may turn out to be of either kind once it is repaired.
        "default": all_routes,
    } };

    let is_routed = doc! { "$or": ["$published", { "$isArray": "$deliveries" }] };
    fields.extend(doc! {
        "deliveries": deliveries,
        "routed": { "$cond": [is_routed, "$routed", registry.fingerprints()] },
    });
    fields
}

/// Keeps the time at which a row first finished, in an update that overwrites `publishedAt`.
fn keep_published_at() -> Document {
    let stored = format!("${FIRST_PUBLISHED_AT}");
    let is_excluded = doc! { "$or": [&stored, { "$isArray": "$deliveries" }] };
    let is_first = doc! { "$and": ["$published", { "$not": [is_excluded] }] };
    doc! {
        FIRST_PUBLISHED_AT: { "$cond": [is_first, waiting::finished_at(), stored] },
        FINISHED_ELSEWHERE_AT: finished_elsewhere_at(),
    }
}

/// Returns the value of [`FINISHED_ELSEWHERE_AT`], which is missing if a relay routed the row.
fn finished_elsewhere_at() -> Document {
    let stored = format!("${FINISHED_ELSEWHERE_AT}");
    let is_date = has_type("$publishedAt", "date");
    let millis = long_or("$pending", 0_i64);
    let time = doc! { "$cond": [is_date, "$publishedAt", { "$toDate": millis }] };
    let is_foreign = doc! { "$and": ["$published", { "$not": [{ "$isArray": "$routed" }] }] };
    doc! { "$cond": [is_foreign, { "$ifNull": [&stored, time] }, &stored] }
}

/// Writes the history, recomputes `published` and `publishedAt`, and removes empty lists.
fn finalize() -> [Document; 3] {
    let is_finished = doc! { "$eq": [["$deliveries", "$dead"], [[], []]] };
    let remove_if_empty = |list: &str| {
        let field = format!("${list}");
        let value = doc! { "$cond": [{ "$eq": [&field, []] }, "$$REMOVE", &field] };
        (list.to_owned(), Bson::from(value))
    };

    [
        history::append(),
        doc! {
            "published": { "$eq": ["$deliveries", []] },
            "publishedAt": { "$cond": [is_finished, waiting::published_at("$skipped"), "$$REMOVE"] },
        },
        LISTS
            .into_iter()
            .chain(["history"])
            .map(remove_if_empty)
            .collect(),
    ]
}

/// Returns the `$or` clauses that exclude a row which is outstanding on every registered route. A
/// transition without a registry snapshot would otherwise complete those routes.
fn is_routed() -> Bson {
    bson::bson!([{ "published": true }, { "deliveries": { "$type": "array" } }])
}

/// Returns the query condition that a list has an entry for `route`.
pub(crate) fn has_entry(route: &RouteId) -> Document {
    has_entry_with(route, doc! {})
}

/// Returns the query condition that a list has an entry for `route` that meets `conditions`.
fn has_entry_with(route: &RouteId, conditions: Document) -> Document {
    let mut entry = doc! { "sink": &*route.sink, "label": &*route.matcher };
    entry.extend(conditions);
    doc! { "$elemMatch": entry }
}

fn is_fresh(expires_at: i64) -> Document {
    doc! { "$lt": ["$$NOW", DateTime::from_millis(expires_at)] }
}

/// Returns an expression that is true for a named event. Must agree with [`codec::decode`].
fn is_named() -> Document {
    doc! { "$and": [
        has_type("$event.name", "string"),
        { "$ne": [{ "$type": "$event.state" }, "object"] },
    ] }
}

/// Returns an expression for the entry of `route` with `fields`.
fn route_entry(route: &RouteId, fields: Document) -> Document {
    let mut entry = doc! { "sink": literal(&route.sink), "label": literal(&route.matcher) };
    entry.extend(fields);
    entry
}

fn discarded_entry(route: &RouteId) -> Document {
    let reason = SkipCause::Discarded.as_str();
    route_entry(route, doc! { "reason": reason, "at": "$$NOW" })
}

/// Returns an expression that is true if `matcher` starts with `*`. It cannot fail on a non-string.
fn is_pattern(matcher: &str) -> Document {
    doc! { "$and": [{ "$gte": [matcher, "*"] }, { "$lt": [matcher, "+"] }] }
}

/// Returns an expression for `entries` with one entry per delivery, although a named event is
/// listed under each pattern of a sink that selects it.
pub(crate) fn distinct_deliveries(entries: Document) -> Document {
    let patterns =
        doc! { "$filter": { "input": "$$value", "as": "it", "cond": is_pattern("$$it.label") } };
    let sinks = doc! { "$map": { "input": patterns, "as": "it", "in": "$$it.sink" } };
    let is_listed =
        doc! { "$and": [is_pattern("$$this.label"), { "$in": ["$$this.sink", sinks] }] };
    let next =
        doc! { "$cond": [is_listed, "$$value", { "$concatArrays": ["$$value", ["$$this"]] }] };
    doc! { "$reduce": { "input": entries, "initialValue": [], "in": next } }
}

fn new_entry(registered: &RegisteredRoute) -> Document {
    // An invalid `pending` makes the delivery due now rather than failing the batch.
    let pending = long_or("$pending", server_now());

    let due = if registered.is_remote {
        doc! { "$min": [pending, server_now()] }
    } else {
        pending
    };
    let due = if registered.has_cursor {
        // The cursor skips scheduled rows, so the pump must find them.
        doc! { "$cond": [has_type("$notBefore", "date"), due, "$$REMOVE"] }
    } else {
        due
    };

    route_entry(&registered.route, doc! { "nextAttemptAt": due })
}

fn without(list: impl Into<Bson>, condition: &Document) -> Document {
    filter_array(list, &doc! { "$not": [condition] })
}

/// Returns an expression for `list` with `entry` at its end, in place of those of `route`.
fn replace_entry(list: &str, route: &RouteId, entry: Document) -> Document {
    doc! { "$concatArrays": [without(list, &matches_route(route)), [entry]] }
}

/// Returns an expression that is true if `list` has an entry for `route`.
fn is_in(list: &str, route: &RouteId) -> Document {
    doc! { "$in": [route_key(route), entry_keys(list)] }
}

fn matches_route(route: &RouteId) -> Document {
    doc! { "$eq": [entry_key(), route_key(route)] }
}

/// Matches the entry of `route` unless it has advanced past `attempt`. The stored count may be
/// lower, because an ordered sink counts attempts in its cursor.
fn matches_attempt(route: &RouteId, attempt: Attempt) -> Document {
    let number = |field: &str| doc! { "$ifNull": [field, 0_i64] };
    doc! { "$and": [
        matches_route(route),
        { "$eq": [number("$$this.replays"), i64::from(attempt.replays)] },
        { "$lte": [number("$$this.attempts"), i64::from(attempt.attempts)] },
    ] }
}

fn matches_any(routes: &[RouteId]) -> Document {
    doc! { "$in": [entry_key(), route_keys(routes)] }
}

fn route_keys(routes: &[RouteId]) -> Document {
    let keys: Vec<_> = routes
        .iter()
        .map(|route| vec![&*route.sink, &*route.matcher])
        .collect();
    doc! { "$literal": keys }
}

fn entry_keys(list: impl Into<Bson>) -> Document {
    map_array(list, entry_key())
}

/// Returns `[sink, label]` of an entry. Unlike `$concat`, this cannot fail on a non-string.
fn entry_key() -> Bson {
    vec!["$$this.sink", "$$this.label"].into()
}

fn route_key(route: &RouteId) -> Bson {
    doc! { "$literal": [&*route.sink, &*route.matcher] }.into()
}

/// Prevents a leading `$` from being parsed as a field path.
fn literal(text: &str) -> Bson {
    doc! { "$literal": text }.into()
}

fn now_plus(delay: Duration) -> Document {
    doc! { "$add": [server_now(), millis(delay)] }
}
