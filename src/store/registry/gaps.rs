//! Remembers that a sink has expired, until it has returned or an operator has removed it.
//!
//! Expiry only stops rows from waiting for a sink. They are still written, and marked as
//! [missed](crate::model::transition::missed_fingerprint) when they are routed.

use bson::{DateTime, Document, doc};
use serde::Deserialize;

use super::{
    RegistrationId, Registry, RegistrySnapshot,
    records::{StoredRoute, StoredSink},
};
use crate::{error::Result, routing::selector::Selector};

/// A period in which the rows of one outbox may have been routed without one sink.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub(crate) struct Gap {
    pub(crate) since: DateTime,
    /// Increases with every change, which tells a closed gap from a lost one.
    at: DateTime,
    #[serde(default)]
    closed: bool,
}

impl Gap {
    fn read(sink: &Document) -> Option<Self> {
        bson::deserialize_from_document(sink.get_document("gap").ok()?.clone()).ok()
    }

    fn write(sink: &mut Document, since: DateTime, now: DateTime, closed: bool) {
        let previous = Self::read(sink);
        let at = previous.map_or(now, |it| now.max(it.at.saturating_add_millis(1)));
        let open = previous.filter(|it| !it.closed);
        let since = open.map_or(since, |it| it.since.min(since));
        sink.insert("gap", doc! { "since": since, "at": at, "closed": closed });
    }

    /// Opens a gap in a stored `sink`, or extends the one that is open.
    pub(super) fn open(sink: &mut Document, now: DateTime) {
        Self::write(sink, now, now, false);
    }

    fn is_lost_in(&self, current: Option<Self>) -> bool {
        current.is_none_or(|current| current.at < self.at)
    }
}

impl StoredSink {
    pub(super) fn open_gap(&self) -> Option<Gap> {
        self.gap.filter(|gap| !gap.closed)
    }
}

impl RegistrySnapshot {
    /// Returns the sinks with an open gap in `collection`, whether or not they have returned.
    pub(crate) fn gaps(&self, collection: &str) -> impl Iterator<Item = (&str, Gap)> {
        let sinks = self.stored_in(Some(collection));
        sinks.filter_map(|sink| Some((&*sink.id.sink, sink.open_gap()?)))
    }

    /// Returns the sinks of `collection` that have expired, and were neither removed nor registered
    /// again since.
    pub(crate) fn expired_sinks(&self, collection: &str) -> Vec<String> {
        let mut names = self.unrecorded_gaps(collection);
        names.extend(self.gaps(collection).map(|(sink, _)| sink));
        names.retain(|name| {
            let records = self.records(collection);
            records.iter().all(|it| it.sink != *name || it.is_removed())
        });
        names.into_iter().map(str::to_owned).collect()
    }

    /// Returns the discovering sinks that expired before `collection` was created, would have
    /// selected its events, and have no gap in it yet.
    pub(crate) fn unrecorded_gaps(&self, collection: &str) -> Vec<&str> {
        let is_too_early = |entry: &StoredRoute| {
            let outboxes = entry.outboxes.as_ref();
            outboxes.is_some_and(|names| names.iter().all(|name| name != collection))
        };
        let selects = |entry: &StoredRoute| {
            self.component(collection).is_some_and(|component| {
                let (selector, sink) = (Selector::from_route(&entry.route), &entry.route.sink);
                let routes = selector.routes(sink, &component, &self.aliases(collection));
                !routes.is_empty()
            })
        };
        let sinks = self
            .stored_in(None)
            .filter(|sink| sink.routes.iter().all(is_too_early) && sink.routes.iter().any(selects));
        let names = sinks.map(|sink| &*sink.id.sink).filter(|name| {
            let own = self.stored_sink(Some(collection), name);
            own.is_none_or(|own| own.gap.is_none()) && self.is_discoverable(collection, name)
        });
        names.collect()
    }
}

impl Registry {
    /// Opens one of the [unrecorded gaps](RegistrySnapshot::unrecorded_gaps). Idempotent.
    pub(crate) async fn record_gap(&self, collection: &str, sink: &str) -> Result<()> {
        let id = RegistrationId::new(Some(collection), sink).encode();
        self.upsert("recording an expired sink", &id, |stored, now| {
            if Gap::read(stored).is_none() {
                // The outbox has had rows before, and it is unknown since when.
                Gap::write(stored, DateTime::from_millis(0), now, false);
            }
            Ok(())
        })
        .await
    }

    /// Closes the gap of a sink. With an `expected` one, does so only if that is unchanged.
    pub(crate) async fn close_gap(
        &self,
        collection: &str,
        sink: &str,
        expected: Option<Gap>,
    ) -> Result<()> {
        let id = RegistrationId::new(Some(collection), sink).encode();
        self.upsert("closing the gap of a sink", &id, |stored, now| {
            if expected.is_none() || expected == Gap::read(stored) {
                Gap::write(stored, now, now, true);
            }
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
            let found = current.stored.get(id).and_then(|it| it.gap);
            let Some(gap) = sink.open_gap().filter(|gap| gap.is_lost_in(found)) else {
                continue;
            };
            has_lost = true;
            self.upsert("restoring an expired sink", &id.encode(), |stored, _| {
                if gap.is_lost_in(Gap::read(stored)) {
                    Gap::write(stored, gap.since, gap.at, false);
                }
                Ok(())
            })
            .await?;
        }
        Ok(has_lost)
    }
}
