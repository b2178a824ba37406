//! The protocol's outputs to the host.

use std::sync::Arc;

use super::{
    document::{Epoch, Route},
    request::Request,
};
use crate::{model::lane::Slot, util::clock::BootInstant};

/// The lanes that the host owns, or why it owns none. An assignment expires without notice, so the
/// host must check `until` before every send.
pub type Assignment = Result<Ownership, IdleReason>;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Ownership {
    pub epoch: Epoch,
    /// Omits routes that this member does not serve or is a spare for.
    pub slots: Arc<[(Route, Slot)]>,
    /// No send may start at or after this time.
    pub until: BootInstant,
}

/// Why a member owns no lanes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum IdleReason {
    /// Not a member, or the join is unconfirmed.
    Joining,
    /// The group uses this other protocol version.
    Incompatible(u32),
    /// Created the group, and is waiting for leases under a dropped document to expire.
    Waiting,
    /// Some member has not acknowledged the current epoch.
    Rebalancing,
    /// The host is still releasing the lanes of an earlier epoch.
    Draining,
    /// No heartbeat was acknowledged in time.
    LeaseExpired,
    /// The member currently serves no routes.
    NoRoutes,
    /// Every route that the member serves already has 128 owners.
    Spare,
    /// The member has left or is leaving.
    Left,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Output {
    /// Send a request and answer with `Input::Reply`. The protocol awaits one reply at a time.
    Send { request_id: u64, request: Request },
    /// Stop sending, finish and record in-flight work, then report `Input::Drained`.
    Drain { revocation: u64 },
    /// Abort in-flight work, then report `Input::Drained`. May follow a `Drain` with the same id.
    Abort { revocation: u64 },
    /// The assignment changed or its deadline was extended.
    Assigned(Assignment),
}
