//! The protocol's store requests, each an atomic operation on the group document.
//!
//! Writes use majority write concern and return the updated document. All but `Create` filter on
//! the group's `_id` and protocol version, and never upsert. A new epoch has the next number and
//! the request's `nonce`.
//!
//! Every change to the member list or to a member's routes starts a new epoch. See the
//! [glossary](crate::glossary) for *group* and *epoch*.

use std::time::Duration;

use super::document::{Epoch, GroupState, Member, Routes, UniqueId};

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Request {
    /// A majority read, used only before joining.
    Read,
    /// Inserts a group of one member without `ackedEpoch`, or of none for a new sink. A duplicate
    /// key is `Unmatched`.
    Create(GroupState),
    /// If `member` is absent, appends it and starts a new epoch, already acknowledged by it.
    Join { member: Member, nonce: UniqueId },
    /// If `id` is a member, increments its `heartbeat`.
    Heartbeat { id: UniqueId },
    /// If `id` is a member and `epoch` is current, sets its `ackedEpoch` to `epoch`.
    Ack { id: UniqueId, epoch: Epoch },
    /// If `id` is a member and `epoch` is current, sets these fields and starts a new epoch.
    Renew {
        id: UniqueId,
        epoch: Epoch,
        routes: Routes,
        lease: Duration,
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

impl GroupState {
    /// Applies a write to an existing group. Returns `None`, and changes nothing, if the request's
    /// precondition does not hold.
    pub fn apply(&mut self, request: &Request) -> Option<()> {
        if !self.admits(request) {
            return None;
        }

        match request {
            // Neither changes an existing group.
            Request::Read | Request::Create(_) => return None,

            // A joiner holds no lanes that it would have to release, so it acknowledges at once.
            Request::Join { member, nonce } => {
                self.epoch = self.epoch.successor(nonce.clone());
                self.members.push(Member {
                    acked_epoch: Some(self.epoch.clone()),
                    ..member.clone()
                });
            }

            Request::Heartbeat { id } => self.member_mut(id)?.heartbeat += 1,
            Request::Ack { id, epoch } => self.member_mut(id)?.acked_epoch = Some(epoch.clone()),

            Request::Renew {
                id,
                routes,
                lease,
                nonce,
                ..
            } => {
                let member = self.member_mut(id)?;
                member.routes = routes.clone();
                member.lease = *lease;
                self.epoch = self.epoch.successor(nonce.clone());
            }

            Request::Evict { id, nonce, .. } | Request::Leave { id, nonce } => {
                // The member must still be in the group.
                self.member(id)?;
                self.members.retain(|member| member.id != *id);
                self.epoch = self.epoch.successor(nonce.clone());
            }
        }
        Some(())
    }

    /// Checks the parts of a request's precondition that go beyond its sender being a member.
    fn admits(&self, request: &Request) -> bool {
        match request {
            Request::Join { member, .. } => self.member(&member.id).is_none(),
            Request::Ack { epoch, .. } | Request::Renew { epoch, .. } => *epoch == self.epoch,
            Request::Evict {
                id,
                heartbeat,
                epoch,
                ..
            } => {
                *epoch == self.epoch
                    && self
                        .member(id)
                        .is_some_and(|member| member.heartbeat == *heartbeat)
            }
            _ => true,
        }
    }

    fn member_mut(&mut self, id: &str) -> Option<&mut Member> {
        self.members.iter_mut().find(|member| &*member.id == id)
    }
}
