//! Randomised simulation of large groups, with clock drift and per-message delays.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use crate::util::clock::BootInstant;

use super::{
    super::{Assignment, GroupState, IdleReason, Input, Response, Route, Routes, Timing},
    instance::{Instance, SentRequest, covers_all, find_overlap, routes},
    store::{Envelope, Mutation, apply, apply_stale, has_survivor},
};

pub const HEARTBEAT: Duration = Duration::from_secs(2);

const ROUTES: [&str; 2] = ["amqp/created", "amqp/updated"];

/// An injected event. The index selects a node.
#[derive(Clone, Copy, Debug)]
pub enum Event {
    Start(usize),
    Crash(usize),
    Leave(usize),
    Pause(usize, Duration),
    /// Partitions one node from the store.
    Isolate(usize, Duration),
    /// There is no primary.
    Down(Duration),
    Drop,
    Dump,
    Restore,
    /// Sets the node's routes from a bitmask.
    SetRoutes(usize, u8),
    ClockJump(usize),
    SetHeartbeat(usize, Duration),
}

#[derive(Clone, Copy, Debug)]
pub struct FaultRates {
    /// Fault rates per thousand messages: lost, duplicated, delayed by up to 3 s, applied but
    /// reported as failed, and applied by a stale primary that rolls it back.
    pub lost: u64,
    pub duplicated: u64,
    pub slow: u64,
    pub failed: u64,
    pub stale: u64,
}

pub const NO_FAULTS: FaultRates = FaultRates {
    lost: 0,
    duplicated: 0,
    slow: 0,
    failed: 0,
    stale: 0,
};

/// Identifies one process by its node and restart count.
#[derive(Clone, Copy)]
struct Process {
    node: usize,
    generation: u32,
}

/// A future event. Requests and replies carry a request id, drains a revocation id.
enum Scheduled {
    Wake(Process, BootInstant),
    Request(Process, u64, Box<Envelope>),
    Reply(Process, u64, Box<Response>),
    Drain(Process, u64),
    Changed,
}

struct Node {
    instance: Option<Instance>,
    generation: u32,
    /// The node's clock reads `offset + rate * now`.
    offset: Duration,
    rate: f64,
    paused_until: Duration,
    isolated_until: Duration,
    last_revocation: u64,
    writes: usize,
}

pub struct Sim {
    pub now: Duration,
    variant: Mutation,
    faults: FaultRates,
    rng: Rng,
    doc: Option<GroupState>,
    dump: Option<(Duration, Option<GroupState>)>,
    down_until: Duration,
    nodes: Vec<Node>,
    /// Ordered by time, then by insertion.
    queue: BTreeMap<(Duration, u64), Scheduled>,
    sequence: u64,
    pub max_drain_ms: u64,
    pub events: usize,
}

impl Sim {
    pub fn new(nodes: usize, seed: u64, faults: FaultRates, variant: Mutation) -> Sim {
        let mut rng = Rng(seed | 1);
        let nodes = (0..nodes).map(|_| Node {
            instance: None,
            generation: 0,
            offset: Duration::from_millis(rng.below(1_000_000)),
            rate: 0.97 + rng.below(60) as f64 / 1000.0,
            paused_until: Duration::ZERO,
            isolated_until: Duration::ZERO,
            last_revocation: 0,
            writes: 0,
        });

        Sim {
            nodes: nodes.collect(),
            rng,
            now: Duration::ZERO,
            variant,
            faults,
            doc: None,
            dump: None,
            down_until: Duration::ZERO,
            queue: BTreeMap::new(),
            sequence: 0,
            max_drain_ms: 10_000,
            events: 0,
        }
    }

    /// Runs until `until`. Fails if a lane ever has two owners.
    pub fn run(&mut self, until: Duration) -> Result<(), String> {
        while let Some(next) = self.queue.first_entry()
            && next.key().0 <= until
        {
            let ((at, _), event) = next.remove_entry();
            self.now = at;
            self.events += 1;
            self.dispatch(event);
            self.check()?;
        }
        self.now = until;
        self.check()
    }

    pub fn check(&self) -> Result<(), String> {
        let holdings = self
            .nodes
            .iter()
            .filter_map(|node| Some(node.instance.as_ref()?.held(self.clock(node))));
        match find_overlap(holdings) {
            None => Ok(()),
            Some(route) => Err(format!(
                "two owners of {route} at {:?}: {:#?}",
                self.now, self.doc
            )),
        }
    }

    pub fn inject(&mut self, event: Event) {
        let count = self.nodes.len();
        match event {
            Event::Start(i) => self.start(i % count),
            Event::Crash(i) => self.nodes[i % count].instance = None,
            Event::Leave(i) => self.send_input(i % count, Input::Leave),
            Event::Pause(i, duration) => self.nodes[i % count].paused_until = self.now + duration,
            Event::Isolate(i, duration) => {
                self.nodes[i % count].isolated_until = self.now + duration
            }
            Event::Down(duration) => self.down_until = self.now + duration,
            Event::Drop => self.doc = None,
            Event::Dump => self.dump = Some((self.now, self.doc.clone())),
            Event::Restore => self.restore(),
            Event::SetRoutes(i, bits) => {
                self.send_input(i % count, Input::SetRoutes(routes_from_bits(bits)))
            }
            Event::SetHeartbeat(i, heartbeat) => {
                self.send_input(i % count, Input::SetTiming(Timing::new(heartbeat)))
            }
            Event::ClockJump(i) => self.send_input(i % count, Input::ClockJump),
        }
    }

    /// Restores the backup if it is older than one lease and has a surviving member.
    fn restore(&mut self) {
        let Some((at, Some(dump))) = &self.dump else {
            return;
        };
        let is_old = self.now > *at + Timing::new(HEARTBEAT).lease * 11 / 10;
        if is_old && has_survivor(Some(dump), self.doc.as_ref()) {
            self.doc = Some(dump.clone());
        }
    }

    fn start(&mut self, i: usize) {
        if self.nodes[i].instance.is_some() {
            return;
        }

        let at = self.clock(&self.nodes[i]);
        let node = &mut self.nodes[i];
        node.generation += 1;
        node.paused_until = self.now;
        node.last_revocation = 0;

        let name = format!("{i}-{}", node.generation);
        let timing = super::instance::timing(HEARTBEAT, self.variant);
        node.instance = Some(Instance::new(
            &name,
            routes_from_bits(3),
            timing,
            at,
            self.variant,
        ));
        self.send_input(i, Input::Tick);
    }

    /// Delivers an input, or drops it if the process is paused.
    fn send_input(&mut self, i: usize, input: Input) {
        if self.nodes[i].paused_until <= self.now {
            self.step(i, |instance, at| instance.step(at, input));
        }
    }

    fn clock(&self, node: &Node) -> BootInstant {
        BootInstant(node.offset + self.now.mul_f64(node.rate))
    }

    fn step(
        &mut self,
        i: usize,
        step: impl FnOnce(&mut Instance, BootInstant) -> Option<SentRequest>,
    ) {
        let at = self.clock(&self.nodes[i]);
        let node = &mut self.nodes[i];
        let Some(instance) = &mut node.instance else {
            return;
        };

        let sent = step(instance, at);
        let next = instance.protocol.next_tick();
        let process = Process {
            node: i,
            generation: node.generation,
        };

        let duration = next
            .duration_since(at)
            .max(Duration::from_millis(1))
            .div_f64(node.rate);

        let drain = instance
            .draining
            .filter(|revocation| *revocation > node.last_revocation);
        node.last_revocation = drain.unwrap_or(node.last_revocation);
        if instance.protocol.has_left() {
            node.instance = None;
        }

        self.schedule(duration, Scheduled::Wake(process, next));
        if let Some(revocation) = drain {
            let duration = self.rng.skewed(self.max_drain_ms);
            self.schedule(duration, Scheduled::Drain(process, revocation));
        }

        if let Some(SentRequest {
            request_id,
            envelope,
        }) = sent
        {
            self.send(process, request_id, envelope);
        }
    }

    fn send(&mut self, process: Process, request_id: u64, envelope: Envelope) {
        self.nodes[process.node].writes += 1;
        let envelope = Box::new(envelope);
        if self.rng.hits(self.faults.duplicated) {
            let duration = self.rng.skewed(20_000);
            self.schedule(
                duration,
                Scheduled::Request(process, request_id, envelope.clone()),
            );
        }

        if !self.rng.hits(self.faults.lost) && self.nodes[process.node].isolated_until <= self.now {
            let duration = self.delay();
            self.schedule(duration, Scheduled::Request(process, request_id, envelope));
        }
    }

    fn delay(&mut self) -> Duration {
        if self.rng.hits(self.faults.slow) {
            self.rng.skewed(20_000)
        } else {
            Duration::from_micros(200 + self.rng.below(4_000))
        }
    }

    fn schedule(&mut self, duration: Duration, event: Scheduled) {
        self.sequence += 1;
        self.queue
            .insert((self.now + duration, self.sequence), event);
    }

    fn dispatch(&mut self, event: Scheduled) {
        if let Scheduled::Wake(process, _)
        | Scheduled::Reply(process, ..)
        | Scheduled::Drain(process, _) = &event
        {
            let node = &self.nodes[process.node];
            if node.instance.is_none() || node.generation != process.generation {
                return;
            }
            if node.paused_until > self.now {
                self.schedule(node.paused_until - self.now, event);
                return;
            }
        }

        match event {
            Scheduled::Wake(Process { node, .. }, at) => {
                // Ignore superseded timers.
                if self.nodes[node]
                    .instance
                    .as_ref()
                    .is_some_and(|instance| instance.protocol.next_tick() <= at)
                {
                    self.step(node, |instance, now| instance.step(now, Input::Tick));
                }
            }
            Scheduled::Request(process, request_id, envelope) => {
                self.handle_request(process, request_id, &envelope)
            }
            Scheduled::Reply(process, request_id, response) => {
                self.step(process.node, |instance, now| {
                    instance.reply(now, request_id, *response)
                });
            }
            Scheduled::Drain(process, revocation) => self.step(process.node, |instance, now| {
                if instance.draining == Some(revocation) {
                    instance.drain(now)
                } else {
                    None
                }
            }),
            Scheduled::Changed => {
                for i in 0..self.nodes.len() {
                    if self.nodes[i].isolated_until <= self.now {
                        self.send_input(i, Input::Changed);
                    }
                }
            }
        }
    }

    fn handle_request(&mut self, process: Process, request_id: u64, envelope: &Envelope) {
        let response = if self.down_until > self.now {
            Response::Failed
        } else if self.rng.hits(self.faults.stale) {
            apply_stale(&self.doc, envelope, self.variant)
        } else {
            let before = self.doc.as_ref().map(super::world::change_key);
            let response = apply(&mut self.doc, envelope, self.variant);
            if before != self.doc.as_ref().map(super::world::change_key) {
                let duration = self.delay();
                self.schedule(duration, Scheduled::Changed);
            }

            if self.rng.hits(self.faults.failed) {
                Response::Failed
            } else {
                response
            }
        };

        if !self.rng.hits(self.faults.lost) && self.nodes[process.node].isolated_until <= self.now {
            let duration = self.delay();
            self.schedule(
                duration,
                Scheduled::Reply(process, request_id, Box::new(response)),
            );
        }
    }

    /// Stops all faults and returns the heartbeat intervals until every served lane has an owner.
    pub fn recover(&mut self, heartbeats: u32) -> Result<f64, String> {
        self.faults = NO_FAULTS;
        self.down_until = self.now;
        self.nodes
            .iter_mut()
            .for_each(|node| node.isolated_until = self.now);
        self.nodes
            .iter_mut()
            .for_each(|node| node.paused_until = node.paused_until.min(self.now + HEARTBEAT));

        for tenth in 0..heartbeats * 10 {
            if self.is_covered() {
                return Ok(f64::from(tenth) / 10.0);
            }
            self.run(self.now + HEARTBEAT / 10)?;
        }
        Err(format!(
            "lanes still unowned after {heartbeats} heartbeats: {:#?}",
            self.doc
        ))
    }

    pub fn members(&self) -> Vec<super::super::UniqueId> {
        self.doc
            .iter()
            .flat_map(|document| &document.members)
            .map(|member| member.id.clone())
            .collect()
    }

    fn live(&self) -> impl Iterator<Item = (&Node, &Instance)> {
        self.nodes
            .iter()
            .filter_map(|node| Some((node, node.instance.as_ref()?)))
    }

    pub fn is_covered(&self) -> bool {
        let served: BTreeSet<Route> = self
            .live()
            .filter(|(_, instance)| !instance.is_leaving())
            .flat_map(|(_, instance)| instance.protocol.routes.iter().cloned())
            .collect();
        covers_all(
            &Routes::new(served),
            self.live()
                .map(|(node, instance)| instance.owned(self.clock(node))),
        )
    }

    /// Returns the lanes of the first route that node `i` owns, as a bitmask.
    pub fn lanes(&self, i: usize) -> u128 {
        let node = &self.nodes[i];
        let owned = node
            .instance
            .as_ref()
            .map(|instance| instance.owned(self.clock(node)));
        let mut owned = owned.into_iter().flatten();
        let first = owned.find(|(route, _)| &**route == ROUTES[0]);
        first.map_or(0, |(_, lanes)| lanes)
    }

    /// Returns the numbers of owners, spares and requests sent.
    pub fn stats(&self) -> (usize, usize, usize) {
        let count_where = |predicate: fn(&Assignment) -> bool| {
            self.live()
                .filter(|(_, instance)| predicate(instance.protocol.assignment()))
                .count()
        };
        (
            count_where(Assignment::is_ok),
            count_where(|assignment| *assignment == Err(IdleReason::Spare)),
            self.nodes.iter().map(|node| node.writes).sum(),
        )
    }

    /// Returns the largest and smallest number of lanes per owner of a route.
    pub fn share_range(&self) -> (u32, u32) {
        let lanes = |(node, instance): (&Node, &Instance)| {
            instance
                .owned(self.clock(node))
                .iter()
                .map(|(_, lanes)| lanes.count_ones())
                .max()
        };
        let shares: Vec<u32> = self.live().filter_map(lanes).collect();
        (
            shares.iter().copied().max().unwrap_or(0),
            shares.iter().copied().min().unwrap_or(0),
        )
    }
}

fn routes_from_bits(bits: u8) -> Routes {
    routes(
        &ROUTES
            .iter()
            .enumerate()
            .filter(|(i, _)| bits >> i & 1 == 1)
            .map(|(_, name)| *name)
            .collect::<Vec<_>>(),
    )
}

/// A deterministic random number generator.
struct Rng(u64);

impl Rng {
    fn next(&mut self) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 16
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.next() % bound
    }

    fn hits(&mut self, per_mille: u64) -> bool {
        self.below(1000) < per_mille
    }

    /// Returns a random duration of up to `max_ms`, skewed towards zero.
    fn skewed(&mut self, max_ms: u64) -> Duration {
        let fraction = self.below(1000) as f64 / 1000.0;
        Duration::from_secs_f64(fraction.powi(4) * max_ms as f64 / 1000.0)
    }
}
