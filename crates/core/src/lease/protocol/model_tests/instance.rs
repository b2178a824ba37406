//! A modelled process: the protocol, and a worst-case host that uses every lane as long as it may.

use std::time::Duration;

use super::{
    super::{Input, Output, Protocol, Response, Route, Routes, Timing},
    store::{Envelope, Mutation, mutate_request, mutate_response},
};
use crate::{model::lane::LANES, util::clock::BootInstant};

/// A lane bitmask per route.
pub type Lanes = Vec<(Route, u128)>;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Instance {
    pub protocol: Protocol,
    /// The lanes used since the last drain.
    held_lanes: Lanes,
    /// The id of the pending revocation.
    pub draining: Option<u64>,
    mutation: Mutation,
}

pub struct SentRequest {
    pub request_id: u64,
    pub envelope: Envelope,
}

impl Instance {
    pub fn new(
        process: &str,
        routes: Routes,
        timing: Timing,
        now: BootInstant,
        mutation: Mutation,
    ) -> Instance {
        let protocol = Protocol::new(process, routes, timing, now);
        Instance {
            protocol,
            held_lanes: Vec::new(),
            draining: None,
            mutation,
        }
    }

    /// Steps the protocol, applies its outputs, and returns the request to send.
    pub fn step(&mut self, now: BootInstant, input: Input) -> Option<SentRequest> {
        let mut sent = None;
        let mut inputs = vec![self.mutate_input(input)];
        if self.mutation.ignores_expiry() {
            inputs.push(Input::Tick);
        }

        while let Some(input) = inputs.pop() {
            let outputs = self.protocol.step(now, input);
            for output in outputs {
                match output {
                    Output::Send {
                        request_id,
                        request,
                    } => {
                        assert!(sent.is_none(), "two requests in one step");
                        let next_heartbeat =
                            self.own_entry().map_or(1, |member| member.heartbeat + 1);
                        let envelope = Envelope {
                            request: mutate_request(request, self.mutation),
                            next_heartbeat,
                            routes: self.protocol.routes.clone(),
                        };
                        sent = Some(SentRequest {
                            request_id,
                            envelope,
                        });
                    }
                    Output::Drain { revocation } if self.mutation == Mutation::DrainedTooEarly => {
                        inputs.push(Input::Drained { revocation });
                    }
                    Output::Drain { revocation } => self.draining = Some(revocation),
                    Output::Abort { revocation } => {
                        self.release();
                        inputs.push(Input::Drained { revocation });
                    }
                    Output::Assigned(_) => {}
                }
            }
            self.mutate_state();
        }

        self.work(now);
        sent
    }

    fn own_entry(&self) -> Option<&super::super::Member> {
        let super::super::State::Member(member) = &self.protocol.state else {
            return None;
        };
        self.protocol.group()?.member(&member.id)
    }

    fn mutate_input(&self, input: Input) -> Input {
        match input {
            Input::Reply {
                request_id,
                response,
            } => Input::Reply {
                request_id,
                response: mutate_response(response, self.own_entry(), self.mutation),
            },
            other => other,
        }
    }

    fn mutate_state(&mut self) {
        if self.mutation == Mutation::JoinerSkipsLease {
            let peers = self.protocol.admission.peers.heartbeats.values_mut();
            peers.for_each(|peer| peer.since = BootInstant::default());
        }
        if let super::super::State::Member(member) = &mut self.protocol.state {
            member.lease_expired &= !self.mutation.ignores_expiry();
        }
    }

    pub fn drain(&mut self, now: BootInstant) -> Option<SentRequest> {
        let revocation = self.draining?;
        self.release();
        self.step(now, Input::Drained { revocation })
    }

    fn release(&mut self) {
        self.held_lanes.clear();
        self.draining = None;
    }

    /// Starts work in every owned lane.
    fn work(&mut self, now: BootInstant) {
        for (route, lanes) in self.owned(now) {
            match self.held_lanes.iter_mut().find(|(held, _)| *held == route) {
                Some((_, held)) => *held |= lanes,
                None => self.held_lanes.push((route, lanes)),
            }
        }
    }

    /// Returns the lanes in which a send may start at `now`.
    pub fn owned(&self, now: BootInstant) -> Lanes {
        let Ok(ownership) = self.protocol.assignment() else {
            return Vec::new();
        };
        if now >= ownership.until && self.mutation != Mutation::IgnoreDeadline {
            return Vec::new();
        }

        let lanes = |slot: crate::model::lane::Slot| {
            (0..LANES)
                .filter(|lane| slot.owns(*lane))
                .fold(0, |lanes, lane| lanes | 1u128 << lane)
        };
        ownership
            .slots
            .iter()
            .map(|(route, slot)| (route.clone(), lanes(*slot)))
            .collect()
    }

    /// Returns the lanes that may have work in flight at `now`: neither drained nor aborted.
    pub fn held(&self, now: BootInstant) -> Lanes {
        let ignores_deadline =
            self.mutation == Mutation::IgnoreDeadline && self.protocol.assignment().is_ok();
        if ignores_deadline
            || self
                .protocol
                .abort_at()
                .is_some_and(|deadline| now < deadline)
        {
            self.held_lanes.clone()
        } else {
            Vec::new()
        }
    }

    pub fn is_leaving(&self) -> bool {
        self.protocol.leaving
    }

    pub fn reply(
        &mut self,
        now: BootInstant,
        request_id: u64,
        response: Response,
    ) -> Option<SentRequest> {
        self.step(
            now,
            Input::Reply {
                request_id,
                response,
            },
        )
    }
}

/// Returns a route on which two instances hold the same lane.
pub fn find_overlap<'a>(holdings: impl Iterator<Item = Lanes> + 'a) -> Option<Route> {
    let mut merged: Lanes = Vec::new();
    for (route, lanes) in holdings.flatten() {
        match merged.iter_mut().find(|(other, _)| *other == route) {
            Some((_, taken)) if *taken & lanes != 0 => return Some(route),
            Some((_, taken)) => *taken |= lanes,
            None => merged.push((route, lanes)),
        }
    }
    None
}

/// Returns `true` if every lane of every route is held.
pub fn covers_all<'a>(routes: &Routes, holdings: impl Iterator<Item = Lanes> + 'a) -> bool {
    let merged: Vec<(Route, u128)> = holdings.flatten().collect();
    routes.iter().all(|route| {
        merged
            .iter()
            .filter(|(other, _)| other == route)
            .fold(0, |lanes, (_, owned)| lanes | owned)
            == u128::MAX
    })
}

pub fn routes(names: &[&str]) -> Routes {
    Routes::new(names.iter().map(|name| Route::from(*name)).collect())
}

pub fn timing(heartbeat: Duration, mutation: Mutation) -> Timing {
    let timing = Timing::new(heartbeat);
    match mutation {
        Mutation::ShortLease => Timing {
            lease: timing.stop_after,
            ..timing
        },
        _ => timing,
    }
}
