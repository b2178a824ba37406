//! Translates a [`RowQuery`] into conditions on the rows.
//!
//! [`RowQuery::select`] decides. The conditions here choose the indexes, and keep the server from
//! sending the rows that plainly do not match.

use std::ops::Deref;

use bson::{DateTime, Document, doc};
use toa_outbox_core::{
    model::{
        event::EventKind,
        route::{NAMED_PREFIX, RouteId},
        row::now_millis,
        transition::SkipCause,
    },
    routing::routes::matches_name,
    store::{
        backlog::RowFilter,
        inspect::{KnownRoute, RowQuery, StateFilter, cause},
    },
    util::variant::unknown_variant,
};

use super::{
    history::has_key,
    scan::{Scan, SortField, time_range},
};
use crate::rows::{toa, update::has_entry};

/// A query, with the methods that translate it.
pub(super) struct Conditions<'a>(pub(super) &'a RowQuery);

impl Deref for Conditions<'_> {
    type Target = RowQuery;

    fn deref(&self) -> &RowQuery {
        self.0
    }
}

impl Conditions<'_> {
    /// Returns the condition that a selected route carries the row's event, or `None` if no row can
    /// match. New and delivered rows do not store their routes, so they are matched by this.
    fn implied(&self, routes: &[KnownRoute]) -> Option<Document> {
        if self.reason.is_some() {
            return None;
        }
        if self.sink.is_none() && self.event_names.is_empty() {
            return Some(doc! {});
        }

        let branches: Vec<_> = routes
            .iter()
            .filter_map(|known| self.carries(&known.route))
            .collect();
        (!branches.is_empty()).then(|| doc! { "$or": branches })
    }

    /// Returns the condition that `route` carries the row's event, or `None` if it is not selected.
    fn carries(&self, route: &RouteId) -> Option<Document> {
        if self.sink.as_ref().is_some_and(|sink| **sink != *route.sink) {
            return None;
        }
        if self.event_names.is_empty()
            || self.event_names.iter().any(|name| **name == *route.matcher)
        {
            return Some(is_carried_by(route));
        }

        // The event names may be those of named events that the route's pattern selects.
        let names: Vec<_> = self
            .event_names
            .iter()
            .filter(|name| matches_name(route, name))
            .collect();
        (!names.is_empty()).then(|| is_named(doc! { "$in": names }))
    }

    /// Returns the condition that `list` has an entry for a selected route that meets `entry`.
    fn lists(&self, list: &str, mut entry: Document) -> Document {
        if let Some(sink) = &self.sink {
            entry.insert("sink", sink);
        }
        if entry.is_empty() && self.event_names.is_empty() {
            return entry;
        }
        if self.event_names.is_empty() {
            return doc! { list: { "$elemMatch": entry } };
        }

        // A named event is listed under a pattern, so its name is compared instead.
        let mut named = entry.clone();
        named.insert("label", doc! { "$regex": format!(r"^\Q{NAMED_PREFIX}") });
        entry.insert("label", doc! { "$in": &self.event_names });
        doc! { "$or": [
            { list: { "$elemMatch": entry } },
            { "event.name": { "$in": &self.event_names }, list: { "$elemMatch": named } },
        ] }
    }

    /// Returns the condition on the error of an outstanding delivery or a dead letter.
    fn has_error(&self) -> Document {
        let Some(reason) = &self.reason else {
            return match self.state() {
                StateFilter::Pending => doc! { "error": { "$exists": false } },
                StateFilter::Retrying => doc! { "error": { "$exists": true } },
                _ => doc! {},
            };
        };

        // Of a cause, the server can match only the text that its errors start with.
        match cause::literal_prefix(reason).map(|prefix| prefix.replace(r"\E", r"\E\\E\Q")) {
            Some(prefix) => doc! { "error": { "$regex": format!(r"^\Q{prefix}\E") } },
            None => doc! { "error": reason },
        }
    }

    /// Matches the rows that list a selected skip, lack the evidence for a selected route, or that
    /// no route carries.
    fn may_be_skipped(&self, routes: &[KnownRoute]) -> Document {
        let reason = self.reason.as_ref();
        let entry = reason
            .map(|reason| doc! { "reason": reason })
            .unwrap_or_default();
        let is_array = doc! { "skipped": { "$type": "array" } };
        let mut branches = vec![doc! { "$and": [is_array, self.lists("skipped", entry)] }];

        let mut carried = Vec::new();
        for known in routes.iter().filter(|known| known.since.is_some()) {
            let Some(is_carried) = self.carries(&known.route) else {
                continue;
            };
            for (cause, condition) in unsent_conditions(&known.route) {
                if reason.is_none_or(|reason| reason == cause.as_str()) {
                    branches.push(doc! { "$and": [&is_carried, condition] });
                }
            }
            carried.push(is_carried);
        }

        if !self.restricts_routes() && !carried.is_empty() {
            branches.push(doc! { "$nor": carried });
        }
        doc! { "$or": branches }
    }

    /// Matches the rows that a relay took on, for the selected sink if there is one.
    fn may_be_delivered(&self, routes: &[KnownRoute]) -> Document {
        let routed = if let Some(sink) = &self.sink {
            let fingerprints: Vec<_> = routes
                .iter()
                .filter(|known| *known.route.sink == **sink)
                .map(|known| known.route.fingerprint())
                .collect();
            doc! { "$in": fingerprints }
        } else {
            doc! { "$type": "array" }
        };

        let mut condition =
            doc! { "$or": [{ "routed": routed }, { "reopened": { "$type": "array" } }] };
        if !self.allows_skipped && !self.restricts_routes() {
            condition.insert(
                "skipped.reason",
                doc! { "$ne": SkipCause::Unroutable.as_str() },
            );
        }
        condition
    }

    /// Scans the rows without `deliveries`. Returns `None` if no selected route can carry one.
    fn scan_new(&self, routes: &[KnownRoute]) -> Option<Scan> {
        let implied = self.implied(routes)?;
        let mut scan = Scan::new_rows();

        let now = now_millis();
        let is_scheduled = doc! { "notBefore": { "$gt": DateTime::from_millis(now) } };
        scan.residual = match self.state() {
            StateFilter::Backlog | StateFilter::Pending => {
                doc! { "$and": [implied], "$nor": [is_scheduled] }
            }
            StateFilter::Scheduled => {
                // `pending` is indexed, and is never earlier than `notBefore`.
                scan.base.insert("pending", doc! { "$gt": now });
                doc! { "$and": [implied, is_scheduled] }
            }
            _ => implied,
        };
        Some(scan)
    }

    /// Scans the rows that list a selected delivery as outstanding.
    fn scan_partial(&self) -> Scan {
        let class = self
            .sink
            .as_deref()
            .map_or(RowFilter::Partial, RowFilter::OutstandingFor);
        Scan::of(class, self.lists("deliveries", self.has_error()))
    }

    /// Scans the rows with a selected dead letter. The time range applies to that entry.
    fn scan_dead(&self) -> Scan {
        let mut entry = self.has_error();
        entry.extend(time_range(self, "at"));

        Scan::of(RowFilter::AnyDead, self.lists("dead", entry)).sorted_by(SortField::DeadAt)
    }

    /// Returns the conditions that a selected delivery is outstanding, and that one is dead.
    fn lists_unfinished(&self) -> [Document; 2] {
        ["deliveries", "dead"].map(|list| self.lists(list, self.has_error()))
    }

    fn delivered_scans(&self, routes: &[KnownRoute]) -> Vec<Scan> {
        let Some(implied) = self.implied(routes) else {
            return Vec::new();
        };
        let delivered = doc! { "$and": [implied, self.may_be_delivered(routes)] };

        let mut scans = Vec::new();
        // One sink may have received a row that others have not finished.
        if self.sink.is_some() {
            let residual = doc! { "$and": [&delivered], "$nor": self.lists_unfinished() };
            scans.extend(Scan::unfinished(residual));
        }
        if self.allows_skipped || self.restricts_routes() {
            scans.push(Scan::waiting(delivered.clone()));
        }
        scans.push(Scan::finished(delivered));
        scans
    }

    fn skipped_scans(&self, routes: &[KnownRoute]) -> Vec<Scan> {
        let skipped = self.may_be_skipped(routes);
        let mut scans = Vec::from(Scan::unfinished(skipped.clone()));
        scans.extend(Scan::settled(skipped));
        scans
    }

    fn all_scans(&self, routes: &[KnownRoute]) -> Vec<Scan> {
        let mut clauses: Vec<_> = self.implied(routes).into_iter().collect();
        clauses.push(self.may_be_skipped(routes));

        let settled = Scan::settled(doc! { "$or": &clauses });
        clauses.extend(self.lists_unfinished());

        let mut scans: Vec<_> = self.scan_new(routes).into_iter().collect();
        scans.extend(Scan::unfinished(doc! { "$or": clauses }));
        scans.extend(settled);
        scans
    }

    /// Returns the scans that cover the selected state and time range, in the order in which a row
    /// passes through them.
    pub(super) fn scans(&self, routes: &[KnownRoute]) -> Vec<Scan> {
        #[deny(clippy::wildcard_enum_match_arm)]
        let mut scans = match self.state() {
            StateFilter::Backlog | StateFilter::Pending => self
                .scan_new(routes)
                .into_iter()
                .chain([self.scan_partial()])
                .collect(),
            StateFilter::Scheduled => self.scan_new(routes).into_iter().collect(),
            StateFilter::Retrying => vec![self.scan_partial()],
            StateFilter::Dead => return vec![self.scan_dead()],
            StateFilter::Delivered => self.delivered_scans(routes),
            StateFilter::Skipped => self.skipped_scans(routes),
            StateFilter::All => self.all_scans(routes),
            StateFilter::Unreadable => Scan::suspects(),
            _ => unknown_variant(),
        };

        for scan in &mut scans {
            let times = time_range(self, scan.field.name());
            scan.residual = doc! { "$and": [&scan.residual, times] };
        }
        scans
    }

    /// Returns the condition that one of `scans` has the row, whichever index the server uses.
    pub(super) fn selection(&self, scans: &[Scan], routes: &[KnownRoute]) -> Document {
        let mut branches: Vec<_> = scans
            .iter()
            .map(|scan| doc! { "$and": [&scan.base, &scan.residual] })
            .collect();

        // Without further conditions, an id also finds rows that are too malformed for any scan.
        let is_any_time = self.since.is_none() && self.until.is_none();
        if !self.ids.is_empty() && self.state() == StateFilter::All && is_any_time {
            branches.extend(self.implied(routes));
        }
        doc! { "$or": branches }
    }

    /// Returns the stages for the conditions that are the same in every scan.
    pub(super) fn common_stages(&self) -> Vec<Document> {
        let partition = self.partition.as_ref();
        let conditions = [
            self.lane.map(|lane| doc! { "lane": i32::from(lane) }),
            partition.map(|partition| doc! { "skipped.partition": partition }),
            self.key.as_deref().map(has_key),
            self.condition.clone(),
        ];
        let stage = |condition| doc! { "$match": condition };
        conditions.into_iter().flatten().map(stage).collect()
    }
}

/// Returns the ways in which a row can lack the evidence that it was sent on `route`.
fn unsent_conditions(route: &RouteId) -> [(SkipCause, Document); 4] {
    let was_not_routed = doc! { "routed": { "$ne": route.fingerprint() } };
    let was_left_outstanding = doc! { "published": true, "deliveries": has_entry(route) };
    [
        (SkipCause::BeforeStart, was_not_routed),
        (SkipCause::ToaManaged, toa::is_written_by_toa()),
        (SkipCause::Unconfirmed, doc! { "routed": null }),
        (SkipCause::Unconfirmed, was_left_outstanding),
    ]
}

fn is_named(name: Document) -> Document {
    doc! { "event.name": name, "event.state": { "$not": { "$type": "object" } } }
}

fn is_carried_by(route: &RouteId) -> Document {
    if route.kind() == EventKind::Change {
        return doc! { "event.state": { "$type": "object" } };
    }

    let pattern = route
        .matcher
        .split_once(':')
        .map_or("*", |(_, pattern)| pattern);
    let regex = format!(r"^\Q{}\E$", pattern.replace('*', r"\E.*\Q"));
    is_named(doc! { "$regex": regex })
}
