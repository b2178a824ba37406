//! What the protocol asks of the store: one document, one conditional update at a time.
//!
//! Every write filters on the group's `_id` and on `protocol: PROTOCOL`, has majority write concern, and returns the
//! document as it is *after* the write. None upserts but `Create`, which never matches a group that exists, and so is an insert. A write of a new epoch sets
//! `epoch = { number: number + 1, nonce }`, where `nonce` is the one in the request.

use super::document::{Epoch, GroupState, Member, Routes, UniqueId};

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Request {
    /// A read with majority concern. It proves nothing; it says whether to create, to join or to stand by.
    Read,
    /// Insert this document, of one member without `seen`. A duplicate key is `Unmatched`.
    Create(GroupState),
    /// Filter `members.id ≠ member.id`. Append the member; a new epoch, and its `seen` is that epoch.
    Join { member: Member, nonce: UniqueId },
    /// Filter on member `id`. `$inc` its `beat` by one.
    Heartbeat { id: UniqueId },
    /// Filter on member `id` and on `epoch`, number and nonce. Set its `seen` to exactly this `epoch`.
    Ack { id: UniqueId, epoch: Epoch },
    /// Filter on member `id` and on `epoch`. Set its `routes`; a new epoch. Its `seen` stays as it is.
    Renew {
        id: UniqueId,
        epoch: Epoch,
        routes: Routes,
        nonce: UniqueId,
    },
    /// Filter on `epoch` and on member `id` with exactly this `beat`. Remove it; a new epoch.
    Evict {
        id: UniqueId,
        heartbeat: u64,
        epoch: Epoch,
        nonce: UniqueId,
    },
    /// Filter on member `id`. Remove it; a new epoch.
    Leave { id: UniqueId, nonce: UniqueId },
}

/// What came of a request. Whatever is not certain is `Failed`: a time-out, a lost connection, a write-concern
/// error even though the server showed a document.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Response {
    /// To a write: it was applied, a majority has it, and this is the document after it.
    Written(GroupState),
    /// To a write: the filter matched nothing, or the insert met a document.
    Unmatched,
    /// To `Look`: this is there.
    Found(GroupState),
    /// To `Look`: a document of another version is there.
    Incompatible(u32),
    /// To `Look`: nothing is there.
    Missing,
    /// No reply that could be trusted. The write may have been applied, or may yet be.
    Failed,
}
