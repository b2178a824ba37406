//! The lease protocol that assigns lanes to instances, as a state machine without I/O.
//!
//! The host (`lease::member`) calls [`Protocol::step`] with its monotonic time and an input. The
//! step returns store requests, revocations and the current assignment.
//!
//! - **Safety:** at most one member of a group holds a given lane of a route at any time.
//! - **Liveness:** once faults stop, every lane of every served route gets an owner.
//!
//! Safety wins: a member that cannot prove ownership owns nothing. It still writes and delivers its
//! own new rows, but does not poll.
//!
//! # Protocol
//!
//! A group is stored as one document: its member list and its epoch (number and nonce). See the
//! [glossary](crate::glossary) for these terms. Every change to the list or to a member's routes
//! starts a new epoch. Slots follow from the list, so members in the same epoch never overlap.
//! Between epochs:
//!
//! **A member owns its lanes of epoch E only while every member of E has acknowledged E, and only
//! until a deadline on its own clock.** A member acknowledges E (`ackedEpoch == E`) only after it
//! has released all lanes of other epochs. A join includes an acknowledgement, so the same
//! precondition applies. The deadline fences evicted members, which never acknowledge.
//!
//! ```text
//! outside ─ read ─┬─ missing: create, wait one lease ─┬─▶ member ◀─────────────┐
//!    ▲            └─ found: watch, join ──────────────┘     │ all acked        │ ack
//!    │                                                      ▼                  │
//!    └─ drain ◀── document dropped or rolled back ─────── owner ─ new epoch ─▶ drain
//!                                                           │                  ▲
//!                                                           └─ expired: renew ─┘
//! ```
//!
//! With heartbeat interval H, an owner starts no sends after 2 H without an acknowledged heartbeat.
//! After 2.5 H its lease expires and it aborts in-flight sends. Peers may evict it after 3 H (one
//! lease; the longer one if their intervals differ). The owner counts from when it *sent* its last
//! acknowledged heartbeat. A peer counts from when it *received* the first reply with that counter.
//!
//! # Admission
//!
//! A dead member never acknowledges, so a new epoch stalls the group until it is evicted. If every
//! restart of a crash-looping process joined at once, the group would always hold such a member.
//!
//! **A joiner enters only once every member of its first read has sent a heartbeat, is gone, or has
//! been silent for a lease.** That takes one heartbeat in a healthy group. It never takes much more
//! than one lease, because the joiner does not wait for later members. The eviction timers start
//! with these reads, so a joiner that finds only dead members takes over after one lease.
//!
//! # Changing the interval
//!
//! The host may change H at any time, as it does while the store is slow. Like its routes, a
//! member's lease is stored in the document and changes only with the epoch.
//!
//! **A member owns no epoch that stores a shorter lease than it uses.** A shorter H applies to its
//! deadlines at once. A longer one expires its lease, because a delayed renewal could still store
//! the shorter lease in the current epoch.
//!
//! # Assumptions
//!
//! - **Store:** writes to one document are atomic, and durable once a majority acknowledges them.
//!   Only replies to a member's own acknowledged writes grant lanes. Reads choose between create,
//!   join and standby, and start eviction timers: a stale counter fails the eviction's filter.
//!   Change hints only trigger an earlier heartbeat.
//! - **Network:** requests may be lost, delayed or duplicated, and may outlive their sender. The
//!   write filters make this harmless to safety. Replies later than 0.75 H are ignored.
//! - **Clocks** need not agree, but their rates differ by at most 20% (3 H against 2.5 H).
//! - **Host:** it checks the deadline before every send, reports `Drained` only when it holds
//!   nothing, and uses a new process id at every start. A paused host may still finish its current
//!   call, and its client may flush what it had already queued.
//! - **The document** may be dropped at any time. It may be restored from a backup that is older
//!   than one lease, provided that a member in the backup is still in the group.
//!
//! # Recovery rules
//!
//! - **Lease expired:** the first epoch observed afterwards may be stale. The member *renews* it
//!   instead of owning it: it starts a new epoch, which all members must acknowledge. Before 2.5 H
//!   no peer can have evicted it, so it resumes its epoch.
//! - **Clock jump:** handled as an expiry, and the in-flight request counts as unanswered.
//! - **Unanswered join:** a heartbeat under the new id shows whether the join was applied. If so,
//!   the member renews, as after an expiry.
//! - **Rollback:** a lower epoch, the same number with another nonce or member list, a missing own
//!   entry or a regressed own heartbeat counter means that the document was replaced. The member
//!   stops extending its deadline, drains, and joins under a new id.
//! - **Creation:** owners under a dropped document may still be active. The creator has no
//!   `ackedEpoch` and waits one lease to acknowledge. It must not leave, which would end the wait.
//! - **New sink:** it has had no owner, so the relay stores a group without members just before it
//!   first registers the sink. Nobody is its creator, and the first joiner owns its lanes at once.
//! - **Unknown `protocol`:** every write filters on the version. The member re-reads every H.
//! - **Writes applied without a majority:** the member looks alive but owns nothing. After one
//!   lease the host stops sending for long enough to be evicted.
//!
//! # Safety argument
//!
//! Suppose that A holds lanes of epoch E while B owns lanes of a later epoch F.
//!
//! 1. *A is a member of F.* B has observed A's `ackedEpoch == F`. Only A's ack or join writes that,
//!    and an ack names F by number and nonce, however late it is applied. A sent it while holding
//!    nothing and has owned no older epoch since. So A does not hold lanes of E.
//! 2. *A left.* A sends `Leave` only while holding nothing.
//! 3. *A was evicted.* The eviction matched a heartbeat counter that the evictor had received at
//!    least one lease earlier. A sent all its acknowledged heartbeats before that receipt, so its
//!    abort deadline has passed. A later heartbeat either makes the eviction's filter fail or,
//!    after an expiry, makes A renew first. A pause that the evictor's clock missed only lengthens
//!    the wait.
//! 4. *E belongs to a dropped document.* No epoch of the new document is stable until its creator
//!    acknowledges or is evicted, and both take one lease. A's heartbeats match nothing in the
//!    meantime, so its lease expires.
//! 5. *F belongs to a restored backup.* A member with an acknowledged write since the backup sees
//!    the rollback and abandons its id, which never acknowledges again and takes one lease to
//!    evict. Any other member has an expired lease and renews. That new epoch needs the
//!    acknowledgement, or the eviction, of a member of the first kind.
//!
//! Liveness: silent members are evicted after one lease, drained members acknowledge at once, and a
//! creator waits one lease. The model checks that all lanes are owned within 8 H of the last fault.
//!
//! # Counterexamples
//!
//! The model finds two owners when one of these rules is removed (`model_tests/mutations.rs`).
//!
//! - *Renewal after expiry.* A pauses and a backup is taken. B evicts A and owns all lanes. The
//!   backup is restored, and A wakes to find a stable epoch. Both own until B's next heartbeat.
//! - *Monotonic own counter.* A is silent for 2 H, then sends a heartbeat. A backup from the start
//!   of the silence is restored. B reads the counter it has watched for a lease and evicts A.
//! - *The nonce.* A and B own lanes of epoch 2 and the document is dropped. A duplicate of A's
//!   create makes a new one, C's join starts another epoch 2, and a duplicate of A's ack completes
//!   it. C owns lanes that B still owns.
//!
//! Given renewal, safety does not need the eviction's counter filter, nor that a heartbeat never
//! re-adds a member to an existing document. The filters stay: one prevents evicting a live member,
//! the other recreating a dropped document without the wait.
//!
//! # Not covered
//!
//! - A backup taken while all its members were silent and restored after all were replaced, if one
//!   of them wakes within 2 H of the restore. It cannot tell this from a primary election, and a
//!   fix would add 2.5 H to every election that expires a whole group.
//! - A dropped document whose sink looks new to a starting instance, because the registry was
//!   dropped too, or was read before the sink was registered. The former owners may repeat its
//!   deliveries until their next heartbeat, and at most for a lease.
//! - Any other loss of a majority-acknowledged write.
//! - A document dropped or restored while members use different intervals: a process waits only for
//!   its own lease and for those in the document.
//! - A restore while a deposed primary answers a joiner's reads with the counters of that backup.

mod assignment;
mod document;
mod peers;
mod request;
mod state;
mod timing;

// Built with optimisations by tests/model: `cargo test --package membership-model`.
#[cfg(all(test, feature = "model-check"))]
mod model_tests;
#[cfg(test)]
mod tests;

pub use assignment::{Assignment, IdleReason, Output, Ownership};
pub use document::{Epoch, GroupState, Member, PROTOCOL_VERSION, Route, Routes, UniqueId};
pub use request::{Request, Response};
pub use timing::Timing;

use crate::util::clock::BootInstant;
use document::IdGenerator;
use peers::Admission;
use state::Membership;

/// The retry delay divided by this is the shortest time between ticks, so the host never spins.
const MIN_TICK_DIVISOR: u32 = 16;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Input {
    Tick,
    /// The response to a request. Ignored unless that request is still in flight.
    Reply {
        request_id: u64,
        response: Response,
    },
    /// A hint that the document changed, ignoring heartbeats, or was polled for the first time.
    Changed,
    /// The host has finished or aborted all work that this revocation covers.
    Drained {
        revocation: u64,
    },
    SetRoutes(Routes),
    /// Changes the heartbeat interval, which starts a new epoch.
    SetTiming(Timing),
    /// The wall clock jumped ahead by a heartbeat interval, so the host may have been suspended.
    ClockJump,
    /// Release all lanes and leave the group.
    Leave,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Protocol {
    timing: Timing,
    ids: IdGenerator,
    routes: Routes,
    now: BootInstant,
    state: State,
    /// Empty unless this process is waiting to join.
    admission: Admission,
    holding: Holding,
    /// When the last acknowledged heartbeat, join or create was sent. Deadlines count from here. It
    /// outlives the membership, so that remaining work is still aborted in time.
    renewed_at: Option<BootInstant>,
    /// The unanswered request, if any, and when it was sent.
    in_flight: Option<(BootInstant, Request)>,
    leaving: bool,
    retry_at: BootInstant,
    last_request: u64,
    last_revocation: u64,
    assignment: Assignment,
    outputs: Vec<Output>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum State {
    /// Not a member. Holds the next step towards joining.
    Outside(JoinStep),
    Member(Membership),
    Left,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum JoinStep {
    Read,
    Create,
    /// Not admitted yet.
    Watch {
        retry_at: BootInstant,
    },
    Join,
    Standby {
        protocol: u32,
        retry_at: BootInstant,
    },
}

/// The lanes in which the host may have work in flight.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
enum Holding {
    /// Acknowledging an epoch and joining are allowed only in this state.
    #[default]
    Nothing,
    Lanes(Epoch),
    /// The latest revocation is not yet confirmed by [`Input::Drained`].
    Releasing(RevokeMode),
}

/// What a revocation asks the host to do with its sends in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum RevokeMode {
    Drain,
    Abort,
}

impl Holding {
    fn is_empty(&self) -> bool {
        *self == Holding::Nothing
    }
}

impl Protocol {
    /// `process` must be unique to this process start. The first step issues the first request.
    pub fn new(process: &str, routes: Routes, timing: Timing, now: BootInstant) -> Protocol {
        Protocol {
            timing,
            ids: IdGenerator::new(process),
            routes,
            now,
            state: State::Outside(JoinStep::Read),
            admission: Admission::default(),
            holding: Holding::Nothing,
            renewed_at: None,
            in_flight: None,
            leaving: false,
            retry_at: now,
            last_request: 0,
            last_revocation: 0,
            assignment: Err(IdleReason::Joining),
            outputs: Vec::new(),
        }
    }

    /// Advances the time, applies `input`, and returns the outputs for the host to act on.
    pub fn step(&mut self, now: BootInstant, input: Input) -> Vec<Output> {
        self.now = self.now.max(now);
        self.check_timeouts();

        let refreshed = self.handle_input(input);
        self.reconcile();
        self.send_next(refreshed);
        self.emit_assignment();

        std::mem::take(&mut self.outputs)
    }

    #[cfg(test)]
    pub fn assignment(&self) -> &Assignment {
        &self.assignment
    }

    pub fn routes(&self) -> &Routes {
        &self.routes
    }

    pub(crate) fn timing(&self) -> Timing {
        self.timing
    }

    /// Returns the group document from the last acknowledged write.
    pub fn group(&self) -> Option<&GroupState> {
        match &self.state {
            State::Member(member) => member.group.as_ref(),
            State::Outside(_) | State::Left => None,
        }
    }

    /// Returns this member's id, even if its join is still unconfirmed.
    pub(crate) fn member_id(&self) -> Option<&UniqueId> {
        match &self.state {
            State::Member(member) => Some(&member.id),
            State::Outside(_) | State::Left => None,
        }
    }

    /// Returns when in-flight work must be aborted, or `None` if nothing is held or it has passed.
    pub(crate) fn abort_deadline(&self) -> Option<BootInstant> {
        match self.holding {
            Holding::Nothing => None,
            Holding::Lanes(_) | Holding::Releasing(_) => self.abort_at(),
        }
    }

    pub(crate) fn has_left(&self) -> bool {
        self.state == State::Left
    }

    /// Returns when the host must send [`Input::Tick`] if no other input arrives first.
    pub fn next_tick(&self) -> BootInstant {
        let deadlines = [self.stop_at(), self.abort_at()]
            .into_iter()
            .flatten()
            .filter(|at| *at > self.now);

        deadlines
            .chain(self.next_request_at())
            .min()
            .unwrap_or(self.now + self.timing.heartbeat)
            .max(self.now + self.timing.retry_delay / MIN_TICK_DIVISOR)
    }

    /// Returns when the request in flight times out, or else when the next one is due.
    fn next_request_at(&self) -> Option<BootInstant> {
        if let Some((sent_at, _)) = &self.in_flight {
            return Some(*sent_at + self.timing.timeout);
        }

        match &self.state {
            State::Outside(JoinStep::Watch { retry_at } | JoinStep::Standby { retry_at, .. }) => {
                Some(*retry_at)
            }
            State::Outside(_) => self.holding.is_empty().then_some(self.retry_at),
            State::Member(member) => {
                Some(member.next_tick(self.now, &self.timing).max(self.retry_at))
            }
            State::Left => None,
        }
    }

    fn stop_at(&self) -> Option<BootInstant> {
        Some(self.renewed_at? + self.timing.stop_after)
    }

    fn abort_at(&self) -> Option<BootInstant> {
        Some(self.renewed_at? + self.timing.abort_after)
    }

    fn check_timeouts(&mut self) {
        if let Some((sent_at, _)) = self.in_flight
            && self.now >= sent_at + self.timing.timeout
        {
            self.on_no_reply();
        }
        if self.abort_at().is_some_and(|at| self.now >= at) {
            self.expire_lease();
        }
    }

    /// Aborts all work and forces a renewal before lanes are owned again.
    fn expire_lease(&mut self) {
        self.renewed_at = None;
        if let State::Member(member) = &mut self.state {
            member.lease_expired = member.group.is_some();
        }
        self.revoke(RevokeMode::Abort);
    }

    fn set_timing(&mut self, timing: Timing) {
        if timing.lease > self.timing.lease {
            self.expire_lease();
        }
        self.timing = timing;
        self.check_timeouts();
    }

    fn on_no_reply(&mut self) {
        self.in_flight = None;
        if let State::Member(member) = &mut self.state {
            member.needs_refresh = true;
        }
    }

    /// Applies `input` to the state. Returns `true` if it was a reply with the current group
    /// document.
    fn handle_input(&mut self, input: Input) -> bool {
        match input {
            // Only time has passed, which `step` handles after every input.
            Input::Tick => {}
            Input::Reply {
                request_id,
                response,
            } => return self.on_reply(request_id, response),
            // A hint that the document has changed. It brings the next heartbeat forward.
            Input::Changed => {
                if let State::Member(member) = &mut self.state {
                    member.change_pending = true;
                }
            }
            // The host has ended its sends in the revoked lanes. Ignore the confirmation of an
            // older revocation, because a newer one is still in progress.
            Input::Drained { revocation } => {
                if revocation == self.last_revocation
                    && matches!(self.holding, Holding::Releasing(_))
                {
                    self.holding = Holding::Nothing;
                }
            }
            Input::SetRoutes(routes) => self.routes = routes,
            Input::SetTiming(timing) => self.set_timing(timing),
            // The host may have been suspended for an unknown time. Assume that the lease has
            // expired, and treat the in-flight request as unanswered.
            Input::ClockJump => {
                self.on_no_reply();
                self.expire_lease();
            }
            Input::Leave => self.leaving = true,
        }
        false
    }

    /// Applies the response to the request in flight. Returns `true` if it refreshed the document.
    fn on_reply(&mut self, request_id: u64, response: Response) -> bool {
        let Some((sent_at, request)) = self.in_flight.take_if(|_| request_id == self.last_request)
        else {
            return false;
        };

        match response {
            Response::Written(document) => return self.on_written(sent_at, &request, document),
            Response::Unmatched => self.on_unmatched(&request),
            Response::Found(document) => self.on_found(&document),
            Response::Incompatible(protocol) => {
                self.admission = Admission::default();
                let retry_at = self.now + self.timing.heartbeat;
                self.state = State::Outside(JoinStep::Standby { protocol, retry_at });
            }
            Response::Missing => {
                self.admission = Admission::default();
                self.state = State::Outside(JoinStep::Create);
            }
            Response::Failed => {
                self.on_no_reply();
                self.retry_at = self.now + self.timing.retry_delay;
            }
        }
        false
    }

    fn on_found(&mut self, document: &GroupState) {
        let step = if self.admission.observe(self.now, document, &self.timing) {
            JoinStep::Join
        } else {
            let retry_at = self.now + self.timing.retry_delay;
            JoinStep::Watch { retry_at }
        };
        self.state = State::Outside(step);
    }

    /// Applies an acknowledged write. Returns `true` if this process is still a member.
    fn on_written(
        &mut self,
        sent_at: BootInstant,
        request: &Request,
        document: GroupState,
    ) -> bool {
        if let Request::Leave { .. } = request {
            self.state = State::Left;
            return false;
        }

        let State::Member(member) = &mut self.state else {
            return false;
        };

        let is_heartbeat = matches!(request, Request::Heartbeat { .. });
        let result = member.observe(self.now, document, is_heartbeat, &self.timing);
        if result.is_err() {
            self.reset();
            return false;
        }

        if is_heartbeat || matches!(request, Request::Join { .. } | Request::Create(_)) {
            self.renewed_at = Some(sent_at);
        }
        true
    }

    fn on_unmatched(&mut self, request: &Request) {
        match request {
            Request::Read => {}
            Request::Heartbeat { .. } => self.reset(),
            Request::Create(_) | Request::Join { .. } => {
                self.reset();
                self.retry_at = self.now + self.timing.retry_delay;
            }
            Request::Ack { .. } | Request::Renew { .. } | Request::Evict { .. } => {
                self.on_no_reply()
            }
            Request::Leave { .. } => self.state = State::Left,
        }
    }

    /// Starts over after losing the membership. The current deadline stays but is not extended.
    fn reset(&mut self) {
        self.state = State::Outside(JoinStep::Read);
    }

    /// Acquires or revokes lanes to match the epoch that the document grants.
    fn reconcile(&mut self) {
        let member = match &self.state {
            State::Member(member) if !self.leaving => member,
            State::Member(_) | State::Outside(_) | State::Left => {
                return self.revoke(RevokeMode::Drain);
            }
        };
        let Some(GroupState { epoch, .. }) = &member.group else {
            return;
        };

        let is_granted = self.renewed_at.is_some() && member.granted_epoch(&self.timing).is_some();
        match &self.holding {
            Holding::Nothing if is_granted => self.holding = Holding::Lanes(epoch.clone()),
            Holding::Lanes(held) if held != epoch => self.revoke(RevokeMode::Drain),
            Holding::Nothing | Holding::Lanes(_) | Holding::Releasing(_) => {}
        }
    }

    fn revoke(&mut self, mode: RevokeMode) {
        match self.holding {
            Holding::Lanes(_) => self.last_revocation += 1,
            // A drain can escalate to an abort, but not the reverse.
            Holding::Releasing(RevokeMode::Drain) if mode == RevokeMode::Abort => {}
            Holding::Nothing | Holding::Releasing(_) => return,
        }

        let revocation = self.last_revocation;
        self.holding = Holding::Releasing(mode);
        self.outputs.push(match mode {
            RevokeMode::Drain => Output::Drain { revocation },
            RevokeMode::Abort => Output::Abort { revocation },
        });
    }

    /// Sends at most one request. `refreshed` is `true` if this step refreshed the document.
    fn send_next(&mut self, refreshed: bool) {
        if self.in_flight.is_some() || self.now < self.retry_at {
            return;
        }

        if self.leaving && self.holding.is_empty() && !self.must_leave() {
            self.state = State::Left;
        }

        let request = match self.state {
            State::Outside(step) => self.join_request(step),
            State::Member(_) => self.member_request(refreshed),
            State::Left => None,
        };

        if let Some(request) = request {
            self.last_request += 1;
            self.in_flight = Some((self.now, request.clone()));
            self.outputs.push(Output::Send {
                request_id: self.last_request,
                request,
            });
        }
    }

    fn must_leave(&self) -> bool {
        matches!(&self.state, State::Member(member) if member.may_leave())
    }

    /// Returns the request for `step`, if it is due. A join or create makes this process an
    /// unconfirmed member under a new id.
    fn join_request(&mut self, step: JoinStep) -> Option<Request> {
        // A join acknowledges the epoch it starts, so it must wait until all earlier lanes are
        // released. A process that is leaving does not join at all.
        if !self.holding.is_empty() || self.leaving {
            return None;
        }

        match step {
            JoinStep::Read => return Some(Request::Read),
            // `Watch` waits for admission, and `Standby` for a group with another protocol version
            // to go away. Both re-read the document periodically.
            JoinStep::Watch { retry_at } | JoinStep::Standby { retry_at, .. } => {
                return (self.now >= retry_at).then_some(Request::Read);
            }
            JoinStep::Create | JoinStep::Join => {}
        }

        let member = Member {
            id: self.ids.next_id(),
            heartbeat: 0,
            acked_epoch: None,
            routes: self.routes.clone(),
            lease: self.timing.lease,
        };
        let nonce = self.ids.next_id();

        // Carry over the heartbeats observed before joining, so that the eviction timers go on.
        let peers = std::mem::take(&mut self.admission).peers;
        self.state = State::Member(Membership::new(member.id.clone(), peers, self.now));
        // The new id has no lease until one of its writes is acknowledged.
        self.renewed_at = None;

        Some(if step == JoinStep::Join {
            Request::Join { member, nonce }
        } else {
            Request::Create(GroupState {
                epoch: Epoch { number: 1, nonce },
                members: vec![member],
            })
        })
    }

    /// Returns the most urgent request of a member, if any is due.
    ///
    /// A due heartbeat has priority. Evictions precede acks, because they start a new epoch.
    /// They need a document that this step has `refreshed`, with current heartbeat counters.
    fn member_request(&mut self, refreshed: bool) -> Option<Request> {
        let now = self.now;
        let timing = &self.timing;
        let State::Member(member) = &mut self.state else {
            return None;
        };

        // Leave only once the host has released all lanes, because peers take them over at once.
        if self.leaving && self.holding.is_empty() {
            return Some(Request::Leave {
                id: member.id.clone(),
                nonce: self.ids.next_id(),
            });
        }

        if member.heartbeat_due(now, timing) {
            return Some(member.start_heartbeat(now));
        }

        if refreshed && let Some((other, epoch)) = member.expired_peer(now, timing) {
            return Some(Request::Evict {
                id: other.id.clone(),
                heartbeat: other.heartbeat,
                epoch: epoch.clone(),
                nonce: self.ids.next_id(),
            });
        }

        // A renewal or ack names the current epoch, which is uncertain after a failed write until
        // the document is refreshed. A renewal starts a new epoch, if the current one may be stale
        // or stores outdated routes or an outdated lease for this member.
        let may_change = !member.needs_refresh && !self.leaving;
        if may_change && let Some(epoch) = member.epoch_to_renew(&self.routes, timing) {
            return Some(Request::Renew {
                id: member.id.clone(),
                epoch: epoch.clone(),
                routes: self.routes.clone(),
                lease: timing.lease,
                nonce: self.ids.next_id(),
            });
        }

        if may_change
            && self.holding.is_empty()
            && let Some(epoch) = member.epoch_to_ack(now, timing)
        {
            return Some(Request::Ack {
                id: member.id.clone(),
                epoch: epoch.clone(),
            });
        }

        // If a change hint or a failed write calls for a fresh document, send a heartbeat early,
        // because its reply contains one.
        member
            .refresh_due(now, timing)
            .then(|| member.start_heartbeat(now))
    }

    fn emit_assignment(&mut self) {
        let assignment = self.compute_assignment();
        if assignment != self.assignment {
            self.assignment = assignment.clone();
            self.outputs.push(Output::Assigned(assignment));
        }
    }

    /// Returns the lanes that the host may use now, or the first reason why there are none.
    fn compute_assignment(&self) -> Assignment {
        if self.leaving {
            return Err(IdleReason::Left);
        }
        let member = match &self.state {
            State::Left => return Err(IdleReason::Left),
            // The group uses another protocol version.
            State::Outside(JoinStep::Standby { protocol, .. }) => {
                return Err(IdleReason::Incompatible(*protocol));
            }
            State::Outside(_) => return Err(IdleReason::Joining),
            State::Member(member) => member,
        };

        // There is no document until the join is confirmed. The creator of a group then waits one
        // lease, because owners under a dropped document may still be active.
        let group = member.group.as_ref().ok_or(IdleReason::Joining)?;
        if member.is_waiting() {
            return Err(IdleReason::Waiting);
        }

        // No send may start after `until`. An epoch is granted once all members have acknowledged
        // it.
        let until = self.stop_at().ok_or(IdleReason::LeaseExpired)?;
        let epoch = member
            .granted_epoch(&self.timing)
            .ok_or(IdleReason::Rebalancing)?;

        // The host may still have sends in flight in the lanes of an earlier epoch.
        if !matches!(&self.holding, Holding::Lanes(held) if held == epoch) {
            return Err(IdleReason::Draining);
        }
        if self.now >= until {
            return Err(IdleReason::LeaseExpired);
        }

        // A slot is this member's share of the lanes of one route. If it no longer serves a route,
        // that share stays unowned until the next epoch.
        let slots = group.slots(&member.id, &self.routes);
        if slots.is_empty() {
            // A member that serves routes but has no slot is spare: there are more members than
            // lanes.
            let is_serving = !self.routes.is_empty() && group.serves(&member.id);
            return Err(if is_serving {
                IdleReason::Spare
            } else {
                IdleReason::NoRoutes
            });
        }

        Ok(Ownership {
            epoch: epoch.clone(),
            slots: slots.into(),
            until,
        })
    }
}
