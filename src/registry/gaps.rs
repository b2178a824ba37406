//! Remembers which routes of a sink have expired, until they return or an operator removes the
//! sink.
//!
//! Expiry only stops rows from waiting for a route. They are still written, and marked as
//! [missed](crate::model::transition::missed_fingerprint) when they are routed.

use std::cell::LazyCell;

use bson::{DateTime, Document, doc};
use serde::Deserialize;

use super::{
    RegistrationId, Registry, RegistrySnapshot,
    records::{StoredRoute, StoredSink},
};
use crate::{
    error::Result,
    model::{route::RouteId, row::EventKind},
    routing::{
        routes::{covers, matches_name},
        selector::Selector,
    },
};

/// A period in which the rows of one outbox may have been routed without some routes of one sink.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(crate) struct Gap {
    pub(crate) since: DateTime,
    /// Increases with every change, which tells a closed gap from a lost one.
    at: DateTime,
    /// The labels of the routes that have expired. The gap is closed once none is left.
    expired: Vec<String>,
    /// The labels of the registered routes that have missed no row, or whose missed rows are dead
    /// letters.
    settled: Vec<String>,
}

impl Gap {
    fn read(sink: &Document) -> Option<Self> {
        bson::deserialize_from_document(sink.get_document("gap").ok()?.clone()).ok()
    }

    fn write(&self, sink: &mut Document, now: DateTime) {
        let previous = Self::read(sink);
        let at = previous.map_or(now, |it| now.max(it.at.saturating_add_millis(1)));
        let (since, expired, settled) = (self.since, &self.expired, &self.settled);
        let gap = doc! { "since": since, "at": at, "expired": expired, "settled": settled };
        sink.insert("gap", gap);
    }

    fn new(since: DateTime, settled: &[RouteId]) -> Self {
        Self {
            since,
            at: since,
            expired: Vec::new(),
            settled: settled.iter().map(|it| it.label.to_string()).collect(),
        }
    }

    /// Records in a stored `sink` that routes have `expired`, while others are still `live`.
    pub(super) fn open(sink: &mut Document, expired: &[RouteId], live: &[RouteId], now: DateTime) {
        let open = Self::read(sink).filter(Self::is_open);
        let mut gap = open.unwrap_or_else(|| Self::new(now, live));
        gap.expire(expired, live);
        gap.write(sink, now);
    }

    /// Records in a stored `sink` that `routes` are no longer registered, for whatever reason.
    pub(super) fn forget_routes(sink: &mut Document, routes: &[RouteId], now: DateTime) {
        let is_affected = |gap: &Self| gap.is_open() && routes.iter().any(|it| gap.is_settled(it));
        if let Some(mut gap) = Self::read(sink).filter(is_affected) {
            gap.settled.retain(|label| !has_label(routes, label));
            gap.write(sink, now);
        }
    }

    fn expire(&mut self, routes: &[RouteId], live: &[RouteId]) {
        // An interrupted removal may have left a label behind.
        self.settled.retain(|label| has_label(live, label));
        for route in routes {
            let label = route.label.to_string();
            if !self.expired.contains(&label) && !live.iter().any(|it| includes(it, route)) {
                self.expired.push(label);
            }
        }
    }

    fn settle(&mut self, route: &RouteId) {
        let is_included = |label: &str| includes(route, &RouteId::new(&route.sink, label));
        self.expired.retain(|label| !is_included(label));
        self.settled.push(route.label.to_string());
    }

    fn is_open(&self) -> bool {
        !self.expired.is_empty()
    }

    pub(crate) fn is_settled(&self, route: &RouteId) -> bool {
        self.settled.iter().any(|label| **label == *route.label)
    }

    /// Returns `true` if an expired route stood for the message that `route` sends for an event
    /// with this `name`, and none of the sink's `registered` routes has accounted for it.
    pub(crate) fn affects(
        &self,
        route: &RouteId,
        name: Option<&str>,
        registered: &[RouteId],
    ) -> bool {
        let mut expired = self.expired.iter();
        let Some(name) = name else {
            return expired.any(|label| **label == *route.label);
        };
        let mut settled = registered.iter().filter(|it| self.is_settled(it));
        route.kind() == EventKind::Named
            && expired.any(|label| matches_name(&RouteId::new(&route.sink, label), name))
            && !settled.any(|other| matches_name(other, name))
    }

    fn is_lost_in(&self, current: Option<&Self>) -> bool {
        current.is_none_or(|current| current.at < self.at)
    }

    /// Returns `true` if an outbox whose own gap is `stored` has yet to account for this one.
    fn is_new_to(&self, stored: Option<&Self>) -> bool {
        stored.is_none_or(|stored| !stored.is_open() && stored.at < self.since)
    }
}

fn has_label(routes: &[RouteId], label: &str) -> bool {
    routes.iter().any(|route| *route.label == *label)
}

/// Returns `true` if `route` carries everything that `other` does.
fn includes(route: &RouteId, other: &RouteId) -> bool {
    route == other || covers(route, other)
}

impl StoredSink {
    pub(super) fn open_gap(&self) -> Option<&Gap> {
        self.gap.as_ref().filter(|gap| gap.is_open())
    }
}

impl RegistrySnapshot {
    /// Returns the sinks with an open gap in `outbox`, whether or not they have returned.
    pub(crate) fn gaps(&self, outbox: &str) -> impl Iterator<Item = (&str, &Gap)> {
        let sinks = self.stored_in(Some(outbox));
        sinks.filter_map(|sink| Some((&*sink.id.sink, sink.open_gap()?)))
    }

    /// Returns the sinks that may miss the rows of `outbox` that are routed now.
    pub(super) fn sinks_with_gaps(&self, outbox: &str) -> Vec<String> {
        let unrecorded = self.unrecorded_gaps(outbox).into_iter();
        let unrecorded = unrecorded.map(|(sink, _)| sink);
        let names = unrecorded.chain(self.gaps(outbox).map(|(sink, _)| sink));
        names.map(str::to_owned).collect()
    }

    /// Returns the sinks of `outbox` that have expired entirely, and were neither removed nor
    /// registered again since.
    pub(crate) fn expired_sinks(&self, outbox: &str) -> Vec<String> {
        let mut names = self.sinks_with_gaps(outbox);
        names.retain(|name| {
            let records = self.records(outbox);
            records.iter().all(|it| it.sink != *name || it.is_removed())
        });
        names
    }

    /// Returns the gaps that `outbox` has yet to store: those of the discovering sinks whose
    /// selectors expired before it was created, and would have selected its events.
    fn unrecorded_gaps(&self, outbox: &str) -> Vec<(&str, Gap)> {
        let is_too_early = |entry: &&StoredRoute| {
            let outboxes = entry.outboxes.as_ref();
            outboxes.is_some_and(|names| names.iter().all(|name| name != outbox))
        };
        let select = |entry: &StoredRoute| {
            let (selector, sink) = (Selector::from_route(&entry.route), &entry.route.sink);
            let routes = |component| selector.routes(sink, &component, &self.aliases(outbox));
            self.component(outbox).map(routes).unwrap_or_default()
        };
        let gaps = self.stored_in(None).filter_map(|sink| {
            let name = &*sink.id.sink;
            let own = self.stored_sink(Some(outbox), name);
            if own.is_some_and(|own| own.gap.is_some()) || !self.is_discoverable(outbox, name) {
                return None;
            }
            let (expired, live): (Vec<_>, Vec<_>) = sink.routes.iter().partition(is_too_early);
            if expired.is_empty() {
                return None;
            }
            let live = Vec::from_iter(live.into_iter().flat_map(select));
            // The outbox may have had rows before, and it is unknown since when.
            let mut gap = Gap::new(DateTime::from_millis(0), &live);
            let mut expired = Vec::from_iter(expired.into_iter().flat_map(select));
            expired.retain(|route| !live.contains(route));
            gap.expire(&expired, &live);
            gap.is_open().then_some((name, gap))
        });
        gaps.collect()
    }

    /// Returns the gaps that the sinks of `outbox` have had in other outboxes of its component.
    /// A rotation takes the missed rows to another outbox, but leaves their gap behind.
    fn inherited_gaps(&self, outbox: &str) -> Vec<(&str, Gap)> {
        let outboxes = LazyCell::new(|| self.component_outboxes(outbox, None));
        let gaps = self.stored.values().filter_map(|sink| {
            let (gap, name) = (sink.gap.as_ref()?, &*sink.id.sink);
            let other = sink.id.outbox.as_deref()?;
            let own = self.stored_sink(Some(outbox), name);
            let is_inherited = gap.is_new_to(own.and_then(|own| own.gap.as_ref()))
                && outboxes.contains(&other)
                && !self.routes_to(outbox, name).is_empty();
            let inherited = is_inherited.then(|| Gap {
                expired: [&*gap.expired, &*gap.settled].concat(),
                ..Gap::new(gap.since, &[])
            });
            Some((name, inherited.filter(Gap::is_open)?))
        });
        gaps.collect()
    }
}

impl Registry {
    /// Stores the gaps of `outbox` that `snapshot` only implies. Idempotent.
    pub(crate) async fn record_gaps(
        &self,
        outbox: &str,
        snapshot: &RegistrySnapshot,
    ) -> Result<()> {
        let mut gaps = snapshot.unrecorded_gaps(outbox);
        gaps.extend(snapshot.inherited_gaps(outbox));
        for (sink, gap) in gaps {
            let id = RegistrationId::new(Some(outbox), sink).encode();
            self.upsert("recording an expired sink", &id, |stored, now| {
                if gap.is_new_to(Gap::read(stored).as_ref()) {
                    gap.write(stored, now);
                }
                Ok(())
            })
            .await?;
        }
        Ok(())
    }

    /// Records that the rows that `routes` have missed are accounted for, unless `gap` has changed.
    pub(crate) async fn settle_gap(
        &self,
        outbox: &str,
        sink: &str,
        gap: &Gap,
        routes: &[RouteId],
    ) -> Result<()> {
        let id = RegistrationId::new(Some(outbox), sink).encode();
        self.update("closing the gap of a sink", &id, |stored, now| {
            if let Some(mut gap) = Gap::read(stored).filter(|stored| stored == gap) {
                routes.iter().for_each(|route| gap.settle(route));
                gap.write(stored, now);
            }
            Ok(())
        })
        .await
    }

    /// Closes the gap of a sink that an operator has removed.
    pub(crate) async fn close_gap(&self, outbox: &str, sink: &str) -> Result<()> {
        let id = RegistrationId::new(Some(outbox), sink).encode();
        self.upsert("closing the gap of a sink", &id, |stored, now| {
            Gap::new(now, &[]).write(stored, now);
            Ok(())
        })
        .await
    }

    /// Writes back the open gaps that `previous` has and `current` has lost. Returns `true` if
    /// there were any.
    pub(super) async fn restore_gaps(
        &self,
        previous: &RegistrySnapshot,
        current: &RegistrySnapshot,
    ) -> Result<bool> {
        let mut has_lost = false;
        for (id, sink) in &previous.stored {
            let found = current.stored.get(id).and_then(|it| it.gap.as_ref());
            let Some(gap) = sink.open_gap().filter(|gap| gap.is_lost_in(found)) else {
                continue;
            };
            has_lost = true;
            self.upsert("restoring an expired sink", &id.encode(), |stored, _| {
                if gap.is_lost_in(Gap::read(stored).as_ref()) {
                    gap.write(stored, gap.at);
                }
                Ok(())
            })
            .await?;
        }
        Ok(has_lost)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_that_return_together_each_account_for_their_rows() {
        let both = ["*:placed", "*:paid"].map(|label| RouteId::new("hook", label));
        let (placed, paid) = both.split_at(1);
        let mut gap = Gap::new(DateTime::MIN, &[]);
        gap.expire(&both, &[]);
        gap.settle(&placed[0]);
        assert!(gap.is_open());
        assert!(gap.affects(&paid[0], Some("paid"), &both));
        gap.settle(&paid[0]);
        assert!(!gap.is_open());
    }
}
