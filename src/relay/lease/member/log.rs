//! What a member tells the operator: debug while all is well, info on a change, warn when something was lost.

use std::collections::BTreeMap;

use crate::store::members::codec::RequestError;
use crate::{
    membership::{Assignment, Epoch, IdleReason, Ownership, Request, Response, UniqueId},
    model::clock::BootInstant,
    telemetry::{log::LogThrottle, metrics},
};

pub(super) struct MembershipLog {
    group: String,
    /// How many routes there are.
    pub(super) route_count: usize,
    /// Under which id lanes were owned last.
    owner: Option<UniqueId>,
    /// Until when something is held, as it was said last.
    held_until: Option<BootInstant>,
    log_throttle: LogThrottle,
    /// What was said last of the assignment: the epoch whose lanes are owned, or why none are.
    last_state: Option<Result<Epoch, IdleReason>>,
}

impl MembershipLog {
    pub(super) fn new(group: &str) -> Self {
        Self {
            group: group.into(),
            route_count: 0,
            owner: None,
            held_until: None,
            log_throttle: LogThrottle::default(),
            last_state: None,
        }
    }

    /// Of each request; a fault the first time, then counted.
    pub(super) fn on_response(
        &mut self,
        request: &Request,
        outcome: &Result<Response, RequestError>,
    ) {
        let group = &*self.group;
        let error = match outcome {
            Ok(_) => return tracing::trace!(group, ?request, ?outcome, "asked"),
            // It was said when the silence began.
            Err(RequestError::NotSent) => return,
            Err(error) => error,
        };
        self.log_throttle.log_similar(&error.to_string(), |count| {
            tracing::warn!(
                group,
                %error,
                count,
                "a request on outbox_slots failed; without it, lanes are lost. The user needs find, insert and update \
                 there, and the primary has to answer within a beat (TOA_ATOMICITY_INTERVAL)"
            );
        });
    }

    /// Of what is owned, each time the protocol says so.
    pub(super) fn on_assignment(
        &mut self,
        assignment: &Assignment,
        member_id: Option<&UniqueId>,
        members: usize,
        now: BootInstant,
    ) {
        if assignment.is_ok() {
            self.owner = member_id.cloned();
        }
        let group = &*self.group;
        let member_id = member_id.map_or("nobody", |member_id| member_id);
        let state = assignment.clone().map(|ownership| ownership.epoch);
        // A spare says so once, however often those change of whom it is one: it has nothing to lose.
        let was_spare = self.last_state == Some(Err(IdleReason::Spare));
        let is_notable = matches!(
            state,
            Ok(_) | Err(IdleReason::Incompatible(_) | IdleReason::Left)
        );
        if self.last_state.as_ref() == Some(&state) || (was_spare && !is_notable) {
            return;
        }
        metrics::members(group, members);
        let slots = match assignment {
            Ok(ownership) => self.format_slots(ownership),
            Err(_) => String::new(),
        };
        // By the clock that all processes of a machine share, so that what they own can be compared.
        let now = now.0.as_nanos() as u64;
        tracing::debug!(group, member_id, now, slots, "its lanes change");
        match assignment {
            Ok(ownership) => {
                let epoch = ownership.epoch.number;
                tracing::info!(group, member_id, slots, epoch, members, "owns lanes");
            }
            Err(reason) => self.on_unassigned(*reason, member_id),
        }
        self.last_state = Some(state);
    }

    fn on_unassigned(&self, reason: IdleReason, member_id: &str) {
        let group = &*self.group;
        match reason {
            IdleReason::Joining => tracing::debug!(group, member_id, "owns nothing: joining"),
            IdleReason::Waiting => tracing::info!(
                group,
                member_id,
                "owns nothing yet: it is the first replica, and waits some seconds in case others are still at work"
            ),
            IdleReason::Rebalancing => tracing::info!(
                group,
                member_id,
                "owns nothing for now: the members changed, and not all have let go of their lanes"
            ),
            IdleReason::Draining => {
                tracing::info!(
                    group,
                    member_id,
                    "owns nothing for now: letting go of its lanes"
                );
            }
            IdleReason::LeaseExpired => tracing::warn!(
                group,
                member_id,
                "owns nothing: it cannot know whether it still does, no sign of life was acknowledged in time; it delivers again \
                 when MongoDB answers"
            ),
            IdleReason::NoRoutes => tracing::info!(
                group,
                member_id,
                "owns nothing for now: none of its sinks takes messages, or there is no outbox yet; another line of this log says which"
            ),
            IdleReason::Spare => tracing::info!(
                group,
                member_id,
                "owns nothing: it is a spare, 128 other members come before it; it still publishes what it writes itself"
            ),
            IdleReason::Incompatible(version) => tracing::error!(
                group,
                member_id,
                version,
                "owns nothing: the group speaks another version of the protocol; it joins once no member of that \
                 version is left and its document is gone"
            ),
            IdleReason::Left => {
                tracing::info!(group, member_id, "owns nothing any more: left the group")
            }
        }
    }

    /// Of what is still in hand, lanes that are owned or rows of lanes that were, each time it may be for longer.
    pub(super) fn on_hold(&mut self, until: Option<BootInstant>, now: BootInstant) {
        let Some(member_id) = self.owner.as_deref() else {
            return;
        };
        let previous = std::mem::replace(&mut self.held_until, until);
        let (group, now) = (&*self.group, now.0.as_nanos() as u64);
        match until {
            Some(until) if previous != Some(until) => {
                let until = until.0.as_nanos() as u64;
                tracing::debug!(group, member_id, now, until, "holds its lanes");
            }
            None if previous.is_some() => {
                tracing::debug!(group, member_id, now, "let go of its lanes")
            }
            Some(_) | None => {}
        }
    }

    pub(super) fn on_muted(&self) {
        tracing::warn!(
            group = &*self.group,
            "writes are done and no majority acknowledges them: silent for a while, so that others may have its lanes"
        );
    }

    pub(super) fn on_clock_jump(&self) {
        tracing::warn!(
            group = &*self.group,
            "the wall clock ran ahead by a beat: was this machine stopped? Its lanes are given up until the others agree"
        );
    }

    /// Of leaving the lanes of a sink to those who can work on them.
    pub(super) fn serving(&self, sink: &str, serving: bool) {
        let group = &*self.group;
        if serving {
            tracing::info!(group, sink, "takes lanes again")
        } else {
            tracing::warn!(
                group,
                sink,
                "cannot publish or mark, and another can: its lanes are theirs meanwhile"
            )
        }
    }

    /// `1/3` where that goes for every route, else each slot with its routes.
    fn format_slots(&self, ownership: &Ownership) -> String {
        let mut slots: BTreeMap<String, Vec<&str>> = BTreeMap::new();
        for (route, slot) in ownership.slots.iter() {
            slots.entry(slot.to_string()).or_default().push(route);
        }
        match slots.len() {
            1 if ownership.slots.len() == self.route_count => slots.into_keys().collect(),
            _ => format!("{slots:?}"),
        }
    }
}
