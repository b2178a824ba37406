//! Runs the membership protocol against MongoDB.
//!
//! The loop has its own task, so delivery work cannot block it. It does share the database's
//! connection pool: if the pool is exhausted, heartbeats time out and the lease expires.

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
use crate::{
    membership::{self, Epoch, Input, Output, Ownership, Protocol, Route, Routes, Timing},
    model::{
        clock::{BootInstant, ClockSample, LeaseDeadline, SharedDeadline},
        lane::Slot,
    },
    store::members,
};
use log::MembershipLog;
use requests::RequestRunner;

/// Larger groups do not poll for changes between heartbeats, because the total data read grows
/// quadratically with the group size.
const MAX_HINT_MEMBERS: usize = 32;

/// The group's location, and the channels to the rest of the relay.
pub(super) struct GroupHandle {
    pub(super) id: String,
    pub(super) collection: Collection<Document>,
    pub(super) heartbeat: Duration,
    /// Notified when lane ownership changes.
    pub(super) assigned: watch::Sender<()>,
    pub(super) revocations: mpsc::UnboundedSender<Revocation>,
    pub(super) unhealthy: watch::Receiver<UnhealthySinks>,
}

pub(super) struct GroupMember {
    group: GroupHandle,
    grants: Vec<Grant>,
    /// Whether the current grants have been published to the subscribers.
    is_applied: bool,
    granted: Routes,
    routes_by_sink: BTreeMap<Arc<str>, BTreeSet<Route>>,
    protocol: Protocol,
    timing: Timing,
    /// Unhealthy sinks whose lanes are left to other members.
    yielded: BTreeSet<Arc<str>>,
    held: Option<(Epoch, Arc<SharedDeadline>)>,
    acks: (mpsc::UnboundedSender<u64>, mpsc::UnboundedReceiver<u64>),
    requests: RequestRunner,
    last_sample: ClockSample,
    log: MembershipLog,
}

impl GroupMember {
    pub(super) fn new(group: GroupHandle) -> Self {
        let timing = Timing::new(group.heartbeat);
        let sample = ClockSample::now();
        Self {
            protocol: Protocol::new(&process_id(), Routes::default(), timing, sample.now),
            timing,
            yielded: BTreeSet::new(),
            held: None,
            acks: mpsc::unbounded_channel(),
            requests: RequestRunner::new(group.collection.clone(), &group.id, timing),
            last_sample: sample,
            log: MembershipLog::new(&group.id),
            group,
            grants: Vec::new(),
            is_applied: false,
            granted: Routes::default(),
            routes_by_sink: BTreeMap::new(),
        }
    }

    /// Joins after the first grant and runs until `leave` is cancelled. Leaving takes at most two
    /// heartbeat intervals. If the task is aborted instead, peers evict the member.
    pub(super) async fn run(mut self, mut claims: RouteClaims, leave: CancellationToken) {
        tokio::select! {
            grants = claims.next() => self.apply_grants(grants),
            () = leave.cancelled() => return,
        }
        // Time spent waiting for the first grant does not count as time without a reply.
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
                Some(revocation) = self.acks.1.recv() => Input::Drained { revocation },
                Some((request_id, response)) = self.requests.next(&mut self.log) => {
                    Input::Reply { request_id, response }
                }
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

    /// Replaces the previous grants of the same outboxes.
    fn apply_grants(&mut self, grants: Vec<Grant>) {
        for grant in grants {
            self.grants
                .retain(|existing| !Arc::ptr_eq(&existing.subscriber, &grant.subscriber));
            self.grants.push(grant);
        }
        self.is_applied = false;
        self.routes_by_sink.clear();
        for grant in &self.grants {
            let subscriber = &grant.subscriber;
            for route in grant.routes.iter() {
                let sink = subscriber.routes[route].sink.clone();
                let routes = self.routes_by_sink.entry(sink).or_default();
                routes.insert(subscriber.route_name(route).into());
            }
        }
        let routes = self.routes_by_sink.values().flatten();
        self.granted = Arc::new(routes.cloned().collect());
        self.log.route_count = self.granted.len();
    }

    fn member_count(&self) -> usize {
        self.protocol.group().map_or(0, |group| group.members.len())
    }

    fn update_hints(&self, hints: &mut Option<BoxStream<'static, ()>>) {
        if self.member_count() > MAX_HINT_MEMBERS {
            *hints = None;
        } else if hints.is_none() {
            let (collection, id) = (self.group.collection.clone(), self.group.id.clone());
            *hints = Some(members::watch::watch(collection, id, self.group.heartbeat).boxed());
        }
    }

    /// Caps the delay, because timers stop during system suspend while the lease clock runs on.
    fn next_delay(&self) -> Duration {
        let next = self.protocol.next_tick().duration_since(BootInstant::now());
        next.min(self.timing.heartbeat / 4)
    }

    fn handle(&mut self, input: Input) {
        let sample = ClockSample::now();
        let previous = std::mem::replace(&mut self.last_sample, sample);
        if sample.jumped_ahead(previous, self.timing.heartbeat) {
            self.log.on_clock_jump();
            self.step(sample, Input::ClockJump);
        }
        self.step(sample, input);
        self.update_routes(sample);
        self.log
            .on_abort_deadline(self.protocol.abort_deadline(), sample.now);
    }

    fn step(&mut self, sample: ClockSample, input: Input) {
        for output in self.protocol.step(sample.now, input) {
            match output {
                Output::Send {
                    request_id,
                    request,
                } => self.requests.send(request_id, request),
                Output::Drain { revocation } => self.revoke(revocation, false),
                Output::Abort { revocation } => self.revoke(revocation, true),
                Output::Assigned(assignment) => {
                    match &assignment {
                        Ok(ownership) => self.acquire(ownership, sample),
                        Err(_) => self.release(),
                    }
                    let (member_id, members) = (self.protocol.member_id(), self.member_count());
                    self.log
                        .on_assignment(&assignment, member_id, members, sample.now);
                }
            }
        }
    }

    /// Invalidates the deadline first, so that no send starts during the drain.
    fn revoke(&mut self, id: u64, abort: bool) {
        self.release();
        let revocation = Revocation {
            abort,
            id,
            acks: self.acks.0.clone(),
        };
        // The relay keeps the receiver for as long as this loop runs.
        let _ = self.group.revocations.send(revocation);
    }

    fn acquire(&mut self, ownership: &Ownership, sample: ClockSample) {
        let current = self
            .held
            .as_ref()
            .filter(|(epoch, _)| *epoch == ownership.epoch);
        let deadline = match current {
            Some((_, deadline)) => deadline.clone(),
            None => SharedDeadline::new(self.timing.heartbeat),
        };
        deadline.extend(ownership.until, sample);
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

    /// All routes to an ordered sink share one slot, because that sink receives whole rows.
    fn slot(
        &self,
        ownership: &Ownership,
        subscriber: &LaneSubscriber,
        route: usize,
    ) -> Option<Slot> {
        if !subscriber.ordered.contains(route) {
            return ownership.slot(&subscriber.route_name(route));
        }
        // Ownership was derived from this document, so the epochs match.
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

    /// Withdraws the routes of unhealthy sinks that a peer serves, which starts a new epoch.
    fn update_routes(&mut self, sample: ClockSample) {
        for (sink, yields) in self.yield_changes() {
            self.log.on_yield_change(&sink, yields);
            if yields {
                self.yielded.insert(sink);
            } else {
                self.yielded.remove(&sink);
            }
        }
        let routes = if self.yielded.is_empty() {
            self.granted.clone()
        } else {
            let mut active = self.routes_by_sink.clone();
            active.retain(|sink, _| !self.yielded.contains(sink));
            Arc::new(active.into_values().flatten().collect())
        };
        if routes != *self.protocol.routes() {
            self.step(sample, Input::SetRoutes(routes));
        }
    }

    /// Returns the sinks whose yield state must change, each with its new state.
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

/// Decides whether to yield an unhealthy sink's `routes`; `None` keeps the current state.
///
/// A member yields if a peer serves any of them. Otherwise only the first member resumes, so that
/// two unhealthy members do not pass the lanes back and forth.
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

/// Returns an id that is unique to this process start and recognisable in logs.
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
        let other = group(&[("a", &["r"]), ("b", &["unrelated"])]);
        assert_eq!(yields(&other, "a"), Some(false));
    }
}
