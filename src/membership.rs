//! Which replica delivers which lanes: the agreement of `slots.rs` as a pure state machine.
//!
//! Nothing here reads a clock or a socket. The host calls [`Protocol::step`] with the time on its own monotonic
//! clock and with what happened; out come requests to the store, orders to the host, and what it owns until when.

mod assignment;
mod document;
mod request;
mod state;
mod timing;

// Built with optimisations by tests/model: `cargo test --lib model::`.
#[cfg(all(test, feature = "model-check"))]
mod model;
#[cfg(test)]
mod tests;

pub use assignment::{Assignment, IdleReason, Output, Ownership};
pub use document::{Epoch, GroupState, Member, PROTOCOL_VERSION, Route, Routes, UniqueId};
pub use request::{Request, Response};
pub use timing::Timing;

use crate::model::clock::BootInstant;
use document::IdGenerator;
use state::Membership;

/// What happens to a member.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Input {
    /// Time has passed.
    Tick,
    /// What came of the request of this number. Any but the one awaited is ignored.
    Reply { request_id: u64, response: Response },
    /// A look at the document showed that something else than a beat changed, or it was the first.
    Changed,
    /// The host holds nothing any more: everything in flight was resolved or cut since this order was given.
    Drained { revocation: u64 },
    /// The host serves these routes from now on.
    SetRoutes(Routes),
    /// The host's clock cannot be trusted over the last while (the wall clock ran ahead of it by a beat).
    ClockJump,
    /// Let go of everything and leave the group.
    Leave,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Protocol {
    timing: Timing,
    ids: IdGenerator,
    routes: Routes,
    now: BootInstant,
    state: State,
    holding: Holding,
    /// Send of the last acknowledged beat or join: ownership is counted from here. It outlives the membership, so
    /// that what is still held of it is cut in time. A creation sets it too, to no effect: the wait is longer.
    renewed_at: Option<BootInstant>,
    /// The request without a reply, which is the last one, and when it was sent.
    in_flight: Option<(BootInstant, Request)>,
    leaving: bool,
    /// After a failure, nothing is sent before this.
    retry_at: BootInstant,
    last_request: u64,
    last_revocation: u64,
    assignment: Assignment,
    outputs: Vec<Output>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum State {
    /// Not in a document, and this is the next thing to try.
    Outside(JoinStep),
    Member(Membership),
    /// Has left for good.
    Left,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum JoinStep {
    Read,
    Create,
    Join,
    Standby {
        protocol: u32,
        retry_at: BootInstant,
    },
}

/// What the host may have in its hands: between the first hand-over in an epoch and the word that all of it is let go.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
enum Holding {
    /// Nothing, of any epoch. Only now may an epoch be acknowledged or a document joined.
    #[default]
    Nothing,
    /// Lanes of this epoch.
    Lanes(Epoch),
    /// It has been told to let go by the last order, and has not said that it has.
    Releasing { abort: bool },
}

impl Holding {
    fn is_empty(&self) -> bool {
        *self == Holding::Nothing
    }
}

impl Protocol {
    /// `process` is a name drawn anew at every start. The first request comes from the first step.
    pub fn new(process: &str, routes: Routes, timing: Timing, now: BootInstant) -> Protocol {
        Protocol {
            timing,
            ids: IdGenerator::new(process),
            routes,
            now,
            state: State::Outside(JoinStep::Read),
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

    /// The only way in. Time first, then what came, then what follows from both.
    pub fn step(&mut self, now: BootInstant, input: Input) -> Vec<Output> {
        self.now = self.now.max(now);
        self.check_timeouts();
        let refreshed = self.handle_input(input);
        self.reconcile();
        self.send_next(refreshed);
        self.emit_assignment();
        std::mem::take(&mut self.outputs)
    }

    /// As it was last told to the host.
    #[cfg(test)]
    pub fn assignment(&self) -> &Assignment {
        &self.assignment
    }

    /// The routes that the host serves, as it said last.
    pub fn routes(&self) -> &Routes {
        &self.routes
    }

    /// The document as last acknowledged, for whoever wants to report on the group.
    pub fn group(&self) -> Option<&GroupState> {
        match &self.state {
            State::Member(member) => member.group.as_ref(),
            State::Outside(_) | State::Left => None,
        }
    }

    /// The id it has in that document, or may have.
    pub fn member_id(&self) -> Option<&UniqueId> {
        match &self.state {
            State::Member(member) => Some(&member.id),
            State::Outside(_) | State::Left => None,
        }
    }

    /// From when on nothing may be in flight of what the host holds; none where it holds nothing, or that has passed.
    pub fn abort_deadline(&self) -> Option<BootInstant> {
        match self.holding {
            Holding::Nothing => None,
            Holding::Lanes(_) | Holding::Releasing { .. } => self.abort_at(),
        }
    }

    /// Nothing is owned, held or asked for ever again.
    pub fn has_left(&self) -> bool {
        self.state == State::Left
    }

    /// When the next tick is needed, if nothing else comes before.
    pub fn next_tick(&self) -> BootInstant {
        let request_at = match (&self.in_flight, &self.state) {
            (Some((sent_at, _)), _) => Some(*sent_at + self.timing.timeout),
            (None, State::Outside(JoinStep::Standby { retry_at, .. })) => Some(*retry_at),
            (None, State::Outside(_)) => self.holding.is_empty().then_some(self.retry_at),
            (None, State::Member(member)) => {
                Some(member.next_tick(self.now, &self.timing).max(self.retry_at))
            }
            (None, State::Left) => None,
        };
        let deadlines = [self.stop_at(), self.abort_at()]
            .into_iter()
            .flatten()
            .filter(|at| *at > self.now);
        deadlines
            .chain(request_at)
            .min()
            .unwrap_or(self.now + self.timing.heartbeat)
            .max(self.now + self.timing.retry_delay / 16)
    }

    fn stop_at(&self) -> Option<BootInstant> {
        Some(self.renewed_at? + self.timing.stop_after)
    }

    fn abort_at(&self) -> Option<BootInstant> {
        Some(self.renewed_at? + self.timing.abort_after)
    }

    fn check_timeouts(&mut self) {
        let sent_at = self.in_flight.as_ref().map(|(sent_at, _)| *sent_at);
        if sent_at.is_some_and(|sent_at| self.now >= sent_at + self.timing.timeout) {
            self.on_no_reply();
        }
        if self.abort_at().is_some_and(|at| self.now >= at) {
            self.expire_lease();
        }
    }

    /// Too long without an acknowledged beat: whatever is held is cut, and this epoch is not owned again.
    fn expire_lease(&mut self) {
        self.renewed_at = None;
        if let State::Member(member) = &mut self.state {
            member.lease_expired = member.group.is_some();
        }
        self.revoke(true);
    }

    fn on_no_reply(&mut self) {
        self.in_flight = None;
        if let State::Member(member) = &mut self.state {
            member.needs_refresh = true;
        }
    }

    /// Answers whether a document was learnt just now.
    fn handle_input(&mut self, input: Input) -> bool {
        match input {
            Input::Tick => {}
            Input::Reply {
                request_id,
                response,
            } => return self.on_reply(request_id, response),
            Input::Changed => self.on_changed(),
            Input::Drained { revocation } => {
                if revocation == self.last_revocation
                    && matches!(self.holding, Holding::Releasing { .. })
                {
                    self.holding = Holding::Nothing;
                }
            }
            Input::SetRoutes(routes) => self.routes = routes,
            // As if a lapse had just been noticed; and what is under way may be older than it seems.
            Input::ClockJump => {
                self.on_no_reply();
                self.expire_lease();
            }
            Input::Leave => self.leaving = true,
        }
        false
    }

    fn on_reply(&mut self, request_id: u64, response: Response) -> bool {
        let Some((sent_at, request)) = self.in_flight.take_if(|_| request_id == self.last_request)
        else {
            return false;
        };
        match response {
            Response::Written(document) => return self.on_written(sent_at, &request, document),
            Response::Unmatched => self.on_unmatched(&request),
            Response::Found(_) => self.state = State::Outside(JoinStep::Join),
            Response::Incompatible(protocol) => {
                let retry_at = self.now + self.timing.heartbeat;
                self.state = State::Outside(JoinStep::Standby { protocol, retry_at });
            }
            Response::Missing => self.state = State::Outside(JoinStep::Create),
            Response::Failed => {
                self.on_no_reply();
                self.retry_at = self.now + self.timing.retry_delay;
            }
        }
        false
    }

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

    /// The document we were in is not there any more. The deadline is, and moves no further.
    fn reset(&mut self) {
        self.state = State::Outside(JoinStep::Read);
    }

    fn on_changed(&mut self) {
        match &mut self.state {
            State::Member(member) => member.change_pending = true,
            State::Outside(JoinStep::Standby { retry_at, .. }) => *retry_at = self.now,
            State::Outside(_) | State::Left => {}
        }
    }

    /// Compares what is held with what the document grants.
    fn reconcile(&mut self) {
        match &self.state {
            State::Member(member) if !self.leaving => {
                let Some(current) = member.group.as_ref().map(|group| &group.epoch) else {
                    return;
                };
                let is_granted = self.renewed_at.is_some() && member.granted_epoch().is_some();
                match &self.holding {
                    Holding::Nothing if is_granted => {
                        self.holding = Holding::Lanes(current.clone())
                    }
                    Holding::Lanes(held) if held != current => self.revoke(false),
                    Holding::Nothing | Holding::Lanes(_) | Holding::Releasing { .. } => {}
                }
            }
            State::Member(_) | State::Outside(_) | State::Left => self.revoke(false),
        }
    }

    fn revoke(&mut self, abort: bool) {
        match self.holding {
            Holding::Lanes(_) => self.last_revocation += 1,
            // An order to let go may become one to cut, and never the other way round.
            Holding::Releasing { abort: false } if abort => {}
            Holding::Nothing | Holding::Releasing { .. } => return,
        }
        let revocation = self.last_revocation;
        self.holding = Holding::Releasing { abort };
        self.outputs.push(if abort {
            Output::Abort { revocation }
        } else {
            Output::Drain { revocation }
        });
    }

    /// Asks the store for at most one thing. `fresh`: a document was learnt just now.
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
            let request_id = self.last_request;
            self.outputs.push(Output::Send {
                request_id,
                request,
            });
        }
    }

    fn must_leave(&self) -> bool {
        matches!(&self.state, State::Member(member) if member.may_leave())
    }

    /// From outside. A join says "I have stood down", so nothing may be held.
    fn join_request(&mut self, step: JoinStep) -> Option<Request> {
        if !self.holding.is_empty() || self.leaving {
            return None;
        }
        match step {
            JoinStep::Standby { retry_at, .. } if self.now < retry_at => return None,
            JoinStep::Read | JoinStep::Standby { .. } => return Some(Request::Read),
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
        self.state = State::Member(Membership::new(member.id.clone(), self.now));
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

    /// As a member: a beat that is due comes before all else, and evicting before acknowledging, which it would undo.
    fn member_request(&mut self, refreshed: bool) -> Option<Request> {
        let (now, timing) = (self.now, &self.timing);
        let State::Member(member) = &mut self.state else {
            return None;
        };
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
            let (id, heartbeat, epoch) = (other.id.clone(), other.heartbeat, epoch.clone());
            return Some(Request::Evict {
                id,
                heartbeat,
                epoch,
                nonce: self.ids.next_id(),
            });
        }
        let may_change = !member.needs_refresh && !self.leaving;
        if may_change && let Some(epoch) = member.epoch_to_renew(&self.routes) {
            let (id, epoch, routes) = (member.id.clone(), epoch.clone(), self.routes.clone());
            return Some(Request::Renew {
                id,
                epoch,
                routes,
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
        member
            .refresh_due(now, timing)
            .then(|| member.start_heartbeat(now))
    }

    /// Tells the host what it owns, derived anew from everything known at every step.
    fn emit_assignment(&mut self) {
        let assignment = self.compute_assignment();
        if assignment != self.assignment {
            self.assignment = assignment.clone();
            self.outputs.push(Output::Assigned(assignment));
        }
    }

    fn compute_assignment(&self) -> Assignment {
        let member = match &self.state {
            _ if self.leaving => return Err(IdleReason::Left),
            State::Left => return Err(IdleReason::Left),
            State::Outside(JoinStep::Standby { protocol, .. }) => {
                return Err(IdleReason::Incompatible(*protocol));
            }
            State::Outside(_) => return Err(IdleReason::Joining),
            State::Member(member) => member,
        };
        let group = member.group.as_ref().ok_or(IdleReason::Joining)?;
        if member.is_waiting() {
            return Err(IdleReason::Waiting);
        }
        let until = self.stop_at().ok_or(IdleReason::LeaseExpired)?;
        let epoch = member.granted_epoch().ok_or(IdleReason::Rebalancing)?;
        match &self.holding {
            Holding::Lanes(held) if held == epoch && self.now < until => {}
            Holding::Lanes(held) if held == epoch => return Err(IdleReason::LeaseExpired),
            Holding::Lanes(_) | Holding::Releasing { .. } | Holding::Nothing => {
                return Err(IdleReason::Draining);
            }
        }
        // Routes the document lists for us but the host no longer serves are nobody's until the next epoch.
        let slots = group.slots(&member.id, &self.routes);
        if slots.is_empty() {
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
