//! Decides when an orphaned route may expire.
//!
//! An old registration does not prove that a route is orphaned: renewals fail during a MongoDB
//! outage, and a restored backup has old timestamps. So this instance must also have seen the route
//! stay overdue for a full renewal interval.

use std::{collections::HashMap, time::Duration};

use tokio::time::Instant;

use crate::{
    model::route::RouteId,
    registry::{Registration, RegistrySnapshot},
};

#[derive(Default)]
pub(super) struct ExpiryTracker {
    observed_at: Option<Instant>,
    /// When this instance first saw each route overdue, by outbox. Selectors have no outbox.
    overdue_since: HashMap<(Option<String>, RouteId), Instant>,
}

impl ExpiryTracker {
    pub(super) fn observe(&mut self, snapshot: &RegistrySnapshot, now: Instant) {
        let routes = snapshot.sinks().flat_map(|sink| {
            let routes = sink.routes.iter().cloned();
            routes.map(|registration| (Some(&*sink.outbox), registration))
        });
        let selectors = snapshot.open_selectors().map(|selector| (None, selector));
        self.track(routes.chain(selectors), now);
    }

    fn track<'a>(
        &mut self,
        registrations: impl Iterator<Item = (Option<&'a str>, Registration)>,
        now: Instant,
    ) {
        let previous = std::mem::take(&mut self.overdue_since);
        let gap = self
            .observed_at
            .map_or(Duration::MAX, |observed_at| now - observed_at);
        for (outbox, registration) in registrations.filter(|(_, it)| it.needs_renewal()) {
            let key = (outbox.map(str::to_owned), registration.route);
            // Restart the timer after a long gap, since renewals may have failed during it too.
            let since = previous.get(&key).filter(|_| gap < registration.grace / 2);
            let since = since.copied().unwrap_or(now);
            self.overdue_since.insert(key, since);
        }
        self.observed_at = Some(now);
    }

    /// Returns `true` if the grace period is over and the route was seen overdue for long enough.
    pub(super) fn is_expired(
        &self,
        outbox: Option<&str>,
        registration: &Registration,
        now: Instant,
    ) -> bool {
        let key = (outbox.map(str::to_owned), registration.route.clone());
        let overdue = self.overdue_since.get(&key).map(|since| now - *since);
        registration.is_expired()
            && overdue.is_some_and(|overdue| overdue >= registration.renew_interval())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::row::Date;

    const MINUTE: Duration = Duration::from_secs(60);

    fn registration(minutes_ago: u32) -> Registration {
        Registration {
            route: RouteId::new("billing", "created"),
            age: MINUTE * minutes_ago,
            grace: MINUTE * 15,
            since: Date(i64::MIN),
        }
    }

    fn snapshot(minutes_ago: u32) -> impl Iterator<Item = (Option<&'static str>, Registration)> {
        std::iter::once((Some("pots"), registration(minutes_ago)))
    }

    #[test]
    fn route_expires_after_grace_period() {
        let (mut tracker, start) = (ExpiryTracker::default(), Instant::now());
        for minute in 0..=16 {
            let now = start + MINUTE * minute;
            tracker.track(snapshot(minute), now);
            let is_expired = tracker.is_expired(Some("pots"), &registration(minute), now);
            assert_eq!(is_expired, minute >= 15, "{minute}");
        }
    }

    #[test]
    fn outage_delays_expiry() {
        let (mut tracker, start) = (ExpiryTracker::default(), Instant::now());
        tracker.track(snapshot(6), start);
        // A 20-minute MongoDB outage. A newly started instance is in the same position.
        for (minute, expected) in [(20, false), (24, false), (25, true)] {
            let now = start + MINUTE * minute;
            tracker.track(snapshot(minute + 6), now);
            let is_expired = tracker.is_expired(Some("pots"), &registration(minute + 6), now);
            assert_eq!(is_expired, expected, "{minute}");
        }
        let now = start + MINUTE * 26;
        tracker.track(snapshot(0), now);
        assert!(
            !tracker.is_expired(Some("pots"), &registration(60), now),
            "route was renewed"
        );
    }
}
