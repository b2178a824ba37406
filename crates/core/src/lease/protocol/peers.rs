//! Tracks the heartbeats of other members, to decide when to join and which to evict.

use std::{collections::BTreeMap, time::Duration};

use super::{
    document::{GroupState, Member, UniqueId},
    timing::Timing,
};
use crate::util::clock::BootInstant;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Peers {
    replied_at: Option<BootInstant>,
    pub heartbeats: BTreeMap<UniqueId, PeerHeartbeat>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct PeerHeartbeat {
    heartbeat: u64,
    /// When the first reply with this counter value arrived, on the local clock.
    pub since: BootInstant,
    lease: Duration,
}

impl PeerHeartbeat {
    /// Returns when the peer may be evicted: after its own lease or ours, whichever is longer.
    fn expires_at(&self, timing: &Timing) -> BootInstant {
        self.since + self.lease.max(timing.lease)
    }
}

impl Peers {
    /// Records when each peer's counter last changed. A long gap between replies restarts all
    /// timers, because the same outage may have blocked the peers.
    pub(crate) fn observe<'a>(
        &mut self,
        now: BootInstant,
        peers: impl Iterator<Item = &'a Member>,
        timing: &Timing,
    ) {
        let mut previous = std::mem::take(&mut self.heartbeats);
        let last = self.replied_at.replace(now);
        if last.is_some_and(|last| now.duration_since(last) > timing.stop_after) {
            previous.clear();
        }

        for member in peers {
            let since = match previous.get(&member.id) {
                Some(peer) if peer.heartbeat == member.heartbeat => peer.since,
                _ => now,
            };
            let peer = PeerHeartbeat {
                heartbeat: member.heartbeat,
                since,
                lease: member.lease,
            };
            self.heartbeats.insert(member.id.clone(), peer);
        }
    }

    pub(crate) fn is_expired(&self, id: &str, now: BootInstant, timing: &Timing) -> bool {
        self.heartbeats
            .get(id)
            .is_some_and(|peer| now >= peer.expires_at(timing))
    }

    pub(crate) fn next_expiry(&self, timing: &Timing) -> Option<BootInstant> {
        self.heartbeats
            .values()
            .map(|peer| peer.expires_at(timing))
            .min()
    }
}

/// What a joiner has read so far. See "Admission" in the [parent module](super).
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Admission {
    pub peers: Peers,
    /// The members of the first read whose counters have not changed since. `None` before it.
    silent: Option<BTreeMap<UniqueId, u64>>,
}

impl Admission {
    /// Applies the result of a read. Returns `true` if the joiner may enter.
    pub(crate) fn observe(
        &mut self,
        now: BootInstant,
        document: &GroupState,
        timing: &Timing,
    ) -> bool {
        self.peers.observe(now, document.members.iter(), timing);

        let silent = self.silent.get_or_insert_with(|| {
            document
                .members
                .iter()
                .map(|member| (member.id.clone(), member.heartbeat))
                .collect()
        });

        silent.retain(|id, heartbeat| {
            document
                .member(id)
                .is_some_and(|member| member.heartbeat == *heartbeat)
        });

        silent
            .keys()
            .all(|id| self.peers.is_expired(id, now, timing))
    }
}
