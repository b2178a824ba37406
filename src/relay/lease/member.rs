//! A member of a group: does in MongoDB and in this process what the protocol says.
//!
//! One loop, its own task, with requests of its own that last at most a beat: the work of the relay cannot keep it
//! waiting. It shares the connection pool of the database it was given; where that is so busy that a beat finds no
//! connection in time, ownership lapses.

mod log;
mod requests;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bson::Document;
use futures::{StreamExt, stream::BoxStream};
use mongodb::Collection;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::{
    Holder, Lanes, Order, Unfit,
    claims::{Bindings, Grant},
};
use crate::membership::{self, Epoch, Input, Output, Ownership, Protocol, Route, Routes, Timing};
use crate::model::{
    clock::{Moment, Reading, SharedTerm, Term},
    lane::Slot,
};
use crate::store::members;
use log::Says;
use requests::Asking;

/// The most members that look for each other's changes between beats: what they read in all grows with the square of the
/// group. Beyond, changes are seen with the next beat.
const MOST_HINTED: usize = 32;

/// Where a group is, and how it is connected with the rest of the process.
pub(super) struct Place {
    pub(super) id: String,
    pub(super) slots: Collection<Document>,
    pub(super) beat: Duration,
    /// Told when lanes come or go.
    pub(super) assigned: watch::Sender<()>,
    pub(super) orders: mpsc::UnboundedSender<Order>,
    pub(super) unfit: watch::Receiver<Unfit>,
}

/// This replica, as a member of its group.
pub(super) struct Replica {
    place: Place,
    grants: Vec<Grant>,
    /// Whether lanes were given to collections since the grants changed.
    is_given: bool,
    /// The routes that are granted.
    all: Routes,
    /// The same, by sink.
    of_sink: BTreeMap<Arc<str>, BTreeSet<Route>>,
    protocol: Protocol,
    timing: Timing,
    /// The sinks whose lanes it leaves to others because it can do nothing with them.
    left: BTreeSet<Arc<str>>,
    /// What is owned, of which epoch.
    held: Option<(Epoch, Arc<SharedTerm>)>,
    answers: (mpsc::UnboundedSender<u64>, mpsc::UnboundedReceiver<u64>),
    asking: Asking,
    seen: Reading,
    says: Says,
}

impl Replica {
    pub(super) fn new(place: Place) -> Self {
        let timing = Timing::new(place.beat);
        let seen = Reading::take();
        Self {
            protocol: Protocol::new(&process(), Routes::default(), timing, seen.now),
            timing,
            left: BTreeSet::new(),
            held: None,
            answers: mpsc::unbounded_channel(),
            asking: Asking::new(place.slots.clone(), &place.id, timing),
            seen,
            says: Says::new(&place.id),
            place,
            grants: Vec::new(),
            is_given: false,
            all: Routes::default(),
            of_sink: BTreeMap::new(),
        }
    }

    /// Is a member from when it has something to deliver until it is told to leave, and then until it has left or two beats
    /// have passed; whoever cannot wait so long ends it, and leaves the rest to the lease.
    pub(super) async fn keep(mut self, mut bindings: Bindings, leave: CancellationToken) {
        tokio::select! {
            grants = bindings.next() => self.take_in(grants),
            () = leave.cancelled() => return,
        }
        // From here on, silence counts.
        self.asking.answered = Moment::now();
        let mut hints = None;
        let mut last = None;
        while !self.protocol.gone() && last.is_none_or(|last| Moment::now() < last) {
            self.follow(&mut hints);
            let wait = self.wait();
            let input = tokio::select! {
                () = leave.cancelled(), if last.is_none() => {
                    last = Some(Moment::now() + self.timing.stop);
                    Input::Leave
                }
                Some(order) = self.answers.1.recv() => Input::Drained { order },
                Some((number, outcome)) = self.asking.next(&mut self.says) => Input::Reply { number, outcome },
                Some(()) = async { hints.as_mut()?.next().await } => Input::Hint,
                grants = bindings.next() => {
                    self.take_in(grants);
                    Input::Tick
                }
                () = tokio::time::sleep(wait) => Input::Tick,
            };
            self.once(input);
        }
        self.release();
    }

    /// Serves what is granted from now on, and no longer what was granted of the same collections before.
    fn take_in(&mut self, grants: Vec<Grant>) {
        for grant in grants {
            self.grants
                .retain(|known| !Arc::ptr_eq(&known.holder, &grant.holder));
            self.grants.push(grant);
        }
        self.is_given = false;
        self.of_sink.clear();
        for Grant { holder, routes, .. } in &self.grants {
            for route in routes.iter() {
                let sink = holder.routes[route].sink.clone();
                let routes = self.of_sink.entry(sink).or_default();
                routes.insert(holder.name(route).into());
            }
        }
        let routes = self.of_sink.values().flatten();
        self.all = Arc::new(routes.cloned().collect());
        self.says.routes = self.all.len();
    }

    /// Looks at the group for as long as it is small. In a large one that would cost more than the time it saves.
    fn follow(&self, hints: &mut Option<BoxStream<'static, ()>>) {
        let members = self.protocol.known().map_or(0, |known| known.members.len());
        if members > MOST_HINTED {
            *hints = None;
        } else if hints.is_none() {
            let (slots, id) = (self.place.slots.clone(), self.place.id.clone());
            *hints = Some(members::watch::follow(slots, id, self.place.beat).boxed());
        }
    }

    /// At most a quarter of a beat: timers stand still where a machine is suspended, and the clock does not.
    fn wait(&self) -> Duration {
        let next = self.protocol.next().since(Moment::now());
        next.min(self.timing.beat / 4)
    }

    fn once(&mut self, input: Input) {
        let reading = Reading::take();
        let before = std::mem::replace(&mut self.seen, reading);
        if reading.ran_ahead(before, self.timing.beat) {
            self.says.doubts();
            self.step(reading, Input::Doubt);
        }
        self.step(reading, input);
        self.serve(reading);
        self.says.holds(self.protocol.holds_until(), reading.now);
    }

    fn step(&mut self, reading: Reading, input: Input) {
        for output in self.protocol.step(reading.now, input) {
            match output {
                Output::Send { number, request } => self.asking.send(number, request),
                Output::StandDown { order } => self.order(order, false),
                Output::Cut { order } => self.order(order, true),
                Output::Assigned(assignment) => {
                    match &assignment {
                        Ok(own) => self.hold(own, reading),
                        Err(_) => self.release(),
                    }
                    let members = self.protocol.known().map_or(0, |known| known.members.len());
                    let me = self.protocol.me();
                    self.says.assigned(&assignment, me, members, reading.now);
                }
            }
        }
    }

    /// Nothing may be started from here on, so the right ends first.
    fn order(&mut self, number: u64, at_once: bool) {
        self.release();
        let order = Order {
            at_once,
            number,
            answers: self.answers.0.clone(),
        };
        // The relay hears orders for as long as this loop lives.
        let _ = self.place.orders.send(order);
    }

    fn hold(&mut self, own: &Ownership, reading: Reading) {
        let same = self.held.as_ref().filter(|(epoch, _)| *epoch == own.epoch);
        let term = match same {
            Some((_, term)) => term.clone(),
            None => SharedTerm::new(self.timing.beat),
        };
        term.extend(own.until, reading);
        if same.is_some() && self.is_given {
            return;
        }
        for grant in &self.grants {
            let holder = &*grant.holder;
            let slots: Vec<_> = (0..holder.routes.len())
                .map(|route| self.slot(own, holder, route))
                .collect();
            let lanes = grant.owned(&slots, Term::Shared(term.clone()));
            holder.lanes.send_replace(lanes);
        }
        self.held = Some((own.epoch.clone(), term));
        self.is_given = true;
        self.place.assigned.send_replace(());
    }

    /// What this member has of a route. Of those to an ordered sink it has all or none: a row is given to it as a whole.
    fn slot(&self, own: &Ownership, holder: &Holder, route: usize) -> Option<Slot> {
        if !holder.ordered.contains(route) {
            return own.slot(&holder.name(route));
        }
        // That of the epoch which is owned.
        let known = self.protocol.known()?;
        let sink = format!("{}{}/", holder.prefix, holder.routes[route].sink);
        known.slot_of_all(self.protocol.me()?, &sink)
    }

    fn release(&mut self) {
        if let Some((_, term)) = self.held.take() {
            term.end();
            for grant in &self.grants {
                grant.holder.lanes.send_replace(Lanes::none());
            }
            self.place.assigned.send_replace(());
        }
    }

    /// Leaves the lanes of a sink to others while this replica can do nothing for it and another can.
    fn serve(&mut self, reading: Reading) {
        for (sink, leaves) in self.leaves() {
            self.says.serves(&sink, !leaves);
            match leaves {
                true => self.left.insert(sink),
                false => self.left.remove(&sink),
            };
        }
        let routes = match self.left.is_empty() {
            true => self.all.clone(),
            false => {
                let mut kept = self.of_sink.clone();
                kept.retain(|sink, _| !self.left.contains(sink));
                Arc::new(kept.into_values().flatten().collect())
            }
        };
        if routes != *self.protocol.routes() {
            self.step(reading, Input::Serve(routes));
        }
    }

    /// The sinks of which it is not as before whether their lanes are left to others.
    fn leaves(&self) -> Vec<(Arc<str>, bool)> {
        let unfit = self.place.unfit.borrow().clone();
        let (known, me) = (self.protocol.known(), self.protocol.me());
        let leaves = |(sink, routes): (&Arc<str>, &BTreeSet<Route>)| {
            let leaves = match (known, me) {
                (Some(known), Some(me)) if unfit.contains(sink) => leaves_lanes(known, me, routes)?,
                _ => false,
            };
            (leaves != self.left.contains(sink)).then(|| (sink.clone(), leaves))
        };
        self.of_sink.iter().filter_map(leaves).collect()
    }
}

/// Whether a member that can do nothing for a sink, of these `routes`, leaves its lanes to others; none: as it is. It does
/// where another can. Where none can, the first member takes them back, so that two that gave them up to each other do
/// not take turns.
fn leaves_lanes(known: &membership::Document, me: &str, routes: &BTreeSet<Route>) -> Option<bool> {
    let mut others = known.members.iter().filter(|member| *member.id != *me);
    if others.any(|other| !other.routes.is_disjoint(routes)) {
        return Some(true);
    }
    let is_first = known.members.first().is_some_and(|first| *first.id == *me);
    is_first.then_some(false)
}

/// A name for this start of this process, and one an operator can make something of.
fn process() -> String {
    let system = rustix::system::uname();
    let host = system.nodename().to_string_lossy();
    format!(
        "{host}-{}-{:08x}",
        std::process::id(),
        rand::random::<u64>()
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::{Document, Member};

    fn group(members: &[(&str, &[&str])]) -> Document {
        let member = |(id, routes): &(&str, &[&str])| Member {
            id: (*id).into(),
            beat: 0,
            seen: None,
            routes: Arc::new(routes.iter().map(|&route| route.into()).collect()),
            lease: Duration::ZERO,
        };
        Document {
            epoch: Epoch {
                number: 1,
                nonce: "x".into(),
            },
            members: members.iter().map(member).collect(),
        }
    }

    #[test]
    fn of_two_that_cannot_work_the_first_keeps_the_lanes() {
        let leaves = |group, me| leaves_lanes(group, me, &["r".into()].into());
        let both = group(&[("a", &["r"]), ("b", &["r"])]);
        assert_eq!(leaves(&both, "a"), Some(true));
        assert_eq!(leaves(&both, "b"), Some(true));
        let neither = group(&[("a", &[]), ("b", &[])]);
        assert_eq!(leaves(&neither, "a"), Some(false));
        assert_eq!(leaves(&neither, "b"), None);
        let first = group(&[("a", &["r"]), ("b", &[])]);
        assert_eq!(leaves(&first, "a"), Some(false));
        assert_eq!(leaves(&first, "b"), Some(true));
        let other = group(&[("a", &["r"]), ("b", &["of another sink"])]);
        assert_eq!(leaves(&other, "a"), Some(false));
    }
}
