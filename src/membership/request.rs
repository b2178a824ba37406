//! The protocol's store requests, each an atomic operation on the group document.
//!
//! Writes use majority write concern and return the updated document. All but `Create` filter on
//! the group's `_id` and protocol version, and never upsert. A new epoch has the next number and
//! the request's `nonce`.

use super::document::{Epoch, GroupState, Member, Routes, UniqueId};

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Request {
    /// A majority read, used only before joining.
    Read,
    /// Inserts a group of one member without `ackedEpoch`. A duplicate key is `Unmatched`.
    Create(GroupState),
    /// If `member` is absent, appends it and starts a new epoch, already acknowledged by it.
    Join { member: Member, nonce: UniqueId },
    /// If `id` is a member, increments its `heartbeat`.
    Heartbeat { id: UniqueId },
    /// If `id` is a member and `epoch` is current, sets its `ackedEpoch` to `epoch`.
    Ack { id: UniqueId, epoch: Epoch },
    /// If `id` is a member and `epoch` is current, sets its `routes` and starts a new epoch.
    Renew {
        id: UniqueId,
        epoch: Epoch,
        routes: Routes,
        nonce: UniqueId,
    },
    /// If `epoch` is current and `id` has this `heartbeat`, removes it and starts a new epoch.
    Evict {
        id: UniqueId,
        heartbeat: u64,
        epoch: Epoch,
        nonce: UniqueId,
    },
    /// If `id` is a member, removes it and starts a new epoch.
    Leave { id: UniqueId, nonce: UniqueId },
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Response {
    /// A majority acknowledged the write. Holds the updated document.
    Written(GroupState),
    /// The write's filter matched nothing, or the group to create already exists.
    Unmatched,
    /// `Read` found the group.
    Found(GroupState),
    /// `Read` found a group with this other protocol version.
    Incompatible(u32),
    /// `Read` found no group.
    Missing,
    /// A timeout, connection error or write concern error. The write may still take effect.
    Failed,
}
