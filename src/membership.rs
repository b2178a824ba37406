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

pub use assignment::{Assignment, Output, Ownership, Reason};
pub use document::{Document, Epoch, Member, Name, PROTOCOL, Route, Routes};
pub use request::{Outcome, Request};
pub use timing::Timing;

use crate::model::clock::Moment;
use document::Names;
use state::Membership;

/// What happens to a member.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Input {
    /// Time has passed.
    Tick,
    /// What came of the request of this number. Any but the one awaited is ignored.
    Reply { number: u64, outcome: Outcome },
    /// A look at the document showed that something else than a beat changed, or it was the first.
    Hint,
    /// The host holds nothing any more: everything in flight was resolved or cut since this order was given.
    Drained { order: u64 },
    /// The host serves these routes from now on.
    Serve(Routes),
    /// The host's clock cannot be trusted over the last while (the wall clock ran ahead of it by a beat).
    Doubt,
    /// Let go of everything and leave the group.
    Leave,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Protocol {
    timing: Timing,
    names: Names,
    routes: Routes,
    now: Moment,
    place: Place,
    hold: Hold,
    /// Send of the last acknowledged beat or join: ownership is counted from here. It outlives the membership, so
    /// that what is still held of it is cut in time. A creation sets it too, to no effect: the wait is longer.
    alive: Option<Moment>,
    /// The request without a reply, which is the last one, and when it was sent.
    flight: Option<(Moment, Request)>,
    leaving: bool,
    /// After a failure, nothing is sent before this.
    quiet: Moment,
    requests: u64,
    orders: u64,
    told: Assignment,
    outputs: Vec<Output>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Place {
    /// Not in a document, and this is the next thing to try.
    Outside(Entry),
    Member(Membership),
    /// Has left for good.
    Gone,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Entry {
    Look,
    Create,
    Join,
    StandBy { protocol: u32, again: Moment },
}

/// What the host may have in its hands: between the first hand-over in an epoch and the word that all of it is let go.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
enum Hold {
    /// Nothing, of any epoch. Only now may an epoch be acknowledged or a document joined.
    #[default]
    Nothing,
    /// Lanes of this epoch.
    Lanes(Epoch),
    /// It has been told to let go by the last order, and has not said that it has.
    LettingGo { cut: bool },
}

impl Hold {
    fn is_nothing(&self) -> bool {
        *self == Hold::Nothing
    }
}

impl Protocol {
    /// `process` is a name drawn anew at every start. The first request comes from the first step.
    pub fn new(process: &str, routes: Routes, timing: Timing, now: Moment) -> Protocol {
        Protocol {
            timing,
            names: Names::new(process),
            routes,
            now,
            place: Place::Outside(Entry::Look),
            hold: Hold::Nothing,
            alive: None,
            flight: None,
            leaving: false,
            quiet: now,
            requests: 0,
            orders: 0,
            told: Err(Reason::Joining),
            outputs: Vec::new(),
        }
    }

    /// The only way in. Time first, then what came, then what follows from both.
    pub fn step(&mut self, now: Moment, input: Input) -> Vec<Output> {
        self.now = self.now.max(now);
        self.pass_time();
        let fresh = self.take(input);
        self.settle();
        self.ask(fresh);
        self.tell();
        std::mem::take(&mut self.outputs)
    }

    /// As it was last told to the host.
    #[cfg(test)]
    pub fn assignment(&self) -> &Assignment {
        &self.told
    }

    /// The routes that the host serves, as it said last.
    pub fn routes(&self) -> &Routes {
        &self.routes
    }

    /// The document as last acknowledged, for whoever wants to report on the group.
    pub fn known(&self) -> Option<&Document> {
        match &self.place {
            Place::Member(member) => member.known.as_ref(),
            Place::Outside(_) | Place::Gone => None,
        }
    }

    /// The id it has in that document, or may have.
    pub fn me(&self) -> Option<&Name> {
        match &self.place {
            Place::Member(member) => Some(&member.id),
            Place::Outside(_) | Place::Gone => None,
        }
    }

    /// From when on nothing may be in flight of what the host holds; none where it holds nothing, or that has passed.
    pub fn holds_until(&self) -> Option<Moment> {
        match self.hold {
            Hold::Nothing => None,
            Hold::Lanes(_) | Hold::LettingGo { .. } => self.cut_at(),
        }
    }

    /// Nothing is owned, held or asked for ever again.
    pub fn gone(&self) -> bool {
        self.place == Place::Gone
    }

    /// When the next tick is needed, if nothing else comes before.
    pub fn next(&self) -> Moment {
        let asking = match (&self.flight, &self.place) {
            (Some((sent, _)), _) => Some(*sent + self.timing.timeout),
            (None, Place::Outside(Entry::StandBy { again, .. })) => Some(*again),
            (None, Place::Outside(_)) => self.hold.is_nothing().then_some(self.quiet),
            (None, Place::Member(member)) => {
                Some(member.next(self.now, &self.timing).max(self.quiet))
            }
            (None, Place::Gone) => None,
        };
        let ends = [self.stop_at(), self.cut_at()]
            .into_iter()
            .flatten()
            .filter(|at| *at > self.now);
        ends.chain(asking)
            .min()
            .unwrap_or(self.now + self.timing.beat)
            .max(self.now + self.timing.pause / 16)
    }

    fn stop_at(&self) -> Option<Moment> {
        Some(self.alive? + self.timing.stop)
    }

    fn cut_at(&self) -> Option<Moment> {
        Some(self.alive? + self.timing.cut)
    }

    fn pass_time(&mut self) {
        let sent = self.flight.as_ref().map(|(sent, _)| *sent);
        if sent.is_some_and(|sent| self.now >= sent + self.timing.timeout) {
            self.unanswered();
        }
        if self.cut_at().is_some_and(|at| self.now >= at) {
            self.lapse();
        }
    }

    /// Too long without an acknowledged beat: whatever is held is cut, and this epoch is not owned again.
    fn lapse(&mut self) {
        self.alive = None;
        if let Place::Member(member) = &mut self.place {
            member.lapsed = member.known.is_some();
        }
        self.let_go(true);
    }

    fn unanswered(&mut self) {
        self.flight = None;
        if let Place::Member(member) = &mut self.place {
            member.restless = true;
        }
    }

    /// Answers whether a document was learnt just now.
    fn take(&mut self, input: Input) -> bool {
        match input {
            Input::Tick => {}
            Input::Reply { number, outcome } => return self.reply(number, outcome),
            Input::Hint => self.hint(),
            Input::Drained { order } => {
                if order == self.orders && matches!(self.hold, Hold::LettingGo { .. }) {
                    self.hold = Hold::Nothing;
                }
            }
            Input::Serve(routes) => self.routes = routes,
            // As if a lapse had just been noticed; and what is under way may be older than it seems.
            Input::Doubt => {
                self.unanswered();
                self.lapse();
            }
            Input::Leave => self.leaving = true,
        }
        false
    }

    fn reply(&mut self, number: u64, outcome: Outcome) -> bool {
        let Some((sent, request)) = self.flight.take_if(|_| number == self.requests) else {
            return false;
        };
        match outcome {
            Outcome::Written(document) => return self.written(sent, &request, document),
            Outcome::Unmatched => self.unmatched(&request),
            Outcome::Shown(_) => self.place = Place::Outside(Entry::Join),
            Outcome::Foreign(protocol) => {
                let again = self.now + self.timing.beat;
                self.place = Place::Outside(Entry::StandBy { protocol, again });
            }
            Outcome::Missing => self.place = Place::Outside(Entry::Create),
            Outcome::Failed => {
                self.unanswered();
                self.quiet = self.now + self.timing.pause;
            }
        }
        false
    }

    fn written(&mut self, sent: Moment, request: &Request, document: Document) -> bool {
        if let Request::Leave { .. } = request {
            self.place = Place::Gone;
            return false;
        }
        let Place::Member(member) = &mut self.place else {
            return false;
        };
        let beaten = matches!(request, Request::Beat { .. });
        let learnt = member.learn(self.now, document, beaten, &self.timing);
        if learnt.is_err() {
            self.lose();
            return false;
        }
        if beaten || matches!(request, Request::Join { .. } | Request::Create(_)) {
            self.alive = Some(sent);
        }
        true
    }

    fn unmatched(&mut self, request: &Request) {
        match request {
            Request::Look => {}
            Request::Beat { .. } => self.lose(),
            Request::Create(_) | Request::Join { .. } => {
                self.lose();
                self.quiet = self.now + self.timing.pause;
            }
            Request::Ack { .. } | Request::Renew { .. } | Request::Evict { .. } => {
                self.unanswered()
            }
            Request::Leave { .. } => self.place = Place::Gone,
        }
    }

    /// The document we were in is not there any more. The deadline is, and moves no further.
    fn lose(&mut self) {
        self.place = Place::Outside(Entry::Look);
    }

    fn hint(&mut self) {
        match &mut self.place {
            Place::Member(member) => member.nudged = true,
            Place::Outside(Entry::StandBy { again, .. }) => *again = self.now,
            Place::Outside(_) | Place::Gone => {}
        }
    }

    /// Compares what is held with what the document grants.
    fn settle(&mut self) {
        match &self.place {
            Place::Member(member) if !self.leaving => {
                let Some(current) = member.known.as_ref().map(|known| &known.epoch) else {
                    return;
                };
                let is_granted = self.alive.is_some() && member.granted().is_some();
                match &self.hold {
                    Hold::Nothing if is_granted => self.hold = Hold::Lanes(current.clone()),
                    Hold::Lanes(held) if held != current => self.let_go(false),
                    Hold::Nothing | Hold::Lanes(_) | Hold::LettingGo { .. } => {}
                }
            }
            Place::Member(_) | Place::Outside(_) | Place::Gone => self.let_go(false),
        }
    }

    fn let_go(&mut self, cut: bool) {
        match self.hold {
            Hold::Lanes(_) => self.orders += 1,
            // An order to let go may become one to cut, and never the other way round.
            Hold::LettingGo { cut: false } if cut => {}
            Hold::Nothing | Hold::LettingGo { .. } => return,
        }
        let order = self.orders;
        self.hold = Hold::LettingGo { cut };
        self.outputs.push(match cut {
            true => Output::Cut { order },
            false => Output::StandDown { order },
        });
    }

    /// Asks the store for at most one thing. `fresh`: a document was learnt just now.
    fn ask(&mut self, fresh: bool) {
        if self.flight.is_some() || self.now < self.quiet {
            return;
        }
        if self.leaving && self.hold.is_nothing() && !self.must_leave() {
            self.place = Place::Gone;
        }
        let request = match self.place {
            Place::Outside(entry) => self.enter(entry),
            Place::Member(_) => self.keep(fresh),
            Place::Gone => None,
        };
        if let Some(request) = request {
            self.requests += 1;
            self.flight = Some((self.now, request.clone()));
            let number = self.requests;
            self.outputs.push(Output::Send { number, request });
        }
    }

    fn must_leave(&self) -> bool {
        matches!(&self.place, Place::Member(member) if member.may_leave())
    }

    /// From outside. A join says "I have stood down", so nothing may be held.
    fn enter(&mut self, entry: Entry) -> Option<Request> {
        if !self.hold.is_nothing() || self.leaving {
            return None;
        }
        match entry {
            Entry::StandBy { again, .. } if self.now < again => return None,
            Entry::Look | Entry::StandBy { .. } => return Some(Request::Look),
            Entry::Create | Entry::Join => {}
        }
        let member = Member {
            id: self.names.fresh(),
            beat: 0,
            seen: None,
            routes: self.routes.clone(),
            lease: self.timing.lease,
        };
        let nonce = self.names.fresh();
        self.place = Place::Member(Membership::new(member.id.clone(), self.now));
        self.alive = None;
        Some(match entry == Entry::Join {
            true => Request::Join { member, nonce },
            false => Request::Create(Document {
                epoch: Epoch { number: 1, nonce },
                members: vec![member],
            }),
        })
    }

    /// As a member: a beat that is due comes before all else, and evicting before acknowledging, which it would undo.
    fn keep(&mut self, fresh: bool) -> Option<Request> {
        let (now, timing) = (self.now, &self.timing);
        let Place::Member(member) = &mut self.place else {
            return None;
        };
        if self.leaving && self.hold.is_nothing() {
            return Some(Request::Leave {
                id: member.id.clone(),
                nonce: self.names.fresh(),
            });
        }
        if member.overdue(now, timing) {
            return Some(member.beat(now));
        }
        if fresh && let Some((other, epoch)) = member.expired(now, timing) {
            let (id, beat, epoch) = (other.id.clone(), other.beat, epoch.clone());
            return Some(Request::Evict {
                id,
                beat,
                epoch,
                nonce: self.names.fresh(),
            });
        }
        let may_change = !member.restless && !self.leaving;
        if may_change && let Some(epoch) = member.stale(&self.routes) {
            let (id, epoch, routes) = (member.id.clone(), epoch.clone(), self.routes.clone());
            return Some(Request::Renew {
                id,
                epoch,
                routes,
                nonce: self.names.fresh(),
            });
        }
        if may_change
            && self.hold.is_nothing()
            && let Some(epoch) = member.unseen(now, timing)
        {
            return Some(Request::Ack {
                id: member.id.clone(),
                epoch: epoch.clone(),
            });
        }
        member.uneasy(now, timing).then(|| member.beat(now))
    }

    /// Tells the host what it owns, derived anew from everything known at every step.
    fn tell(&mut self) {
        let assignment = self.owned();
        if assignment != self.told {
            self.told = assignment.clone();
            self.outputs.push(Output::Assigned(assignment));
        }
    }

    fn owned(&self) -> Assignment {
        let member = match &self.place {
            _ if self.leaving => return Err(Reason::Left),
            Place::Gone => return Err(Reason::Left),
            Place::Outside(Entry::StandBy { protocol, .. }) => {
                return Err(Reason::Foreign(*protocol));
            }
            Place::Outside(_) => return Err(Reason::Joining),
            Place::Member(member) => member,
        };
        let known = member.known.as_ref().ok_or(Reason::Joining)?;
        if member.waiting() {
            return Err(Reason::Waiting);
        }
        let until = self.stop_at().ok_or(Reason::Lapsed)?;
        let epoch = member.granted().ok_or(Reason::Unsettled)?;
        match &self.hold {
            Hold::Lanes(held) if held == epoch && self.now < until => {}
            Hold::Lanes(held) if held == epoch => return Err(Reason::Lapsed),
            Hold::Lanes(_) | Hold::LettingGo { .. } | Hold::Nothing => {
                return Err(Reason::StandingDown);
            }
        }
        // Routes the document lists for us but the host no longer serves are nobody's until the next epoch.
        let slots = known.slots(&member.id, &self.routes);
        if slots.is_empty() {
            let is_serving = !self.routes.is_empty() && known.serves(&member.id);
            return Err(match is_serving {
                true => Reason::Spare,
                false => Reason::Unserving,
            });
        }
        Ok(Ownership {
            epoch: epoch.clone(),
            slots: slots.into(),
            until,
        })
    }
}
