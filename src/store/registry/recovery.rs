//! Puts back registrations that somebody has deleted, or overwritten with an older copy of the collection: a sink that is away could not
//! register again, and rows would be done without it.
//!
//! A route is removed in two steps, and every replica that settles rows of its collection looks in between. So one that sees it vanish at once
//! knows that nobody has removed it.

use std::time::Duration;

use bson::{DateTime, Document, doc};

use super::{KNOWN_TO_ALL, Known, Registry, Served, Sink, id, millis, upsert, word};
use crate::{error::Result, model::clock::Moment};

/// The members of a replica set have clocks of their own. By so much, a route may seem to have been served earlier than was read before.
const CLOCKS: Duration = Duration::from_secs(10);

impl Known {
    /// The sinks that were registered `before`, with those of their routes that are missing now though nobody has removed them.
    pub(crate) fn lost(&self, before: &Self) -> Vec<Sink> {
        let is_recent = Moment::now().since(before.asked) < KNOWN_TO_ALL;
        if !is_recent && !self.is_older(before) {
            return Vec::new();
        }
        let missing = |sink: &Sink| {
            let is_here = |served: &Served| {
                let mut same = self.of(&sink.collection);
                same.any(|known| known.all().any(|route| *route == served.route))
            };
            let routes = sink.routes.iter().filter(|served| !is_here(served));
            let routes: Vec<Served> = routes.cloned().collect();
            (!routes.is_empty()).then(|| Sink {
                routes,
                ..sink.clone()
            })
        };
        before.sinks.iter().filter_map(missing).collect()
    }

    /// Whether the registry has gone back since `before`: it is empty, or names an earlier time at which a route was served.
    fn is_older(&self, before: &Self) -> bool {
        let went_back = |sink: &Sink| {
            sink.routes.iter().any(|was| {
                let is = self.served(&sink.collection, &was.route);
                is.is_some_and(|is| self.at(is) + millis(CLOCKS) < before.at(was))
            })
        };
        self.sinks.is_empty() || before.sinks.iter().any(went_back)
    }

    /// When somebody last said that a route is served, in milliseconds since the epoch.
    fn at(&self, served: &Served) -> i64 {
        self.read.saturating_sub(millis(served.ago))
    }
}

impl Registry {
    /// Registers these routes of a sink as they were `known`, beside what is registered of it now. Majority; safe to repeat.
    pub(crate) async fn put_back(&self, known: &Known, lost: &Sink) -> Result<()> {
        let route = |served: &Served| {
            doc! {
                "route": served.route.to_string(),
                "at": DateTime::from_millis(known.at(served)),
                "grace": millis(served.grace),
                "since": served.since,
            }
        };
        let routes: Vec<Document> = lost.routes.iter().map(route).collect();
        let or_none = |field: &str| doc! { "$ifNull": [field, []] };
        let here = doc! { "$concatArrays": [or_none("$routes.route"), or_none("$leaving.route")] };
        let is_missing = doc! { "$not": [{ "$in": ["$$this.route", here] }] };
        let missing = doc! { "$filter": { "input": { "$literal": routes }, "cond": is_missing } };
        let update = vec![doc! { "$set": {
            "kind": { "$ifNull": ["$kind", word(lost.kind)] },
            "mode": { "$ifNull": ["$mode", &lost.mode] },
            "since": { "$ifNull": ["$since", lost.since] },
            "routes": { "$concatArrays": [or_none("$routes"), missing] },
            "leaving": or_none("$leaving"),
        } }];
        let id = id(&lost.collection, &lost.sink);
        let put = upsert(&self.sinks, "putting back a sink", id, update).await;
        put.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        model::{route::RouteId, sink::Kind},
        store::registry::Leaving,
    };

    const MINUTE: Duration = Duration::from_secs(60);

    /// A registry that was read so long `ago`. Each sink had been served so many minutes before that.
    fn known(sinks: &[(&str, u32)], ago: Duration) -> Known {
        let sink = |(name, served): &(&str, u32)| Sink {
            collection: "pots".into(),
            sink: (*name).into(),
            kind: Kind::Sink,
            mode: "lanes".into(),
            routes: vec![Served {
                route: RouteId::new(name, "created"),
                ago: MINUTE * *served,
                grace: MINUTE * 15,
                since: DateTime::MIN,
            }],
            leaving: Vec::new(),
            since: DateTime::MIN,
        };
        let asked = Moment(Moment::now().0.saturating_sub(ago));
        Known {
            sinks: sinks.iter().map(sink).collect(),
            read: 1_000_000_000 - millis(ago),
            asked,
            ..Known::default()
        }
    }

    fn lost(now: &Known, before: &Known) -> Vec<String> {
        now.lost(before).into_iter().map(|sink| sink.sink).collect()
    }

    #[test]
    fn what_vanishes_at_once_was_not_removed() {
        let before = known(&[("billing", 1), ("search", 1)], Duration::from_secs(4));
        let mut now = known(&[("billing", 1)], Duration::ZERO);
        assert_eq!(lost(&now, &before), ["search"]);
        assert_eq!(lost(&before, &before), [""; 0]);

        let mut leaving = before.sinks[1].clone();
        leaving.leaving = vec![Leaving {
            route: leaving.routes.remove(0).route,
            ago: Duration::ZERO,
            is_removed: true,
        }];
        now.sinks.push(leaving);
        assert_eq!(lost(&now, &before), [""; 0], "somebody removes it");
    }

    #[test]
    fn who_has_not_looked_for_long_trusts_what_is_newer_alone() {
        let before = known(&[("billing", 1), ("search", 1)], MINUTE * 10);
        let removed = known(&[("billing", 2)], Duration::ZERO);
        assert_eq!(lost(&removed, &before), [""; 0]);
        let restored = known(&[("billing", 30)], Duration::ZERO);
        assert_eq!(lost(&restored, &before), ["search"]);
        let deleted = known(&[], Duration::ZERO);
        assert_eq!(lost(&deleted, &before), ["billing", "search"]);
    }
}
