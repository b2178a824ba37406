//! The one document a group shares, and what can be read off it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use crate::model::lane::{LANES, Slot};

/// The version of this text. Every write filters on it, so a document of another version is never touched.
pub const PROTOCOL_VERSION: u32 = 1;

/// A name nobody else ever gives: the id of a member, or the nonce of an epoch.
pub type UniqueId = Arc<str>;

/// One label to one sink, `<sink>/<label>`.
pub type Route = Arc<str>;

/// The routes a member serves.
pub type Routes = Arc<BTreeSet<Route>>;

/// Which list of members is meant. The number only ever grows within one document; the nonce is its writer's, so
/// that two documents (one dropped, one created after it) do not share an epoch because they count alike.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Epoch {
    pub number: u64,
    pub nonce: UniqueId,
}

impl Epoch {
    pub fn successor(&self, nonce: UniqueId) -> Epoch {
        Epoch {
            number: self.number + 1,
            nonce,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Member {
    pub id: UniqueId,
    /// Counts up while the member lives; the value means nothing, only that it moves.
    pub heartbeat: u64,
    /// The epoch for which the member has stood down from all others. Absent in one that created the document and
    /// has not yet waited; that is not the same as an old one.
    pub acked_epoch: Option<Epoch>,
    pub routes: Routes,
    /// Three of its own beats, for which it may own lanes after a sign of life; zero where it does not say. Replicas may be given
    /// different beats, as while that setting is changed.
    pub lease: Duration,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct GroupState {
    pub epoch: Epoch,
    pub members: Vec<Member>,
}

impl GroupState {
    pub fn member(&self, id: &str) -> Option<&Member> {
        self.members.iter().find(|member| &*member.id == id)
    }

    /// Every member has stood down for this epoch.
    pub fn is_stable(&self) -> bool {
        self.members
            .iter()
            .all(|member| member.acked_epoch.as_ref() == Some(&self.epoch))
    }

    /// The same members in the same order with the same routes: the same slots.
    pub fn same_members(&self, other: &GroupState) -> bool {
        self.members.len() == other.members.len()
            && self
                .members
                .iter()
                .zip(&other.members)
                .all(|(a, b)| a.id == b.id && a.routes == b.routes)
    }

    /// The slots of `id`, of those routes it has one of.
    pub fn slots(&self, id: &str, routes: &Routes) -> Vec<(Route, Slot)> {
        routes
            .iter()
            .filter_map(|route| Some((route.clone(), self.slot(id, route)?)))
            .collect()
    }

    /// Whether `id` serves any route.
    pub fn serves(&self, id: &str) -> bool {
        self.member(id)
            .is_some_and(|member| !member.routes.is_empty())
    }

    /// The slot of `id` among the first 128 members that serve `route`, in array order; none for whoever does not
    /// serve it or comes later.
    pub fn slot(&self, id: &str, route: &Route) -> Option<Slot> {
        let serving = || {
            self.members
                .iter()
                .filter(|member| member.routes.contains(route))
                .take(LANES.into())
        };
        let i = serving().position(|member| &*member.id == id)?;
        Slot::new(u8::try_from(i).ok()?, u8::try_from(serving().count()).ok()?)
    }

    /// The slot by which `id` has all routes that begin with `sink`, or none of them: that of the route which the fewest members
    /// serve. So while versions run side by side, one that knows all labels comes before one that does not.
    pub fn sink_slot(&self, id: &str, sink: &str) -> Option<Slot> {
        let sink_routes = |member: &Member| {
            let routes = member
                .routes
                .range::<str, _>((Bound::Included(sink), Bound::Unbounded));
            routes
                .take_while(|route| route.starts_with(sink))
                .cloned()
                .collect::<Vec<_>>()
        };
        let mut counts: BTreeMap<Route, usize> = BTreeMap::new();
        for route in self.members.iter().flat_map(sink_routes) {
            *counts.entry(route).or_default() += 1;
        }
        let (rarest, _) = counts.into_iter().min_by_key(|(_, members)| *members)?;
        self.slot(id, &rarest)
    }
}

/// Names without chance: the process has a name of its own (the host draws it anew at every start), and counts.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct IdGenerator {
    process: UniqueId,
    counter: u64,
}

impl IdGenerator {
    pub fn new(process: &str) -> IdGenerator {
        IdGenerator {
            process: process.into(),
            counter: 0,
        }
    }

    pub fn next_id(&mut self) -> UniqueId {
        self.counter += 1;
        format!("{}.{}", self.process, self.counter).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Of three, by what they serve; the numbers of those that own some lane of the warehouse.
    fn owners(routes: [&[&str]; 3]) -> Vec<usize> {
        let epoch = Epoch {
            number: 1,
            nonce: "x".into(),
        };
        let members = routes.iter().enumerate().map(|(index, routes)| Member {
            id: index.to_string().into(),
            heartbeat: 0,
            acked_epoch: None,
            routes: Arc::new(routes.iter().map(|&route| route.into()).collect()),
            lease: Duration::ZERO,
        });
        let members = members.collect();
        let group = GroupState { epoch, members };
        let owns = |index: &usize| group.sink_slot(&index.to_string(), "warehouse/").is_some();
        (0..3).filter(owns).collect()
    }

    #[test]
    fn sink_slot_follows_least_served_route() {
        let (old, new) = (["warehouse/b"], ["amqp/a", "warehouse/a", "warehouse/b"]);
        assert_eq!(owners([&old, &old, &["warehouses/b"]]), [0, 1]);
        assert_eq!(owners([&old, &new, &old]), [1]);
        assert_eq!(owners([&new, &[], &new]), [0, 2]);
        assert_eq!(
            owners([&old, &["warehouse/c"], &["warehouse/d"]]),
            [0],
            "never two by different labels"
        );
        assert!(owners([&["amqp/a"], &[], &[]]).is_empty());
    }
}
