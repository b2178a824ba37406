//! Since when nobody has said that a route is served, as far as this replica could have heard it.
//!
//! How long ago it was said last is no proof that nobody serves it: nobody can say so while MongoDB is away, and a registry that was restored
//! says what was true when it was copied. So whoever still serves it has the time to say so before anything is given up.

use std::{collections::HashMap, time::Duration};

use tokio::time::Instant;

use crate::{
    model::route::RouteId,
    store::registry::{Known, Served},
};

/// The routes that this replica has heard nothing of for so long that whoever serves them should have said so again.
#[derive(Default)]
pub(super) struct Silence {
    /// When this replica read the registry last.
    looked: Option<Instant>,
    /// When this replica first saw that a route is overdue, by the collection and the route.
    since: HashMap<(String, RouteId), Instant>,
}

impl Silence {
    /// Takes note of what is registered now.
    pub(super) fn look(&mut self, known: &Known, now: Instant) {
        let before = std::mem::take(&mut self.since);
        let away = self.looked.map_or(Duration::MAX, |looked| now - looked);
        for sink in &known.sinks {
            for served in sink.routes.iter().filter(|served| served.is_to_renew()) {
                let route = (sink.collection.clone(), served.route.clone());
                // The registry could not be read for `away`. Where that was long, those who serve the route could not speak either, and the count
                // begins anew.
                let since = before.get(&route).filter(|_| away < served.grace / 2);
                let since = since.copied().unwrap_or(now);
                self.since.insert(route, since);
            }
        }
        self.looked = Some(now);
    }

    /// Whether a route of `collection` may be given up: its grace is over, and this replica has listened for long enough since to hear of anybody who
    /// serves it.
    pub(super) fn is_final(&self, collection: &str, served: &Served, now: Instant) -> bool {
        let route = (collection.to_owned(), served.route.clone());
        let silent = self.since.get(&route).map(|since| now - *since);
        served.is_over() && silent.is_some_and(|silent| silent >= served.renewal())
    }
}

#[cfg(test)]
mod tests {
    use bson::DateTime;

    use super::*;
    use crate::{model::sink::Kind, store::registry::Sink};

    const MINUTE: Duration = Duration::from_secs(60);

    /// A route that somebody served so many minutes ago, with a grace of fifteen.
    fn served(ago: u32) -> Served {
        Served {
            route: RouteId::new("billing", "created"),
            ago: MINUTE * ago,
            grace: MINUTE * 15,
            since: DateTime::MIN,
        }
    }

    fn known(ago: u32) -> Known {
        let sink = Sink {
            collection: "pots".into(),
            sink: "billing".into(),
            kind: Kind::Consumer,
            mode: "lanes".into(),
            routes: vec![served(ago)],
            leaving: Vec::new(),
            since: DateTime::MIN,
        };
        Known {
            sinks: vec![sink],
            ..Known::default()
        }
    }

    #[test]
    fn who_is_gone_is_given_up_after_the_grace() {
        let (mut silence, start) = (Silence::default(), Instant::now());
        for minute in 0..=16 {
            let now = start + MINUTE * minute;
            silence.look(&known(minute), now);
            let is_final = silence.is_final("pots", &served(minute), now);
            assert_eq!(is_final, minute > 15, "{minute}");
        }
    }

    #[test]
    fn after_an_outage_who_serves_has_the_time_to_say_so() {
        let (mut silence, start) = (Silence::default(), Instant::now());
        silence.look(&known(6), start);
        // MongoDB was away for twenty minutes; and a replica that has just begun knows as little.
        for (minute, is_over) in [(20, false), (24, false), (25, true)] {
            let now = start + MINUTE * minute;
            silence.look(&known(minute + 6), now);
            let is_final = silence.is_final("pots", &served(minute + 6), now);
            assert_eq!(is_final, is_over, "{minute}");
        }
        let now = start + MINUTE * 26;
        silence.look(&known(0), now);
        assert!(!silence.is_final("pots", &served(60), now), "it is served");
    }
}
