//! Since when nobody has said that a route is served, as far as this replica could have heard it.
//!
//! How long ago it was said last is no proof that nobody serves it: nobody can say so while MongoDB is away, and a registry that was restored
//! says what was true when it was copied. So whoever still serves it has the time to say so before anything is given up.

use std::{collections::HashMap, time::Duration};

use tokio::time::Instant;

use crate::{
    model::route::RouteId,
    store::registry::{Registration, RegistrySnapshot},
};

/// The routes that this replica has heard nothing of for so long that whoever serves them should have said so again.
#[derive(Default)]
pub(super) struct ExpiryTracker {
    /// When this replica read the registry last.
    observed_at: Option<Instant>,
    /// When this replica first saw that a route is overdue, by the collection and the route.
    overdue_since: HashMap<(String, RouteId), Instant>,
}

impl ExpiryTracker {
    /// Takes note of what is registered now.
    pub(super) fn observe(&mut self, snapshot: &RegistrySnapshot, now: Instant) {
        let previous = std::mem::take(&mut self.overdue_since);
        let gap = self
            .observed_at
            .map_or(Duration::MAX, |observed_at| now - observed_at);
        for sink in &snapshot.sinks {
            for registration in sink
                .routes
                .iter()
                .filter(|registration| registration.needs_renewal())
            {
                let key = (sink.collection.clone(), registration.route.clone());
                // The registry could not be read for `away`. Where that was long, those who serve the route could not speak either, and the count
                // begins anew.
                let since = previous.get(&key).filter(|_| gap < registration.grace / 2);
                let since = since.copied().unwrap_or(now);
                self.overdue_since.insert(key, since);
            }
        }
        self.observed_at = Some(now);
    }

    /// Whether a route of `collection` may be given up: its grace is over, and this replica has listened for long enough since to hear of anybody who
    /// serves it.
    pub(super) fn is_expired(
        &self,
        collection: &str,
        registration: &Registration,
        now: Instant,
    ) -> bool {
        let key = (collection.to_owned(), registration.route.clone());
        let overdue = self.overdue_since.get(&key).map(|since| now - *since);
        registration.is_expired()
            && overdue.is_some_and(|overdue| overdue >= registration.renew_interval())
    }
}

#[cfg(test)]
mod tests {
    use bson::DateTime;

    use super::*;
    use crate::{model::sink::SinkKind, store::registry::SinkRecord};

    const MINUTE: Duration = Duration::from_secs(60);

    /// A route that somebody served so many minutes ago, with a grace of fifteen.
    fn registration(minutes_ago: u32) -> Registration {
        Registration {
            route: RouteId::new("billing", "created"),
            age: MINUTE * minutes_ago,
            grace: MINUTE * 15,
            since: DateTime::MIN,
        }
    }

    fn snapshot(minutes_ago: u32) -> RegistrySnapshot {
        let sink = SinkRecord {
            collection: "pots".into(),
            sink: "billing".into(),
            kind: SinkKind::Consumer,
            mode: "lanes".into(),
            routes: vec![registration(minutes_ago)],
            removed: Vec::new(),
            since: DateTime::MIN,
        };
        RegistrySnapshot {
            sinks: vec![sink],
            ..RegistrySnapshot::default()
        }
    }

    #[test]
    fn route_expires_after_grace_period() {
        let (mut tracker, start) = (ExpiryTracker::default(), Instant::now());
        for minute in 0..=16 {
            let now = start + MINUTE * minute;
            tracker.observe(&snapshot(minute), now);
            let is_expired = tracker.is_expired("pots", &registration(minute), now);
            assert_eq!(is_expired, minute > 15, "{minute}");
        }
    }

    #[test]
    fn outage_delays_expiry() {
        let (mut tracker, start) = (ExpiryTracker::default(), Instant::now());
        tracker.observe(&snapshot(6), start);
        // MongoDB was away for twenty minutes; and a replica that has just begun knows as little.
        for (minute, expected) in [(20, false), (24, false), (25, true)] {
            let now = start + MINUTE * minute;
            tracker.observe(&snapshot(minute + 6), now);
            let is_expired = tracker.is_expired("pots", &registration(minute + 6), now);
            assert_eq!(is_expired, expected, "{minute}");
        }
        let now = start + MINUTE * 26;
        tracker.observe(&snapshot(0), now);
        assert!(
            !tracker.is_expired("pots", &registration(60), now),
            "it is served"
        );
    }
}
