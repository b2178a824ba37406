//! Runs the membership protocol for one sink against the database.
//!
//! The members of an instance have their own task, so delivery work cannot block them. On
//! MongoDB, a service shares its connection pool with them: if that is exhausted, heartbeats time
//! out and the leases expire.
//!
//! A member lists the routes that it serves. A *revocation* asks the relay to finish or abort its
//! sends, so that the lanes can change owner.
//!
//! See the [glossary](crate::glossary) for *group*, *member* and *route*.

mod log;
mod pace;
mod requests;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures::{StreamExt, stream::BoxStream};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::{
    LaneSubscriber, Revocation, SinkLanes, Subscriptions, UnhealthySinks,
    group::{self, GroupStoreRef, Owners, declaration_name, route_name},
    protocol::{
        Epoch, GroupState, Input, Output, Ownership, Protocol, RevokeMode, Route, Routes, Timing,
    },
};
use crate::{
    model::sink::IssueScope,
    operations::Operations,
    routing::routes::RouteSet,
    util::clock::{BootInstant, ClockSample, LeaseDeadline, SharedDeadline},
};
use log::MembershipLog;
use requests::RequestRunner;

/// Larger groups do not poll for changes between heartbeats, because the total data read grows
/// quadratically with the group size.
const MAX_HINT_MEMBERS: usize = 32;

/// What the members of one instance have in common.
#[derive(Clone)]
pub(super) struct Shared {
    /// Starts every member id. Never reused, not even by a process with the same name.
    pub(super) instance: String,
    pub(super) store: GroupStoreRef,
    pub(super) heartbeat: Duration,
    pub(super) subscriptions: watch::Receiver<Subscriptions>,
    /// Notified when lane ownership changes.
    pub(super) assigned: watch::Sender<()>,
    pub(super) unhealthy: watch::Receiver<UnhealthySinks>,
    pub(super) operations: Operations,
    pub(super) leave: CancellationToken,
}

pub(super) struct GroupMember {
    sink: Arc<str>,
    shared: Shared,
    revocations: mpsc::UnboundedSender<Revocation>,
    /// The outboxes with served routes to this sink.
    outboxes: Vec<(Arc<LaneSubscriber>, RouteSet)>,
    /// The names of those routes, and of their declarations.
    served: Routes,
    /// Whether the current lanes have been published to `outboxes`.
    is_applied: bool,
    protocol: Protocol,
    /// As configured. That of the protocol is longer while the database is slow.
    timing: Timing,
    /// Whether the sink is unhealthy and its lanes are left to other members.
    is_yielding: bool,
    held: Option<(Epoch, Arc<SharedDeadline>)>,
    /// Carry the ids of the revocations that the relay has acknowledged.
    ack_tx: mpsc::UnboundedSender<u64>,
    ack_rx: mpsc::UnboundedReceiver<u64>,
    requests: RequestRunner,
    last_sample: ClockSample,
    log: MembershipLog,
}

impl GroupMember {
    /// Creates the member for `sink`, without routes or lanes. It joins the group in `run`, and
    /// sends its revocations to the relay through `revocations`.
    pub(super) fn new(
        sink: Arc<str>,
        shared: Shared,
        revocations: mpsc::UnboundedSender<Revocation>,
    ) -> Self {
        let timing = Timing::new(shared.heartbeat);
        // A later sample is compared with this one, to detect a system suspend.
        let sample = ClockSample::now();
        // The relay acknowledges each revocation through this channel.
        let (ack_tx, ack_rx) = mpsc::unbounded_channel();
        // Failing requests appear in the health report under this name.
        let name = format!("maintaining the lease of sink {sink}");
        let operation = shared
            .operations
            .add_for_sink(name, &sink, IssueScope::Coordination);

        Self {
            protocol: Protocol::new(&shared.instance, Routes::default(), timing, sample.now),
            timing,
            // Set while the sink is unhealthy here, and its lanes are left to other members.
            is_yielding: false,
            // The epoch in which the member holds lanes, and the deadline for its sends.
            held: None,
            ack_tx,
            ack_rx,
            requests: RequestRunner::new(shared.store.clone(), &sink, timing, operation),
            last_sample: sample,
            log: MembershipLog::new(&sink, timing.lease),
            sink,
            shared,
            revocations,
            outboxes: Vec::new(),
            served: Routes::default(),
            // Set once the outboxes have been told their current lanes.
            is_applied: false,
        }
    }

    /// Feeds events to the protocol until the member has left, after `leave` is cancelled. Leaving
    /// takes at most two heartbeat intervals. If the task is aborted instead, peers evict it.
    pub(super) async fn run(mut self) {
        self.load_routes();
        self.handle(Input::Tick);

        // `hints` is a stream that yields when the group document changes, so that the protocol
        // reacts before the next heartbeat. `update_hints` opens it, except in a large group.
        let mut hints = None;
        // The deadline for a graceful leave, set once that is requested.
        let mut leave_by = None;
        while !self.protocol.has_left()
            && leave_by.is_none_or(|leave_by| BootInstant::now() < leave_by)
        {
            self.update_hints(&mut hints);
            let delay = self.next_delay();
            let input = tokio::select! {
                () = self.shared.leave.cancelled(), if leave_by.is_none() => {
                    leave_by = Some(BootInstant::now() + self.timing.stop_after);
                    Input::Leave
                }
                // The relay has finished or aborted its sends in the revoked lanes.
                Some(revocation) = self.ack_rx.recv() => Input::Drained { revocation },
                Some((request_id, response)) = self.requests.next(&mut self.log) => {
                    Input::Reply { request_id, response }
                }
                Some(()) = async { hints.as_mut()?.next().await } => Input::Changed,
                // The outboxes of this instance, or the routes that they serve, have changed.
                Ok(()) = self.shared.subscriptions.changed() => {
                    self.load_routes();
                    Input::Tick
                }
                () = tokio::time::sleep(delay) => Input::Tick,
            };
            self.handle(input);
        }

        // Take any remaining lanes from the outboxes, in case the leave has timed out.
        self.release();
    }

    /// Reloads `outboxes`, which are those with a route to this sink, and `served`, the route names
    /// that this member advertises to its group. An outbox without such a route loses its lanes.
    fn load_routes(&mut self) {
        let subscribers = self
            .shared
            .subscriptions
            .borrow_and_update()
            .outboxes
            .clone();

        let mut outboxes = Vec::new();
        let mut served = BTreeSet::new();
        for outbox in subscribers {
            let routes = outbox.served_for(&self.sink);
            if routes.is_empty() {
                outbox.unassign(&self.sink);
                continue;
            }

            for route in routes.iter() {
                served.insert(route_name(&outbox.name, &outbox.routes[route]).into());
                // Also advertise a digest of the route's configuration, so that the health report
                // can tell when instances are configured differently.
                if let Some(digest) = &outbox.declarations[route] {
                    served.insert(declaration_name(&outbox.name, digest).into());
                }
            }
            outboxes.push((outbox, routes));
        }

        self.outboxes = outboxes;
        if served != *self.served {
            self.log.route_count = served.len();
            self.served = Arc::new(served);
            // Makes the next assignment publish the lanes to the outboxes again.
            self.is_applied = false;
        }
    }

    fn member_count(&self) -> usize {
        self.protocol.group().map_or(0, |group| group.members.len())
    }

    fn update_hints(&self, hints: &mut Option<BoxStream<'static, ()>>) {
        if !(1..=MAX_HINT_MEMBERS).contains(&self.member_count()) {
            *hints = None;
        } else if hints.is_none() {
            let store = self.shared.store.clone();
            let id = self.sink.to_string();
            *hints = Some(group::watch::watch(store, id, self.timing.heartbeat).boxed());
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
        self.update_timing(sample);
        self.update_routes(sample);

        self.log
            .on_abort_deadline(self.protocol.abort_deadline(), sample.now);
        self.log.check_stalled(self.protocol.group(), sample.now);
    }

    fn step(&mut self, sample: ClockSample, input: Input) {
        for output in self.protocol.step(sample.now, input) {
            match output {
                Output::Send {
                    request_id,
                    request,
                } => self.requests.send(request_id, request),
                Output::Drain { revocation } => self.revoke(revocation, RevokeMode::Drain),
                Output::Abort { revocation } => self.revoke(revocation, RevokeMode::Abort),
                Output::Assigned(assignment) => {
                    match &assignment {
                        Ok(ownership) => self.acquire(ownership, sample),
                        Err(_) => self.release(),
                    }
                    let member_id = self.protocol.member_id();
                    let members = self.member_count();
                    self.log
                        .on_assignment(&assignment, member_id, members, sample.now);
                }
            }
        }
    }

    /// Invalidates the deadline first, so that no send starts during the drain.
    fn revoke(&mut self, id: u64, mode: RevokeMode) {
        self.release();
        let revocation = Revocation {
            abort: mode == RevokeMode::Abort,
            id,
            acks: self.ack_tx.clone(),
        };
        // The relay keeps the receiver for as long as this loop runs.
        let _ = self.revocations.send(revocation);
    }

    /// Extends the deadline, and publishes the lanes to the outboxes unless they are unchanged.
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

        for (outbox, routes) in &self.outboxes {
            let deadline = LeaseDeadline::Shared(deadline.clone());
            outbox.assign(&self.sink, self.lanes(outbox, *routes, deadline));
        }

        self.held = Some((ownership.epoch.clone(), deadline));
        self.is_applied = true;
        self.shared.assigned.send_replace(());
    }

    /// Returns this member's lanes for the served `routes` of one outbox.
    fn lanes(
        &self,
        outbox: &LaneSubscriber,
        routes: RouteSet,
        deadline: LeaseDeadline,
    ) -> SinkLanes {
        // The assignment was derived from this document, so the epochs match.
        let (Some(group), Some(member_id)) = (self.protocol.group(), self.protocol.member_id())
        else {
            return SinkLanes::empty(deadline);
        };

        // All routes lead to one sink, so they have the same order.
        let first = routes.iter().next();
        let order = first.map(|route| outbox.orders[route]).unwrap_or_default();
        let owners = Owners::new(group, &outbox.name, &self.sink, order);

        let slot = |route: usize| {
            let name = route_name(&outbox.name, &outbox.routes[route]).into();
            Some((route, owners.slot(member_id, &name)?))
        };
        let slots: Vec<_> = routes.iter().filter_map(slot).collect();
        let owns_cursor = order.has_cursor() && owners.prefers(member_id);
        SinkLanes::new(&slots, owns_cursor, deadline)
    }

    fn release(&mut self) {
        if let Some((_, deadline)) = self.held.take() {
            deadline.revoke();
            for (outbox, _) in &self.outboxes {
                outbox.unassign(&self.sink);
            }
            self.shared.assigned.send_replace(());
        }
    }

    fn update_timing(&mut self, sample: ClockSample) {
        let timing = self.requests.timing();
        if timing != self.protocol.timing() {
            self.log.on_timing_change(timing, timing != self.timing);
            self.step(sample, Input::SetTiming(timing));
        }
    }

    /// Offers the served routes to the group, or none while yielding. A change starts a new epoch.
    fn update_routes(&mut self, sample: ClockSample) {
        let is_unhealthy = self.shared.unhealthy.borrow().contains(&self.sink);
        let yields = match (self.protocol.group(), self.protocol.member_id()) {
            (Some(snapshot), Some(member_id)) if is_unhealthy => {
                should_yield(snapshot, member_id, &self.served).unwrap_or(self.is_yielding)
            }
            _ => false,
        };

        if yields != self.is_yielding {
            self.is_yielding = yields;
            self.log.on_yield_change(yields);
        }

        let routes = if yields {
            Routes::default()
        } else {
            self.served.clone()
        };
        if routes != *self.protocol.routes() {
            self.step(sample, Input::SetRoutes(routes));
        }
    }
}

/// Decides whether to yield an unhealthy sink's `routes`; `None` keeps the current state.
///
/// A member yields if a peer serves any of them. Otherwise only the first member resumes, so that
/// two unhealthy members do not pass the lanes back and forth.
fn should_yield(snapshot: &GroupState, member_id: &str, routes: &BTreeSet<Route>) -> Option<bool> {
    let is_shared = |route: &Route| routes.iter().any(|own| group::covers_route(own, route));
    let has_substitute = snapshot
        .members
        .iter()
        .filter(|member| *member.id != *member_id)
        .any(|peer| peer.routes.iter().any(is_shared));
    if has_substitute {
        return Some(true);
    }

    let is_first = snapshot
        .members
        .first()
        .is_some_and(|first| *first.id == *member_id);
    is_first.then_some(false)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lease::protocol::Member;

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
