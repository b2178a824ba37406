//! Restores registrations that were lost because the registry was deleted or restored from a
//! backup. An offline sink cannot register again, so rows would be completed without it.
//!
//! A regular removal leaves a tombstone for long enough that every running instance sees it. A
//! route that disappears without one was therefore lost.

use std::time::Duration;

use bson::{DateTime, Document, doc};

use super::{
    PROPAGATION_DELAY, Registration, Registry, RegistrySnapshot, SinkRecord, id, kind_name, millis,
    upsert,
};
use crate::{error::Result, model::clock::BootInstant};

/// How far a renewal time may appear to go back due to clock skew between replica set members.
const MAX_SKEW: Duration = Duration::from_secs(10);

impl RegistrySnapshot {
    /// Returns the sinks of `previous` that have lost routes, each with only those routes.
    pub(crate) fn missing_since(&self, previous: &Self) -> Vec<SinkRecord> {
        let is_recent =
            BootInstant::now().duration_since(previous.requested_at) < PROPAGATION_DELAY;
        if !is_recent && !self.is_rolled_back(previous) {
            return Vec::new();
        }
        let missing = |sink: &SinkRecord| {
            let is_present = |entry: &Registration| {
                let mut sinks = self.sinks_for(&sink.collection);
                sinks.any(|record| record.all_routes().any(|route| *route == entry.route))
            };
            let routes = sink.routes.iter().filter(|entry| !is_present(entry));
            let routes: Vec<Registration> = routes.cloned().collect();
            (!routes.is_empty()).then(|| SinkRecord {
                routes,
                ..sink.clone()
            })
        };
        previous.sinks.iter().filter_map(missing).collect()
    }

    /// Returns `true` if the registry is empty, or a renewal time is earlier than in `previous`.
    fn is_rolled_back(&self, previous: &Self) -> bool {
        let regressed = |sink: &SinkRecord| {
            sink.routes.iter().any(|old| {
                let new = self.registration(&sink.collection, &old.route);
                new.is_some_and(|new| {
                    self.renewed_at(new) + millis(MAX_SKEW) < previous.renewed_at(old)
                })
            })
        };
        self.sinks.is_empty() || previous.sinks.iter().any(regressed)
    }

    fn renewed_at(&self, entry: &Registration) -> i64 {
        self.read_at.saturating_sub(millis(entry.age))
    }
}

impl Registry {
    /// Adds the routes of `sink` that are neither registered nor removed, with their renewal times
    /// from `snapshot`. Idempotent.
    pub(crate) async fn restore(
        &self,
        snapshot: &RegistrySnapshot,
        sink: &SinkRecord,
    ) -> Result<()> {
        let encode = |entry: &Registration| {
            doc! {
                "route": entry.route.to_string(),
                "at": DateTime::from_millis(snapshot.renewed_at(entry)),
                "grace": millis(entry.grace),
                "since": entry.since,
            }
        };
        let routes: Vec<Document> = sink.routes.iter().map(encode).collect();
        let or_empty = |field: &str| doc! { "$ifNull": [field, []] };
        let existing =
            doc! { "$concatArrays": [or_empty("$routes.route"), or_empty("$removed.route")] };
        let is_missing = doc! { "$not": [{ "$in": ["$$this.route", existing] }] };
        let missing = doc! { "$filter": { "input": { "$literal": routes }, "cond": is_missing } };
        let update = vec![doc! { "$set": {
            "kind": { "$ifNull": ["$kind", kind_name(sink.kind)] },
            "order": { "$ifNull": ["$order", &sink.mode] },
            "since": { "$ifNull": ["$since", sink.since] },
            "routes": { "$concatArrays": [or_empty("$routes"), missing] },
            "removed": or_empty("$removed"),
        } }];
        let id = id(&sink.collection, &sink.sink);
        let result = upsert(&self.sinks, "restoring a sink registration", id, update).await;
        result.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        model::{route::RouteId, sink::SinkKind},
        store::registry::RemovedRegistration,
    };

    const MINUTE: Duration = Duration::from_secs(60);

    /// Builds a snapshot read `age` ago from pairs of sink name and minutes since renewal.
    fn snapshot(sinks: &[(&str, u32)], age: Duration) -> RegistrySnapshot {
        let sink = |(name, minutes): &(&str, u32)| SinkRecord {
            collection: "pots".into(),
            sink: (*name).into(),
            kind: SinkKind::Sink,
            mode: "none".into(),
            routes: vec![Registration {
                route: RouteId::new(name, "created"),
                age: MINUTE * *minutes,
                grace: MINUTE * 15,
                since: DateTime::MIN,
            }],
            removed: Vec::new(),
            since: DateTime::MIN,
        };
        let requested_at = BootInstant(BootInstant::now().0.saturating_sub(age));
        RegistrySnapshot {
            sinks: sinks.iter().map(sink).collect(),
            read_at: 1_000_000_000 - millis(age),
            requested_at,
            ..RegistrySnapshot::default()
        }
    }

    fn missing(current: &RegistrySnapshot, previous: &RegistrySnapshot) -> Vec<String> {
        current
            .missing_since(previous)
            .into_iter()
            .map(|sink| sink.sink)
            .collect()
    }

    #[test]
    fn route_missing_without_tombstone_is_restored() {
        let previous = snapshot(&[("billing", 1), ("search", 1)], Duration::from_secs(4));
        let mut current = snapshot(&[("billing", 1)], Duration::ZERO);
        assert_eq!(missing(&current, &previous), ["search"]);
        assert_eq!(missing(&previous, &previous), [""; 0]);

        let mut removed = previous.sinks[1].clone();
        removed.removed = vec![RemovedRegistration {
            route: removed.routes.remove(0).route,
            age: Duration::ZERO,
            by_operator: true,
        }];
        current.sinks.push(removed);
        assert_eq!(missing(&current, &previous), [""; 0], "has a tombstone");
    }

    #[test]
    fn stale_snapshot_restores_only_after_rollback() {
        let previous = snapshot(&[("billing", 1), ("search", 1)], MINUTE * 10);
        let removed = snapshot(&[("billing", 2)], Duration::ZERO);
        assert_eq!(missing(&removed, &previous), [""; 0]);
        let restored = snapshot(&[("billing", 30)], Duration::ZERO);
        assert_eq!(missing(&restored, &previous), ["search"]);
        let deleted = snapshot(&[], Duration::ZERO);
        assert_eq!(missing(&deleted, &previous), ["billing", "search"]);
    }
}
