//! What a member knows of its document, and what it owes it.

use std::collections::BTreeMap;
use std::time::Duration;

use super::document::{Epoch, GroupState, Member, Routes, UniqueId};
use super::request::Request;
use super::timing::Timing;
use crate::model::clock::BootInstant;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Membership {
    pub id: UniqueId,
    /// The last acknowledged reply; none while it is unknown whether the join or creation took place.
    pub group: Option<GroupState>,
    /// Receipt of the first reply that showed our own `seen` absent.
    waiting_since: Option<BootInstant>,
    /// No beat was acknowledged until everything had to be cut, and no reply has come since.
    pub lease_expired: bool,
    /// The epoch in which we came back after a lapse, or found ourselves although our join was never answered. What it
    /// says about the others may be as old as our silence: it is not owned, and has to be renewed.
    stale_epoch: Option<Epoch>,
    /// When the last acknowledged reply came.
    replied_at: Option<BootInstant>,
    /// How long each other member has stood still.
    peers: BTreeMap<UniqueId, PeerHeartbeat>,
    /// When the last beat (or join) was sent, answered or not.
    heartbeat_at: BootInstant,
    /// The next thing to send is a beat, due or not.
    pub needs_refresh: bool,
    /// A hint came since the last beat was sent.
    pub change_pending: bool,
}

/// The beat of a member that stands still, by receipt times on this machine's own clock.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct PeerHeartbeat {
    heartbeat: u64,
    /// Receipt of the first reply that showed this beat.
    since: BootInstant,
    /// What the member says it may own lanes for.
    lease: Duration,
}

impl PeerHeartbeat {
    /// When the member may be given up, if it does not move: a lease of its own after that, and one of ours at the least.
    fn expires_at(&self, timing: &Timing) -> BootInstant {
        self.since + self.lease.max(timing.lease)
    }
}

/// This is not the document we were in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct MembershipLost;

impl Membership {
    pub fn new(id: UniqueId, now: BootInstant) -> Membership {
        Membership {
            id,
            group: None,
            waiting_since: None,
            lease_expired: false,
            stale_epoch: None,
            replied_at: None,
            peers: BTreeMap::new(),
            heartbeat_at: now,
            needs_refresh: false,
            change_pending: false,
        }
    }

    /// Takes in the document of an acknowledged write of ours. `beaten`: that write was a beat.
    pub fn observe(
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
        self.waiting_since = self
            .waiting_since
            .or(Some(now))
            .filter(|_| entry.acked_epoch.is_none());
        self.track_peers(now, &document, timing);
        let adopted = is_heartbeat && self.group.is_none();
        if self.lease_expired || adopted {
            self.stale_epoch = Some(document.epoch.clone());
            self.lease_expired = false;
        } else if self.stale_epoch.as_ref() != Some(&document.epoch) {
            self.stale_epoch = None;
        }
        self.group = Some(document);
        Ok(())
    }

    /// Notes who stands still. After a gap in which nothing may be started any more, every lease starts anew: what kept us from the
    /// store may have kept the others from it too.
    fn track_peers(&mut self, now: BootInstant, document: &GroupState, timing: &Timing) {
        let mut previous = std::mem::take(&mut self.peers);
        let last = self.replied_at.replace(now);
        if last.is_some_and(|last| now.duration_since(last) > timing.stop_after) {
            previous.clear();
        }
        let members = document.members.iter();
        for member in members.filter(|member| member.id != self.id) {
            let (heartbeat, lease) = (member.heartbeat, member.lease);
            let since = match previous.get(&member.id) {
                Some(peer) if peer.heartbeat == heartbeat => peer.since,
                _ => now,
            };
            let peer = PeerHeartbeat {
                heartbeat,
                since,
                lease,
            };
            self.peers.insert(member.id.clone(), peer);
        }
    }

    /// Never back: a lower epoch, the same one with other members, another one of the same number, or our own beat
    /// set back, is another document or an older copy of ours.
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

    /// The epoch whose lanes are ours as far as the document goes: every member has seen it, and we were
    /// there.
    pub fn granted_epoch(&self) -> Option<&Epoch> {
        let group = self.group.as_ref()?;
        (group.is_stable() && !self.lease_expired && self.stale_epoch.is_none())
            .then_some(&group.epoch)
    }

    /// A member without `seen` may not leave: whoever it kept waiting for has to be waited for still.
    pub fn may_leave(&self) -> bool {
        self.own_entry()
            .is_some_and(|entry| entry.acked_epoch.is_some())
    }

    pub fn is_waiting(&self) -> bool {
        self.waiting_since.is_some()
    }

    /// A member to evict: the first, in array order, whose beat is a lease old. To be asked only right after a reply was learnt.
    pub fn expired_peer(&self, now: BootInstant, timing: &Timing) -> Option<(&Member, &Epoch)> {
        let group = self.group.as_ref()?;
        let expired = group.members.iter().find(|member| {
            let peer = self.peers.get(&member.id);
            peer.is_some_and(|peer| now >= peer.expires_at(timing))
        });
        Some((expired?, &group.epoch))
    }

    /// The document is not what we want of it: our routes are others, or its epoch is one to renew.
    pub fn epoch_to_renew(&self, routes: &Routes) -> Option<&Epoch> {
        let group = self.group.as_ref()?;
        let entry = group.member(&self.id)?;
        (self.stale_epoch.is_some() || entry.routes != *routes).then_some(&group.epoch)
    }

    /// The epoch to acknowledge, once nothing is held of any other.
    pub fn epoch_to_ack(&self, now: BootInstant, timing: &Timing) -> Option<&Epoch> {
        let group = self.group.as_ref()?;
        let is_acked = group.member(&self.id)?.acked_epoch.as_ref() == Some(&group.epoch);
        // Only a creator waits.
        let waited = self
            .waiting_since
            .is_none_or(|since| now >= since + timing.lease);
        (!is_acked && waited).then_some(&group.epoch)
    }

    pub fn heartbeat_due(&self, now: BootInstant, timing: &Timing) -> bool {
        now >= self.heartbeat_at + timing.heartbeat
    }

    /// When to look again, due or not: a write of ours matched nothing, or a hint came, or somebody's lease runs out in our eyes.
    fn refresh_at(&self, now: BootInstant, timing: &Timing) -> Option<BootInstant> {
        let members = self.group.as_ref().map_or(0, |group| group.members.len());
        let immediate = self.needs_refresh.then_some(now);
        let debounced = self
            .change_pending
            .then(|| self.heartbeat_at + timing.debounce(members));
        let expiry = self
            .peers
            .values()
            .map(|peer| peer.expires_at(timing))
            .min();
        [immediate, debounced, expiry].into_iter().flatten().min()
    }

    /// Whether that is now.
    pub fn refresh_due(&self, now: BootInstant, timing: &Timing) -> bool {
        self.refresh_at(now, timing).is_some_and(|at| now >= at)
    }

    pub fn start_heartbeat(&mut self, now: BootInstant) -> Request {
        self.heartbeat_at = now;
        self.needs_refresh = false;
        self.change_pending = false;
        Request::Heartbeat {
            id: self.id.clone(),
        }
    }

    /// When there is something to do, if no reply and no hint comes before.
    pub fn next_tick(&self, now: BootInstant, timing: &Timing) -> BootInstant {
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
