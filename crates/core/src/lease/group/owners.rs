//! Assigns the lanes of a sink whose members differ in their routes.
//!
//! Normally each route is split among the members that serve it. The routes of one lane could then
//! have different owners. That would break an order across routes, and would send an event once for
//! each pattern that selects it.
//!
//! A pattern such as `order.*` *covers* narrower ones such as `order.paid`. For an ordered sink, a
//! few *preferred* members take all the routes that they cover.
//!
//! See the [glossary](crate::glossary) for *member* and *route*.

use std::{collections::BTreeSet, ops::Bound};

use super::{covers_route, route_name};
use crate::{
    lease::protocol::{GroupState, Member, Route},
    model::{
        lane::{LANES, Slot},
        route::{NAMED_PREFIX, RouteId},
        sink::Order,
    },
    routing::routes::covers,
};

/// The assignment of one outbox's routes to the members of a sink's group.
pub struct Owners<'a> {
    group: &'a GroupState,
    /// The members that share all routes that they serve. They serve the same ones.
    preferred: Vec<&'a Member>,
    /// The routes of named events that any member serves.
    patterns: BTreeSet<&'a Route>,
}

impl<'a> Owners<'a> {
    /// Chooses the preferred members, so that all routes of a lane have one owner. An unordered
    /// sink needs none. The candidates are the members whose patterns cover the most routes.
    ///
    /// With key order, the candidates that serve the same routes as the first one share the lanes.
    /// A cursor has one owner, picked by a hash of the outbox and sink to spread the cursors.
    pub fn new(group: &'a GroupState, outbox: &str, sink: &str, order: Order) -> Self {
        let preferred = match order {
            Order::None => Vec::new(),
            Order::Key => {
                // Each candidate comes with its routes. More members than lanes would be of no use.
                let widest = widest(group, outbox);
                widest
                    .iter()
                    .filter(|(_, routes)| *routes == widest[0].1)
                    .map(|(member, _)| *member)
                    .take(LANES.into())
                    .collect()
            }
            // These orders read the outbox through one cursor. The index is `None` if there is no
            // candidate.
            Order::Commit | Order::Audit => {
                let widest = widest(group, outbox);
                let index = (stable_hash(outbox, sink) as usize).checked_rem(widest.len());
                index.map(|index| vec![widest[index].0]).unwrap_or_default()
            }
        };

        // Collect the patterns of named events that any member serves. `slot` uses them to give a
        // route to the owners of a wider pattern.
        let prefix = route_name(outbox, RouteId::new(sink, NAMED_PREFIX));
        let patterns = group
            .members
            .iter()
            .flat_map(|member| routes_with_prefix(member, &prefix))
            .collect();

        Self {
            group,
            preferred,
            patterns,
        }
    }

    /// Returns `true` if the member is preferred. For a sink with a cursor, it owns the cursor.
    pub(crate) fn prefers(&self, member_id: &str) -> bool {
        self.preferred.iter().any(|member| *member.id == *member_id)
    }

    /// Returns the member's lanes on the route with the [name](route_name) `route`.
    pub(crate) fn slot(&self, member_id: &str, route: &Route) -> Option<Slot> {
        // The preferred members take a route that they serve, or that one of their patterns covers.
        let is_preferred = |route: &Route| {
            self.preferred
                .iter()
                .any(|member| member.routes.contains(route))
        };
        let mut wider = self
            .patterns
            .iter()
            .filter(|pattern| covers_route(pattern, route));
        if !wider.any(|pattern| is_preferred(pattern)) && !is_preferred(route) {
            return self.group.slot(member_id, self.widest_cover(route));
        }
        if !self.prefers(member_id) {
            return None;
        }

        // Ranks by id like `GroupState::slot`, so that equal members get their usual lanes.
        let rank = self
            .preferred
            .iter()
            .filter(|member| *member.id < *member_id)
            .count();
        Slot::new(
            u8::try_from(rank).ok()?,
            u8::try_from(self.preferred.len()).ok()?,
        )
    }

    /// Returns the widest served pattern that covers `route`. Its owners send the events of both.
    fn widest_cover<'r>(&'r self, route: &'r Route) -> &'r Route {
        let is_widest = |pattern: &Route| {
            self.patterns
                .iter()
                .filter(|other| covers_route(other, pattern))
                .all(|wider| covers_route(pattern, wider))
        };

        self.patterns
            .iter()
            .copied()
            .find(|pattern| covers_route(pattern, route) && is_widest(pattern))
            .unwrap_or(route)
    }
}

fn routes_with_prefix<'a>(member: &'a Member, prefix: &str) -> impl Iterator<Item = &'a Route> {
    member
        .routes
        .range::<str, _>((Bound::Included(prefix), Bound::Unbounded))
        .take_while(move |name| name.starts_with(prefix))
}

/// Returns the members whose patterns cover the most routes of the outbox, with their routes.
fn widest<'a>(group: &'a GroupState, outbox: &str) -> Vec<(&'a Member, Vec<RouteId>)> {
    // A member lists its routes as `<outbox>/<sink>/<matcher>`, for all of its outboxes.
    let prefix = route_name(outbox, "");
    let routes_of = |member: &Member| -> Vec<RouteId> {
        routes_with_prefix(member, &prefix)
            .filter_map(|name| RouteId::parse(&name[prefix.len()..]))
            .collect()
    };

    let served: Vec<Vec<RouteId>> = group.members.iter().map(routes_of).collect();
    let all: BTreeSet<&RouteId> = served.iter().flatten().collect();

    // A member's coverage counts the routes of all members that it serves or has a pattern for.
    let coverage = |own: &Vec<RouteId>| {
        let is_covered = |route: &RouteId| {
            own.iter()
                .any(|served| served == route || covers(served, route))
        };
        all.iter().filter(|route| is_covered(route)).count()
    };
    let counts: Vec<usize> = served.iter().map(coverage).collect();

    let max = counts.iter().copied().max().unwrap_or(0);
    group
        .members
        .iter()
        .zip(served)
        .zip(counts)
        .filter(|&(_, count)| count > 0 && count == max)
        .map(|(member, _)| member)
        .collect()
}

/// FNV-1a, which is the same on every platform and in every build.
fn stable_hash(outbox: &str, sink: &str) -> u32 {
    let bytes = outbox.bytes().chain(sink.bytes());
    bytes.fold(0x811c_9dc5, |hash, byte| {
        (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193)
    })
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, time::Duration};

    use super::*;
    use crate::lease::protocol::Epoch;

    fn outboxes() -> Vec<String> {
        (0..100).map(|index| format!("outbox{index}")).collect()
    }

    /// Returns a group of three members, each with its matchers in a hundred outboxes.
    fn group(matchers: [&[&str]; 3]) -> GroupState {
        let outboxes = outboxes();
        let member = |(index, matchers): (usize, &&[&str])| {
            let routes = outboxes.iter().flat_map(|outbox| {
                let name =
                    |matcher: &&str| route_name(outbox, RouteId::new("hook", matcher)).into();
                matchers.iter().map(name)
            });
            Member {
                id: index.to_string().into(),
                heartbeat: 0,
                acked_epoch: None,
                routes: Arc::new(routes.collect()),
                lease: Duration::ZERO,
            }
        };
        GroupState {
            epoch: Epoch {
                number: 1,
                nonce: "x".into(),
            },
            members: matchers.iter().enumerate().map(member).collect(),
        }
    }

    /// Returns the members that own a cursor.
    fn owners(matchers: [&[&str]; 3]) -> Vec<usize> {
        let group = group(matchers);
        let outboxes = outboxes();
        let owns_cursor = |member: &usize| {
            let owners = |outbox: &String| Owners::new(&group, outbox, "hook", Order::Commit);
            outboxes
                .iter()
                .any(|it| owners(it).prefers(&member.to_string()))
        };
        (0..3).filter(owns_cursor).collect()
    }

    #[test]
    fn key_order_splits_lanes_among_the_widest_members() {
        let slots = |matchers: [&[&str]; 3], matcher: &str| {
            let group = group(matchers);
            let route = RouteId::new("hook", matcher);
            let owners = Owners::new(&group, "outbox0", "hook", Order::Key);
            let route = route_name("outbox0", route).into();
            ["0", "1", "2"].map(|member| owners.slot(member, &route))
        };

        let old = ["b"];
        let new = ["a", "b"];
        let other = ["b", "c"];
        let thirds = [0, 1, 2].map(|index| Slot::new(index, 3));
        assert_eq!(slots([&old, &old, &old], "b"), thirds);

        let halves = [Slot::new(0, 2), None, Slot::new(1, 2)];
        for matcher in ["a", "b"] {
            assert_eq!(slots([&new, &old, &new], matcher), halves);
            assert_eq!(slots([&new, &other, &new], matcher), halves);
        }

        assert_eq!(
            slots([&new, &other, &new], "c"),
            [None, Slot::new(0, 1), None]
        );
    }

    #[test]
    fn pattern_follows_the_lanes_of_a_wider_one() {
        let group = group([&["*:placed", "*:shipped"], &["*:p*"], &["*:p*", "*:paid"]]);
        let slots = |matcher: &str| {
            let owners = Owners::new(&group, "outbox0", "hook", Order::None);
            let route = route_name("outbox0", RouteId::new("hook", matcher)).into();
            ["0", "1", "2"].map(|member| owners.slot(member, &route))
        };

        for matcher in ["*:p*", "*:placed", "*:paid"] {
            assert_eq!(slots(matcher), [None, Slot::new(0, 2), Slot::new(1, 2)]);
        }
        assert_eq!(slots("*:shipped"), [Slot::new(0, 1), None, None]);
    }

    #[test]
    fn owner_covers_the_most_routes() {
        let old = ["b"];
        let new = ["a", "b"];
        assert_eq!(owners([&old, &old, &[]]), [0, 1]);
        assert_eq!(owners([&old, &new, &old]), [1]);
        assert_eq!(owners([&old, &["a"], &new]), [2]);
        assert_eq!(owners([&["*:paid", "*:placed"], &["*"], &["*:p*"]]), [1]);
        assert!(owners([&[], &[], &[]]).is_empty());
    }
}
