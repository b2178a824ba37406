//! What the host is told: what it may do, until when, and what it must stop.

use std::sync::Arc;

use super::document::{Epoch, Route};
use super::request::Request;
use crate::model::clock::BootInstant;
use crate::model::lane::Slot;

/// What the host owns, as of the step that said so, or why it owns nothing. Before every hand-over the host compares `until` with
/// its clock: an assignment that nobody took back still ends.
pub type Assignment = Result<Ownership, IdleReason>;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Ownership {
    pub epoch: Epoch,
    /// Per route; a route this member does not serve, or is spare for, is not listed.
    pub slots: Arc<[(Route, Slot)]>,
    /// From here on nothing is started.
    pub until: BootInstant,
}

/// Why nothing is owned.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum IdleReason {
    /// Not a member, or not yet known to be one.
    Joining,
    /// The document is of another version.
    Incompatible(u32),
    /// A creator that waits for whoever may own lanes by a document that is gone.
    Waiting,
    /// Some member has not stood down for the new epoch.
    Rebalancing,
    /// The host has not stood down yet.
    Draining,
    /// No beat was acknowledged in time.
    LeaseExpired,
    /// It serves no route now: none of its sinks takes messages.
    NoRoutes,
    /// Behind the first 128 members of every route it serves.
    Spare,
    /// Has left, or is about to.
    Left,
}

impl Ownership {
    pub fn slot(&self, route: &str) -> Option<Slot> {
        self.slots
            .iter()
            .find(|(name, _)| &**name == route)
            .map(|(_, slot)| *slot)
    }
}

/// What a step asks of the host.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Output {
    /// At most one is without a reply at any time. `number` comes back with it.
    Send { request_id: u64, request: Request },
    /// Start nothing, finish what is in flight within the bound, mark, let go; then `Input::Drained` with `order`.
    Drain { revocation: u64 },
    /// Cut what is in flight now, then `Input::Drained` with `order`. It may follow a `StandDown` of the same order.
    Abort { revocation: u64 },
    /// What is owned has changed, or is owned for longer.
    Assigned(Assignment),
}
