//! A member's view of its group, and the requests that follow from it.
//!
//! See the [glossary](crate::glossary) for *group* and *epoch*, and the [protocol](super) for when
//! a member renews an epoch.

use super::{
    document::{Epoch, GroupState, Member, Routes, UniqueId},
    peers::Peers,
    request::Request,
    timing::Timing,
};
use crate::util::clock::BootInstant;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Membership {
    pub id: UniqueId,
    /// The last acknowledged document, or `None` while the join or create is unconfirmed.
    pub group: Option<GroupState>,
    /// When the first reply without our own `ackedEpoch` arrived. Set only for a creator.
    waiting_since: Option<BootInstant>,
    /// Whether the lease expired after the last reply.
    pub lease_expired: bool,
    /// The first epoch observed after an expiry or an unanswered join. Its acknowledgements may be
    /// stale, so it is renewed instead of owned.
    stale_epoch: Option<Epoch>,
    peers: Peers,
    /// When the last heartbeat or join was sent, whether or not it was answered.
    heartbeat_at: BootInstant,
    /// Forces a heartbeat before the next one is due.
    pub needs_refresh: bool,
    /// Whether a change hint arrived after the last heartbeat was sent.
    pub change_pending: bool,
}

/// The document was replaced or rolled back, or no longer lists this member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct MembershipLost;

impl Membership {
    pub(crate) fn new(id: UniqueId, peers: Peers, now: BootInstant) -> Membership {
        Membership {
            id,
            group: None,
            waiting_since: None,
            lease_expired: false,
            stale_epoch: None,
            peers,
            heartbeat_at: now,
            needs_refresh: false,
            change_pending: false,
        }
    }

    /// Applies the document returned by one of this member's acknowledged writes. `is_heartbeat`
    /// says that the write was a heartbeat, which must have raised this member's counter.
    ///
    /// Fails if the member was evicted, or if the document was replaced or rolled back.
    pub(crate) fn observe(
        &mut self,
        now: BootInstant,
        document: GroupState,
        is_heartbeat: bool,
        timing: &Timing,
    ) -> Result<(), MembershipLost> {
        let entry = document.member(&self.id).ok_or(MembershipLost)?;
        if !self.is_successor(&document, entry, is_heartbeat) {
            return Err(MembershipLost);
        }

        // Only the creator of a group has no acknowledged epoch. It waits one lease from here
        // before it acknowledges, because the members of a dropped document may still be using
        // their lanes.
        if entry.acked_epoch.is_some() {
            self.waiting_since = None;
        } else {
            self.waiting_since.get_or_insert(now);
        }

        let peers = document.members.iter().filter(|peer| peer.id != self.id);
        self.peers.observe(now, peers, timing);

        // If our lease expired, or the reply to our join was lost (so that the first reply is that
        // of a heartbeat), peers may have evicted us meanwhile, and this document may be a restored
        // backup. Mark its epoch as stale, so that we renew it instead of taking its lanes.
        let is_join_unanswered = is_heartbeat && self.group.is_none();
        if self.lease_expired || is_join_unanswered {
            self.stale_epoch = Some(document.epoch.clone());
            self.lease_expired = false;
        } else if self.stale_epoch.as_ref() != Some(&document.epoch) {
            // A newer epoch has replaced the stale one.
            self.stale_epoch = None;
        }

        self.group = Some(document);
        Ok(())
    }

    /// Returns `false` if the epoch or our own heartbeat counter regressed, or the same epoch
    /// number has another nonce or member list. That indicates a replaced or restored document.
    fn is_successor(&self, document: &GroupState, entry: &Member, is_heartbeat: bool) -> bool {
        let Some(group) = &self.group else {
            return true;
        };

        let min_heartbeat =
            self.own_entry().map_or(0, |entry| entry.heartbeat) + u64::from(is_heartbeat);
        let is_monotonic = document.epoch.number > group.epoch.number
            || (document.epoch == group.epoch && document.same_members(group));
        is_monotonic && entry.heartbeat >= min_heartbeat
    }

    fn own_entry(&self) -> Option<&Member> {
        self.group.as_ref()?.member(&self.id)
    }

    /// Returns the current epoch if all members have acknowledged it, it is not stale, and its
    /// stored lease covers the deadlines of `timing`.
    pub(crate) fn granted_epoch(&self, timing: &Timing) -> Option<&Epoch> {
        let group = self.group.as_ref()?;
        let is_stale = self.lease_expired || self.stale_epoch.is_some();
        let is_covered = self.own_entry()?.lease >= timing.lease;
        (group.is_stable() && !is_stale && is_covered).then_some(&group.epoch)
    }

    /// A creator must not leave before its first ack, or peers would skip the initial wait.
    pub(crate) fn may_leave(&self) -> bool {
        self.own_entry()
            .is_some_and(|entry| entry.acked_epoch.is_some())
    }

    pub(crate) fn is_waiting(&self) -> bool {
        self.waiting_since.is_some()
    }

    /// Returns the first peer whose lease has expired. Call only right after a refresh.
    pub(crate) fn expired_peer(
        &self,
        now: BootInstant,
        timing: &Timing,
    ) -> Option<(&Member, &Epoch)> {
        let group = self.group.as_ref()?;
        let expired = group
            .members
            .iter()
            .find(|member| self.peers.is_expired(&member.id, now, timing))?;
        Some((expired, &group.epoch))
    }

    /// Returns the current epoch if it is stale or has outdated routes or lease for this member.
    pub(crate) fn epoch_to_renew(&self, routes: &Routes, timing: &Timing) -> Option<&Epoch> {
        let group = self.group.as_ref()?;
        let entry = group.member(&self.id)?;
        let is_outdated = entry.routes != *routes || entry.lease != timing.lease;
        (self.stale_epoch.is_some() || is_outdated).then_some(&group.epoch)
    }

    /// Returns the epoch to acknowledge. The caller must first release all lanes.
    pub(crate) fn epoch_to_ack(&self, now: BootInstant, timing: &Timing) -> Option<&Epoch> {
        let group = self.group.as_ref()?;
        let is_acked = group.member(&self.id)?.acked_epoch.as_ref() == Some(&group.epoch);
        let waited = self
            .waiting_since
            .is_none_or(|since| now >= since + timing.lease);
        (!is_acked && waited).then_some(&group.epoch)
    }

    pub(crate) fn heartbeat_due(&self, now: BootInstant, timing: &Timing) -> bool {
        now >= self.heartbeat_at + timing.heartbeat
    }

    /// Returns when to send an early heartbeat: after a failed write, a hint or a peer's expiry.
    fn refresh_at(&self, now: BootInstant, timing: &Timing) -> Option<BootInstant> {
        let members = self.group.as_ref().map_or(0, |group| group.members.len());
        let immediate = self.needs_refresh.then_some(now);
        let debounced = self
            .change_pending
            .then(|| self.heartbeat_at + timing.debounce(members));
        let expiry = self.peers.next_expiry(timing);
        [immediate, debounced, expiry].into_iter().flatten().min()
    }

    pub(crate) fn refresh_due(&self, now: BootInstant, timing: &Timing) -> bool {
        self.refresh_at(now, timing).is_some_and(|at| now >= at)
    }

    pub(crate) fn start_heartbeat(&mut self, now: BootInstant) -> Request {
        self.heartbeat_at = now;
        self.needs_refresh = false;
        self.change_pending = false;
        Request::Heartbeat {
            id: self.id.clone(),
        }
    }

    pub(crate) fn next_tick(&self, now: BootInstant, timing: &Timing) -> BootInstant {
        let wait = self
            .waiting_since
            .map(|since| since + timing.lease)
            .filter(|deadline| *deadline > now);
        [self.refresh_at(now, timing), wait]
            .into_iter()
            .flatten()
            .fold(self.heartbeat_at + timing.heartbeat, BootInstant::min)
    }
}
