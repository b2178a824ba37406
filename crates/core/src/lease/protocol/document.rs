//! The group document and the slot assignment derived from it.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use crate::model::lane::{LANES, Slot};

/// Every write filters on this version, so a document of another version is never modified.
pub const PROTOCOL_VERSION: u32 = 1;

/// A member id or epoch nonce. Never reused within a group.
pub type UniqueId = Arc<str>;

/// A route name: `<outbox>/<sink>/<matcher>`.
pub type Route = Arc<str>;

pub type Routes = Arc<BTreeSet<Route>>;

/// Identifies one version of the member list. The number increases within a document. The nonce
/// distinguishes equal numbers in a document that was dropped and recreated.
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
    /// A counter that each heartbeat increments.
    pub heartbeat: u64,
    /// The last epoch acknowledged. `None` only for a creator during its initial wait.
    pub acked_epoch: Option<Epoch>,
    pub routes: Routes,
    /// Three of this member's heartbeat intervals. Stored because members may have different
    /// intervals, during a rolling deploy or while the store is slow.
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

    /// Returns `true` if every member has acknowledged the current epoch.
    pub(crate) fn is_stable(&self) -> bool {
        self.members
            .iter()
            .all(|member| member.acked_epoch.as_ref() == Some(&self.epoch))
    }

    /// Returns `true` if both documents yield the same slots.
    pub(crate) fn same_members(&self, other: &GroupState) -> bool {
        self.members.len() == other.members.len()
            && self
                .members
                .iter()
                .zip(&other.members)
                .all(|(a, b)| a.id == b.id && a.routes == b.routes)
    }

    pub fn slots(&self, id: &str, routes: &Routes) -> Vec<(Route, Slot)> {
        routes
            .iter()
            .filter_map(|route| Some((route.clone(), self.slot(id, route)?)))
            .collect()
    }

    pub fn serves(&self, id: &str) -> bool {
        self.member(id)
            .is_some_and(|member| !member.routes.is_empty())
    }

    /// Returns the rank of `id` among the first 128 members that serve `route`.
    ///
    /// Ranking by id instead of by arrival gives an instance the same lanes in all its groups, so
    /// that one update usually completes a row for every sink.
    pub fn slot(&self, id: &str, route: &Route) -> Option<Slot> {
        let serving: Vec<&str> = self
            .members
            .iter()
            .filter(|member| member.routes.contains(route))
            .take(LANES.into())
            .map(|member| &*member.id)
            .collect();

        serving.iter().find(|&&other| other == id)?;
        let rank = serving.iter().filter(|&&other| other < id).count();
        Slot::new(u8::try_from(rank).ok()?, u8::try_from(serving.len()).ok()?)
    }
}

/// Generates unique ids deterministically from a unique process id and a counter.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct IdGenerator {
    process: UniqueId,
    counter: u64,
}

impl IdGenerator {
    pub(crate) fn new(process: &str) -> IdGenerator {
        IdGenerator {
            process: process.into(),
            counter: 0,
        }
    }

    pub(crate) fn next_id(&mut self) -> UniqueId {
        self.counter += 1;
        format!("{}.{}", self.process, self.counter).into()
    }
}
