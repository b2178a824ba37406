//! What a member tells the operator: debug while all is well, info on a change, warn when something was lost.

use std::collections::BTreeMap;

use crate::store::members::codec::NoReply;
use crate::{
    membership::{Assignment, Epoch, Name, Outcome, Ownership, Reason, Request},
    model::clock::Moment,
    telemetry::{log::Reports, metrics},
};

pub(super) struct Says {
    group: String,
    /// How many routes there are.
    pub(super) routes: usize,
    /// Under which id lanes were owned last.
    owner: Option<Name>,
    /// Until when something is held, as it was said last.
    held: Option<Moment>,
    reports: Reports,
    /// What was said last of the assignment: the epoch whose lanes are owned, or why none are.
    said: Option<Result<Epoch, Reason>>,
}

impl Says {
    pub(super) fn new(group: &str) -> Self {
        Self {
            group: group.into(),
            routes: 0,
            owner: None,
            held: None,
            reports: Reports::default(),
            said: None,
        }
    }

    /// Of each request; a fault the first time, then counted.
    pub(super) fn asked(&mut self, request: &Request, outcome: &Result<Outcome, NoReply>) {
        let group = &*self.group;
        let problem = match outcome {
            Ok(_) => return tracing::trace!(group, ?request, ?outcome, "asked"),
            // It was said when the silence began.
            Err(NoReply::Unsent) => return,
            Err(problem) => problem,
        };
        self.reports.alike(&problem.to_string(), |times| {
            tracing::warn!(
                group,
                %problem,
                times,
                "a request on outbox_slots failed; without it, lanes are lost. The user needs find, insert and update \
                 there, and the primary has to answer within a beat (TOA_ATOMICITY_INTERVAL)"
            );
        });
    }

    /// Of what is owned, each time the protocol says so.
    pub(super) fn assigned(
        &mut self,
        assignment: &Assignment,
        me: Option<&Name>,
        members: usize,
        now: Moment,
    ) {
        if assignment.is_ok() {
            self.owner = me.cloned();
        }
        let group = &*self.group;
        let me = me.map_or("nobody", |me| me);
        let said = assignment.clone().map(|own| own.epoch);
        // A spare says so once, however often those change of whom it is one: it has nothing to lose.
        let was_spare = self.said == Some(Err(Reason::Spare));
        let is_news = matches!(said, Ok(_) | Err(Reason::Foreign(_) | Reason::Left));
        if self.said.as_ref() == Some(&said) || (was_spare && !is_news) {
            return;
        }
        metrics::members(group, members);
        let slots = match assignment {
            Ok(own) => self.slots(own),
            Err(_) => String::new(),
        };
        // By the clock that all processes of a machine share, so that what they own can be compared.
        let now = now.0.as_nanos() as u64;
        tracing::debug!(group, me, now, slots, "its lanes change");
        match assignment {
            Ok(own) => {
                let epoch = own.epoch.number;
                tracing::info!(group, me, slots, epoch, members, "owns lanes");
            }
            Err(reason) => self.owns_nothing(*reason, me),
        }
        self.said = Some(said);
    }

    fn owns_nothing(&self, reason: Reason, me: &str) {
        let group = &*self.group;
        match reason {
            Reason::Joining => tracing::debug!(group, me, "owns nothing: joining"),
            Reason::Waiting => tracing::info!(
                group,
                me,
                "owns nothing yet: it is the first replica, and waits some seconds in case others are still at work"
            ),
            Reason::Unsettled => tracing::info!(
                group,
                me,
                "owns nothing for now: the members changed, and not all have let go of their lanes"
            ),
            Reason::StandingDown => {
                tracing::info!(group, me, "owns nothing for now: letting go of its lanes");
            }
            Reason::Lapsed => tracing::warn!(
                group,
                me,
                "owns nothing: it cannot know whether it still does, no sign of life was acknowledged in time; it delivers again \
                 when MongoDB answers"
            ),
            Reason::Unserving => tracing::info!(
                group,
                me,
                "owns nothing for now: none of its sinks takes messages, or there is no outbox yet; another line of this log says which"
            ),
            Reason::Spare => tracing::info!(
                group,
                me,
                "owns nothing: it is a spare, 128 other members come before it; it still publishes what it writes itself"
            ),
            Reason::Foreign(version) => tracing::error!(
                group,
                me,
                version,
                "owns nothing: the group speaks another version of the protocol; it joins once no member of that \
                 version is left and its document is gone"
            ),
            Reason::Left => tracing::info!(group, me, "owns nothing any more: left the group"),
        }
    }

    /// Of what is still in hand, lanes that are owned or rows of lanes that were, each time it may be for longer.
    pub(super) fn holds(&mut self, until: Option<Moment>, now: Moment) {
        let Some(me) = self.owner.as_deref() else {
            return;
        };
        let before = std::mem::replace(&mut self.held, until);
        let (group, now) = (&*self.group, now.0.as_nanos() as u64);
        match until {
            Some(until) if before != Some(until) => {
                let until = until.0.as_nanos() as u64;
                tracing::debug!(group, me, now, until, "holds its lanes");
            }
            None if before.is_some() => tracing::debug!(group, me, now, "let go of its lanes"),
            Some(_) | None => {}
        }
    }

    pub(super) fn falls_silent(&self) {
        tracing::warn!(
            group = &*self.group,
            "writes are done and no majority acknowledges them: silent for a while, so that others may have its lanes"
        );
    }

    pub(super) fn doubts(&self) {
        tracing::warn!(
            group = &*self.group,
            "the wall clock ran ahead by a beat: was this machine stopped? Its lanes are given up until the others agree"
        );
    }

    /// Of leaving the lanes of a sink to those who can work on them.
    pub(super) fn serves(&self, sink: &str, serves: bool) {
        let group = &*self.group;
        match serves {
            true => tracing::info!(group, sink, "takes lanes again"),
            false => tracing::warn!(
                group,
                sink,
                "cannot publish or mark, and another can: its lanes are theirs meanwhile"
            ),
        }
    }

    /// `1/3` where that goes for every route, else each slot with its routes.
    fn slots(&self, own: &Ownership) -> String {
        let mut slots: BTreeMap<String, Vec<&str>> = BTreeMap::new();
        for (route, slot) in own.slots.iter() {
            slots.entry(slot.to_string()).or_default().push(route);
        }
        match slots.len() {
            1 if own.slots.len() == self.routes => slots.into_keys().collect(),
            _ => format!("{slots:?}"),
        }
    }
}
