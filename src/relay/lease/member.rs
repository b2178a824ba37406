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
    LaneSubscriber, Lanes, Revocation, UnhealthySinks,
    claims::{Grant, RouteClaims},
};
use crate::membership::{self, Epoch, Input, Output, Ownership, Protocol, Route, Routes, Timing};
use crate::model::{
    clock::{BootInstant, ClockSample, LeaseDeadline, SharedDeadline},
    lane::Slot,
};
use crate::store::members;
use log::MembershipLog;
use requests::RequestRunner;

/// The most members that look for each other's changes between beats: what they read in all grows with the square of the
/// group. Beyond, changes are seen with the next beat.
const MAX_HINT_MEMBERS: usize = 32;

/// Where a group is, and how it is connected with the rest of the process.
pub(super) struct GroupHandle {
    pub(super) id: String,
    pub(super) collection: Collection<Document>,
    pub(super) heartbeat: Duration,
    /// Told when lanes come or go.
    pub(super) assigned: watch::Sender<()>,
    pub(super) revocations: mpsc::UnboundedSender<Revocation>,
    pub(super) unhealthy: watch::Receiver<UnhealthySinks>,
}

/// This replica, as a member of its group.
pub(super) struct GroupMember {
    group: GroupHandle,
    grants: Vec<Grant>,
    /// Whether lanes were given to collections since the grants changed.
    is_applied: bool,
    /// The routes that are granted.
    granted: Routes,
    /// The same, by sink.
    routes_by_sink: BTreeMap<Arc<str>, BTreeSet<Route>>,
    protocol: Protocol,
    timing: Timing,
    /// The sinks whose lanes it leaves to others because it can do nothing with them.
    yielded: BTreeSet<Arc<str>>,
    /// What is owned, of which epoch.
    held: Option<(Epoch, Arc<SharedDeadline>)>,
    acks: (mpsc::UnboundedSender<u64>, mpsc::UnboundedReceiver<u64>),
    requests: RequestRunner,
    last_reading: ClockSample,
    log: MembershipLog,
}

impl GroupMember {
    pub(super) fn new(group: GroupHandle) -> Self {
        let timing = Timing::new(group.heartbeat);
        let reading = ClockSample::now();
        Self {
            protocol: Protocol::new(&process_id(), Routes::default(), timing, reading.now),
            timing,
            yielded: BTreeSet::new(),
            held: None,
            acks: mpsc::unbounded_channel(),
            requests: RequestRunner::new(group.collection.clone(), &group.id, timing),
            last_reading: reading,
            log: MembershipLog::new(&group.id),
            group,
            grants: Vec::new(),
            is_applied: false,
            granted: Routes::default(),
            routes_by_sink: BTreeMap::new(),
        }
    }

    /// Is a member from when it has something to deliver until it is told to leave, and then until it has left or two beats
    /// have passed; whoever cannot wait so long ends it, and leaves the rest to the lease.
    pub(super) async fn run(mut self, mut claims: RouteClaims, leave: CancellationToken) {
        tokio::select! {
            grants = claims.next() => self.apply_grants(grants),
            () = leave.cancelled() => return,
        }
        // From here on, silence counts.
        self.requests.last_reply = BootInstant::now();
        let mut hints = None;
        let mut leave_by = None;
        while !self.protocol.has_left()
            && leave_by.is_none_or(|leave_by| BootInstant::now() < leave_by)
        {
            self.update_hints(&mut hints);
            let delay = self.next_delay();
            let input = tokio::select! {
                () = leave.cancelled(), if leave_by.is_none() => {
                    leave_by = Some(BootInstant::now() + self.timing.stop_after);
                    Input::Leave
                }
                Some(id) = self.acks.1.recv() => Input::Drained { revocation: id },
                Some((id, outcome)) = self.requests.next(&mut self.log) => Input::Reply { request_id: id, response: outcome },
                Some(()) = async { hints.as_mut()?.next().await } => Input::Changed,
                grants = claims.next() => {
                    self.apply_grants(grants);
                    Input::Tick
                }
                () = tokio::time::sleep(delay) => Input::Tick,
            };
            self.handle(input);
        }
        self.release();
    }

    /// Serves what is granted from now on, and no longer what was granted of the same collections before.
    fn apply_grants(&mut self, grants: Vec<Grant>) {
        for grant in grants {
            self.grants
                .retain(|existing| !Arc::ptr_eq(&existing.subscriber, &grant.subscriber));
            self.grants.push(grant);
        }
        self.is_applied = false;
        self.routes_by_sink.clear();
        for Grant {
            subscriber, routes, ..
        } in &self.grants
        {
            for route in routes.iter() {
                let sink = subscriber.routes[route].sink.clone();
                let routes = self.routes_by_sink.entry(sink).or_default();
                routes.insert(subscriber.route_name(route).into());
            }
        }
        let routes = self.routes_by_sink.values().flatten();
        self.granted = Arc::new(routes.cloned().collect());
        self.log.route_count = self.granted.len();
    }

    /// Looks at the group for as long as it is small. In a large one that would cost more than the time it saves.
    fn update_hints(&self, hints: &mut Option<BoxStream<'static, ()>>) {
        let members = self
            .protocol
            .group()
            .map_or(0, |snapshot| snapshot.members.len());
        if members > MAX_HINT_MEMBERS {
            *hints = None;
        } else if hints.is_none() {
            let (collection, id) = (self.group.collection.clone(), self.group.id.clone());
            *hints = Some(members::watch::watch(collection, id, self.group.heartbeat).boxed());
        }
    }

    /// At most a quarter of a beat: timers stand still where a machine is suspended, and the clock does not.
    fn next_delay(&self) -> Duration {
        let next = self.protocol.next_tick().duration_since(BootInstant::now());
        next.min(self.timing.heartbeat / 4)
    }

    fn handle(&mut self, input: Input) {
        let reading = ClockSample::now();
        let previous = std::mem::replace(&mut self.last_reading, reading);
        if reading.jumped_ahead(previous, self.timing.heartbeat) {
            self.log.on_clock_jump();
            self.step(reading, Input::ClockJump);
        }
        self.step(reading, input);
        self.update_routes(reading);
        self.log
            .on_hold(self.protocol.abort_deadline(), reading.now);
    }

    fn step(&mut self, reading: ClockSample, input: Input) {
        for output in self.protocol.step(reading.now, input) {
            match output {
                Output::Send {
                    request_id: id,
                    request,
                } => self.requests.send(id, request),
                Output::Drain { revocation: id } => self.revoke(id, false),
                Output::Abort { revocation: id } => self.revoke(id, true),
                Output::Assigned(assignment) => {
                    match &assignment {
                        Ok(ownership) => self.acquire(ownership, reading),
                        Err(_) => self.release(),
                    }
                    let members = self
                        .protocol
                        .group()
                        .map_or(0, |snapshot| snapshot.members.len());
                    let member_id = self.protocol.member_id();
                    self.log
                        .on_assignment(&assignment, member_id, members, reading.now);
                }
            }
        }
    }

    /// Nothing may be started from here on, so the right ends first.
    fn revoke(&mut self, id: u64, abort: bool) {
        self.release();
        let revocation = Revocation {
            abort,
            id,
            acks: self.acks.0.clone(),
        };
        // The relay hears orders for as long as this loop lives.
        let _ = self.group.revocations.send(revocation);
    }

    fn acquire(&mut self, ownership: &Ownership, reading: ClockSample) {
        let current = self
            .held
            .as_ref()
            .filter(|(epoch, _)| *epoch == ownership.epoch);
        let deadline = match current {
            Some((_, deadline)) => deadline.clone(),
            None => SharedDeadline::new(self.timing.heartbeat),
        };
        deadline.extend(ownership.until, reading);
        if current.is_some() && self.is_applied {
            return;
        }
        for grant in &self.grants {
            let subscriber = &*grant.subscriber;
            let slots: Vec<_> = (0..subscriber.routes.len())
                .map(|route| self.slot(ownership, subscriber, route))
                .collect();
            let lanes = grant.owned_lanes(&slots, LeaseDeadline::Shared(deadline.clone()));
            subscriber.lanes.send_replace(lanes);
        }
        self.held = Some((ownership.epoch.clone(), deadline));
        self.is_applied = true;
        self.group.assigned.send_replace(());
    }

    /// What this member has of a route. Of those to an ordered sink it has all or none: a row is given to it as a whole.
    fn slot(
        &self,
        ownership: &Ownership,
        subscriber: &LaneSubscriber,
        route: usize,
    ) -> Option<Slot> {
        if !subscriber.ordered.contains(route) {
            return ownership.slot(&subscriber.route_name(route));
        }
        // That of the epoch which is owned.
        let snapshot = self.protocol.group()?;
        let sink = format!("{}{}/", subscriber.prefix, subscriber.routes[route].sink);
        snapshot.sink_slot(self.protocol.member_id()?, &sink)
    }

    fn release(&mut self) {
        if let Some((_, deadline)) = self.held.take() {
            deadline.revoke();
            for grant in &self.grants {
                grant.subscriber.lanes.send_replace(Lanes::none());
            }
            self.group.assigned.send_replace(());
        }
    }

    /// Leaves the lanes of a sink to others while this replica can do nothing for it and another can.
    fn update_routes(&mut self, reading: ClockSample) {
        for (sink, yields) in self.yield_changes() {
            self.log.serving(&sink, !yields);
            if yields {
                self.yielded.insert(sink)
            } else {
                self.yielded.remove(&sink)
            };
        }
        let routes = if self.yielded.is_empty() {
            self.granted.clone()
        } else {
            let mut active = self.routes_by_sink.clone();
            active.retain(|sink, _| !self.yielded.contains(sink));
            Arc::new(active.into_values().flatten().collect())
        };
        if routes != *self.protocol.routes() {
            self.step(reading, Input::SetRoutes(routes));
        }
    }

    /// The sinks of which it is not as before whether their lanes are left to others.
    fn yield_changes(&self) -> Vec<(Arc<str>, bool)> {
        let unhealthy = self.group.unhealthy.borrow().clone();
        let (snapshot, member_id) = (self.protocol.group(), self.protocol.member_id());
        let change = |(sink, routes): (&Arc<str>, &BTreeSet<Route>)| {
            let yields = match (snapshot, member_id) {
                (Some(snapshot), Some(member_id)) if unhealthy.contains(sink) => {
                    should_yield(snapshot, member_id, routes)?
                }
                _ => false,
            };
            (yields != self.yielded.contains(sink)).then(|| (sink.clone(), yields))
        };
        self.routes_by_sink.iter().filter_map(change).collect()
    }
}

/// Whether a member that can do nothing for a sink, of these `routes`, leaves its lanes to others; none: as it is. It does
/// where another can. Where none can, the first member takes them back, so that two that gave them up to each other do
/// not take turns.
fn should_yield(
    snapshot: &membership::GroupState,
    member_id: &str,
    routes: &BTreeSet<Route>,
) -> Option<bool> {
    let mut others = snapshot
        .members
        .iter()
        .filter(|member| *member.id != *member_id);
    if others.any(|other| !other.routes.is_disjoint(routes)) {
        return Some(true);
    }
    let is_first = snapshot
        .members
        .first()
        .is_some_and(|first| *first.id == *member_id);
    is_first.then_some(false)
}

/// A name for this start of this process, and one an operator can make something of.
fn process_id() -> String {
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
    use crate::membership::{GroupState, Member};

    fn group(members: &[(&str, &[&str])]) -> GroupState {
        let member = |(id, routes): &(&str, &[&str])| Member {
            id: (*id).into(),
            heartbeat: 0,
            acked_epoch: None,
            routes: Arc::new(routes.iter().map(|&route| route.into()).collect()),
            lease: Duration::ZERO,
        };
        GroupState {
            epoch: Epoch {
                number: 1,
                nonce: "x".into(),
            },
            members: members.iter().map(member).collect(),
        }
    }

    #[test]
    fn first_member_keeps_lanes_when_all_are_unhealthy() {
        let yields = |group, member_id| should_yield(group, member_id, &["r".into()].into());
        let both = group(&[("a", &["r"]), ("b", &["r"])]);
        assert_eq!(yields(&both, "a"), Some(true));
        assert_eq!(yields(&both, "b"), Some(true));
        let neither = group(&[("a", &[]), ("b", &[])]);
        assert_eq!(yields(&neither, "a"), Some(false));
        assert_eq!(yields(&neither, "b"), None);
        let first = group(&[("a", &["r"]), ("b", &[])]);
        assert_eq!(yields(&first, "a"), Some(false));
        assert_eq!(yields(&first, "b"), Some(true));
        let other = group(&[("a", &["r"]), ("b", &["of another sink"])]);
        assert_eq!(yields(&other, "a"), Some(false));
    }
}
