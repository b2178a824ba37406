//! Logs membership events: changes at info level, lost ownership and failures as warnings.
//!
//! An *assignment* is either the lanes that a member owns, or the reason why it is idle. See the
//! [glossary](crate::glossary) for *epoch*.

use std::{collections::BTreeMap, time::Duration};

use crate::{
    lease::{
        group::codec::RequestError,
        protocol::{
            Assignment, Epoch, GroupState, IdleReason, Ownership, Request, Response, Timing,
            UniqueId,
        },
    },
    telemetry::{log::LogThrottle, metrics},
    util::clock::{BootInstant, format_duration},
};

/// Leases between repeated warnings about one stall.
const STALL_LOG_LEASES: u32 = 10;

/// What the log has said about the start of delivery.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Startup {
    Silent,
    Announced,
    Begun,
}

pub(super) struct MembershipLog {
    sink: String,
    lease: Duration,
    startup: Startup,
    /// When to warn if the member is still waiting for lanes.
    warn_at: Option<BootInstant>,
    pub(super) route_count: usize,
    /// The member id under which lanes were last owned.
    owner: Option<UniqueId>,
    /// The last logged abort deadline.
    held_until: Option<BootInstant>,
    log_throttle: LogThrottle,
    /// The last logged epoch or idle reason.
    last_state: Option<Result<Epoch, IdleReason>>,
}

impl MembershipLog {
    pub(super) fn new(sink: &str, lease: Duration) -> Self {
        Self {
            sink: sink.into(),
            lease,
            startup: Startup::Silent,
            warn_at: None,
            route_count: 0,
            owner: None,
            held_until: None,
            log_throttle: LogThrottle::default(),
            last_state: None,
        }
    }

    pub(super) fn on_response(
        &mut self,
        request: &Request,
        outcome: &Result<Response, RequestError>,
    ) {
        let sink = &*self.sink;
        let error = match outcome {
            Ok(_) => return tracing::trace!(sink, ?request, ?outcome, "membership request done"),
            // The cause is logged instead.
            Err(RequestError::NotSent) => return,
            Err(error) => error,
        };

        self.log_throttle.log_similar(&error.to_string(), |count| {
            tracing::warn!(
                sink,
                %error,
                count,
                "membership request failed; check the user's privileges, and that the database \
                 and its replicas respond"
            );
        });
    }

    /// Logs an assignment whose epoch or idle reason differs from the last one logged.
    pub(super) fn on_assignment(
        &mut self,
        assignment: &Assignment,
        member_id: Option<&UniqueId>,
        members: usize,
        now: BootInstant,
    ) {
        // `on_abort_deadline` logs under the id that last owned lanes, even after a rejoin.
        if assignment.is_ok() {
            self.owner = member_id.cloned();
        }

        let state = assignment.clone().map(|ownership| ownership.epoch);
        // A member is spare if its group has more members than lanes, and it got none. It has no
        // lanes to lose, so its routine idle reasons are not logged.
        let was_spare = self.last_state == Some(Err(IdleReason::Spare));
        let is_notable = matches!(
            state,
            Ok(_) | Err(IdleReason::Incompatible(_) | IdleReason::Left)
        );
        if self.last_state.as_ref() == Some(&state) || (was_spare && !is_notable) {
            return;
        }

        let sink = &*self.sink;
        let member_id = member_id.map_or("none", |member_id| member_id);
        metrics::set_members(sink, members);
        let slots = match assignment {
            Ok(ownership) => self.format_slots(ownership),
            Err(_) => String::new(),
        };
        // All processes on a machine share this clock, so their ownership periods can be compared.
        let now = now.0.as_nanos() as u64;
        tracing::debug!(sink, member_id, now, slots, "lane assignment changed");

        match assignment {
            Ok(_) => {
                // Mark the first lanes that this member ever acquires.
                let prefix = if self.startup == Startup::Begun {
                    ""
                } else {
                    "delivery has begun: "
                };
                self.startup = Startup::Begun;
                tracing::info!(sink, member_id, members, "{prefix}acquired lanes");
            }
            // Until the first lanes are acquired, these are normal steps of starting up, so only
            // announce once when delivery will begin.
            Err(
                reason @ (IdleReason::Waiting
                | IdleReason::Rebalancing
                | IdleReason::Draining
                | IdleReason::NoRoutes),
            ) if self.startup != Startup::Begun => self.announce(*reason, members),
            Err(reason) => self.on_unassigned(*reason, member_id),
        }
        self.last_state = Some(state);
    }

    /// Says once when delivery will begin.
    fn announce(&mut self, reason: IdleReason, members: usize) {
        if self.startup != Startup::Silent {
            return;
        }

        let lease = format_duration(self.lease);
        let message = match (reason, self.route_count) {
            (_, 0) => "no outboxes to relay yet; delivery begins when one has a row".into(),
            (IdleReason::Waiting, _) => {
                format!(
                    "delivery begins in about {lease}: the membership was lost, so earlier leases must expire"
                )
            }
            (IdleReason::Rebalancing, _) if members > 1 => {
                format!(
                    "delivery begins within about {lease}, once the other instances respond or time out"
                )
            }
            _ => return,
        };

        tracing::info!(sink = &*self.sink, "{message}");
        self.startup = Startup::Announced;
    }

    /// Logs why the member has no lanes.
    fn on_unassigned(&self, reason: IdleReason, member_id: &str) {
        let sink = &*self.sink;
        let explanation = match reason {
            IdleReason::Joining => "registering",
            IdleReason::Waiting => "waiting for earlier leases to expire",
            IdleReason::Rebalancing => "rebalancing, waiting for all members to acknowledge",
            IdleReason::Draining => "draining in-flight deliveries",
            IdleReason::LeaseExpired => {
                "lease expired, polling resumes when a heartbeat is acknowledged"
            }
            IdleReason::NoRoutes => {
                "nothing to deliver until an outbox exists and a sink is available"
            }
            IdleReason::Spare => "128 other members own them all, delivering only local writes",
            IdleReason::Incompatible(_) => {
                "other instances use another protocol version; stop them and delete the sink's \
                 document from outbox_members"
            }
            IdleReason::Left => "stopped",
        };

        match reason {
            IdleReason::Joining => tracing::debug!(sink, member_id, "no lanes: {explanation}"),
            IdleReason::LeaseExpired => tracing::warn!(sink, member_id, "no lanes: {explanation}"),
            IdleReason::Incompatible(version) => {
                tracing::error!(sink, member_id, version, "no lanes: {explanation}");
            }
            _ => tracing::info!(sink, member_id, "no lanes: {explanation}"),
        }
    }

    /// Warns once the member has waited for lanes for longer than a lease. The initial wait of a
    /// recreated group does not count.
    pub(super) fn check_stalled(&mut self, group: Option<&GroupState>, now: BootInstant) {
        let members = group.map_or(&[][..], |group| &group.members);
        let is_new_group = members.iter().any(|member| member.acked_epoch.is_none());
        let reason = match self.last_state {
            None | Some(Err(IdleReason::Joining)) => Some("waiting to register"),
            Some(Err(IdleReason::Rebalancing | IdleReason::Draining)) => Some("rebalancing"),
            Some(Err(IdleReason::LeaseExpired)) => Some("heartbeats are failing"),
            Some(_) => None,
        };
        let Some(reason) = reason.filter(|_| !is_new_group) else {
            self.warn_at = None;
            return;
        };

        let warn_at = *self.warn_at.get_or_insert(now + self.lease);
        if now <= warn_at {
            return;
        }

        self.warn_at = Some(now + self.lease * STALL_LOG_LEASES);
        tracing::warn!(
            sink = &*self.sink,
            reason,
            "without lanes for longer than a lease, so this instance polls no rows for the sink; \
             run `toa-outbox check` to find an instance that is dead or slow to drain"
        );
    }

    /// Logs changes of the abort deadline, which also applies while draining.
    pub(super) fn on_abort_deadline(&mut self, until: Option<BootInstant>, now: BootInstant) {
        let Some(member_id) = self.owner.as_deref() else {
            return;
        };

        let previous = std::mem::replace(&mut self.held_until, until);
        let sink = &*self.sink;
        let now = now.0.as_nanos() as u64;

        match until {
            Some(until) if previous != Some(until) => {
                let until = until.0.as_nanos() as u64;
                tracing::debug!(sink, member_id, now, until, "lease extended");
            }
            None if previous.is_some() => {
                tracing::debug!(sink, member_id, now, "released lanes")
            }
            Some(_) | None => {}
        }
    }

    pub(super) fn on_muted(&self) {
        tracing::warn!(
            sink = &*self.sink,
            "membership writes are not reaching a majority, pausing heartbeats so peers can take over"
        );
    }

    pub(super) fn on_timing_change(&mut self, timing: Timing, is_slow: bool) {
        self.lease = timing.lease;
        let sink = &*self.sink;
        let lease = format_duration(timing.lease);
        if is_slow {
            tracing::warn!(
                sink,
                lease,
                "the database is slow, lengthening the lease; check the lag of its replicas"
            );
        } else {
            tracing::info!(
                sink,
                lease,
                "the database has recovered, restoring the lease"
            );
        }
    }

    pub(super) fn on_clock_jump(&self) {
        tracing::warn!(
            sink = &*self.sink,
            "wall clock jumped ahead (host suspended?), releasing lanes until they are reassigned"
        );
    }

    pub(super) fn on_yield_change(&self, yields: bool) {
        let sink = &*self.sink;
        if yields {
            tracing::warn!(
                sink,
                "cannot deliver or record deliveries, yielding lanes to other instances"
            );
        } else {
            tracing::info!(sink, "reclaiming lanes for sink");
        }
    }

    /// Formats one slot (`1/3`) if it applies to all routes, or else each slot with its routes.
    fn format_slots(&self, ownership: &Ownership) -> String {
        let mut slots: BTreeMap<String, Vec<&str>> = BTreeMap::new();
        for (route, slot) in ownership.slots.iter() {
            slots.entry(slot.to_string()).or_default().push(route);
        }

        if slots.len() == 1 && ownership.slots.len() == self.route_count {
            slots.into_keys().collect()
        } else {
            format!("{slots:?}")
        }
    }
}
