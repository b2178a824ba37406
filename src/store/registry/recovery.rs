//! Puts back registrations that somebody has deleted, or overwritten with an older copy of the collection: a sink that is away could not
//! register again, and rows would be done without it.
//!
//! A route is removed in two steps, and every replica that settles rows of its collection looks in between. So one that sees it vanish at once
//! knows that nobody has removed it.

use std::time::Duration;

use bson::{DateTime, Document, doc};

use super::{
    PROPAGATION_DELAY, Registration, Registry, RegistrySnapshot, SinkRecord, id, kind_name, millis,
    upsert,
};
use crate::{error::Result, model::clock::BootInstant};

/// The members of a replica set have clocks of their own. By so much, a route may seem to have been served earlier than was read before.
const MAX_SKEW: Duration = Duration::from_secs(10);

impl RegistrySnapshot {
    /// The sinks that were registered `before`, with those of their routes that are missing now though nobody has removed them.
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

    /// Whether the registry has gone back since `before`: it is empty, or names an earlier time at which a route was served.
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

    /// When somebody last said that a route is served, in milliseconds since the epoch.
    fn renewed_at(&self, entry: &Registration) -> i64 {
        self.read_at.saturating_sub(millis(entry.age))
    }
}

impl Registry {
    /// Registers these routes of a sink as they were `known`, beside what is registered of it now. Majority; safe to repeat.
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
            doc! { "$concatArrays": [or_empty("$routes.route"), or_empty("$leaving.route")] };
        let is_missing = doc! { "$not": [{ "$in": ["$$this.route", existing] }] };
        let missing = doc! { "$filter": { "input": { "$literal": routes }, "cond": is_missing } };
        let update = vec![doc! { "$set": {
            "kind": { "$ifNull": ["$kind", kind_name(sink.kind)] },
            "mode": { "$ifNull": ["$mode", &sink.mode] },
            "since": { "$ifNull": ["$since", sink.since] },
            "routes": { "$concatArrays": [or_empty("$routes"), missing] },
            "leaving": or_empty("$leaving"),
        } }];
        let id = id(&sink.collection, &sink.sink);
        let result = upsert(&self.sinks, "putting back a sink", id, update).await;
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

    /// A registry that was read so long `ago`. Each sink had been served so many minutes before that.
    fn snapshot(sinks: &[(&str, u32)], age: Duration) -> RegistrySnapshot {
        let sink = |(name, minutes): &(&str, u32)| SinkRecord {
            collection: "pots".into(),
            sink: (*name).into(),
            kind: SinkKind::Sink,
            mode: "lanes".into(),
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
        assert_eq!(missing(&current, &previous), [""; 0], "somebody removes it");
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
