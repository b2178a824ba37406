//! The model checker's state: a few instances, a store and a network, in ticks of half a heartbeat.
//!
//! Normal actions take no time, and all their interleavings are explored. Each fault uses one unit
//! of a small budget. A delayed message may arrive at any later time, or never.

use std::{rc::Rc, time::Duration};

use crate::util::clock::BootInstant;

use super::{
    super::{GroupState, Input, Request, Response, Routes, Timing},
    instance::{Instance, Lanes, SentRequest, covers_all, find_overlap},
    store::{Envelope, Mutation, apply, apply_stale, has_survivor},
};

pub const TICK: Duration = Duration::from_secs(1);
pub const HEARTBEAT_TICKS: u32 = 2;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct World {
    pub now: u32,
    pub fault_budget: u8,
    pub doc: Option<GroupState>,
    down: bool,
    dump: Option<(u32, Option<GroupState>)>,
    pub nodes: Vec<Node>,
    messages: Vec<Message>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Node {
    pub instance: Option<Rc<Instance>>,
    /// The number of processes started on this node so far.
    starts: u8,
    starts_left: u8,
    paused: bool,
    slow_drain: bool,
    notified: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Message {
    node: u8,
    process: u8,
    request_id: u64,
    delayed: bool,
    payload: Payload,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Payload {
    Request(Envelope),
    Reply(Response),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Start(u8),
    /// Applies and answers a request, or delivers a delayed reply.
    Deliver(u8),
    Drain(u8),
    Notify(u8),
    Resume(u8),
    Elect,
    Advance,
    Dump,
    /// Holds the index of the affected message or node, or 0 for store faults.
    Fault(Fault, u8),
}

/// The parameters of one exploration.
#[derive(Clone, Debug)]
pub struct Rules {
    pub variant: Mutation,
    pub timing: Timing,
    pub routes: Routes,
    /// The routes that remain after [`Fault::Withdraw`].
    pub reduced_routes: Routes,
    pub until: u32,
    pub hints: bool,
    /// Also restores backups without a surviving member, which the protocol does not tolerate.
    pub any_dump: bool,
    pub faults: &'static [Fault],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    Delay,
    Duplicate,
    LateReply,
    FailedReply,
    StaleReply,
    SlowDrain,
    Pause,
    Crash,
    Leave,
    Withdraw,
    /// Doubles the heartbeat interval, or restores it.
    Retime,
    Down,
    Drop,
    Restore,
}

impl World {
    pub fn new(nodes: usize, starts: u8, fault_budget: u8) -> World {
        let node = Node {
            instance: None,
            starts: 0,
            starts_left: starts,
            paused: false,
            slow_drain: false,
            notified: false,
        };
        World {
            now: 0,
            fault_budget,
            doc: None,
            down: false,
            dump: None,
            nodes: vec![node; nodes],
            messages: Vec::new(),
        }
    }

    pub fn moment(&self) -> BootInstant {
        BootInstant(TICK * self.now)
    }

    fn node_ids(&self) -> impl Iterator<Item = u8> + use<> {
        0..u8::try_from(self.nodes.len()).unwrap_or(u8::MAX)
    }

    fn can_deliver(&self, message: &Message) -> bool {
        let node = &self.nodes[usize::from(message.node)];
        match message.payload {
            Payload::Request(_) => true,
            Payload::Reply(_) => !node.paused && node.instance.is_some(),
        }
    }

    fn can_drain(&self, node: u8) -> bool {
        let node = &self.nodes[usize::from(node)];
        !node.paused
            && node
                .instance
                .as_ref()
                .is_some_and(|instance| instance.draining.is_some())
    }

    pub fn actions(&self, rules: &Rules, actions: &mut Vec<Action>) {
        actions.clear();
        self.normal_actions(rules, actions);
        if self.fault_budget > 0 {
            self.fault_actions(rules, actions);
        }
    }

    fn normal_actions(&self, rules: &Rules, actions: &mut Vec<Action>) {
        let mut idle = true;
        for (i, message) in self.messages.iter().enumerate() {
            if self.can_deliver(message) {
                actions.push(Action::Deliver(to_u8(i)));
                idle &= message.delayed;
            }
        }

        for i in self.node_ids() {
            let node = &self.nodes[usize::from(i)];
            if node.instance.is_none() && node.starts_left > 0 {
                actions.push(Action::Start(i));
            }
            if self.can_drain(i) {
                actions.push(Action::Drain(i));
                idle &= node.slow_drain;
            }
            if node.notified && !node.paused && node.instance.is_some() {
                actions.push(Action::Notify(i));
            }
            if node.paused {
                actions.push(Action::Resume(i));
            }
        }

        if self.down {
            actions.push(Action::Elect);
        }
        if idle && self.now < rules.until {
            actions.push(Action::Advance);
        }
    }

    fn fault_actions(&self, rules: &Rules, actions: &mut Vec<Action>) {
        let mut offer = |fault: Fault, i: u8, is_possible: bool| {
            if is_possible && rules.faults.contains(&fault) {
                actions.push(Action::Fault(fault, i));
            }
        };

        for (i, message) in self.messages.iter().enumerate() {
            let is_new = !message.delayed && matches!(message.payload, Payload::Request(_));
            offer(Fault::Delay, to_u8(i), is_new);
            offer(Fault::Duplicate, to_u8(i), is_new);
            offer(Fault::LateReply, to_u8(i), is_new);
            offer(Fault::FailedReply, to_u8(i), is_new);
            offer(Fault::StaleReply, to_u8(i), is_new);
        }

        for i in self.node_ids() {
            let node = &self.nodes[usize::from(i)];
            let Some(instance) = &node.instance else {
                continue;
            };
            offer(
                Fault::SlowDrain,
                i,
                !node.slow_drain && instance.draining.is_some(),
            );
            offer(Fault::Pause, i, !node.paused);
            offer(Fault::Crash, i, true);
            offer(Fault::Leave, i, !instance.is_leaving());
            offer(Fault::Withdraw, i, true);
            offer(Fault::Retime, i, true);
        }

        offer(Fault::Down, 0, !self.down);
        offer(Fault::Drop, 0, self.doc.is_some());
        match &self.dump {
            Some((at, dump)) => {
                let is_old = self.now >= at + 3 * HEARTBEAT_TICKS;
                let is_covered = rules.any_dump || has_survivor(dump.as_ref(), self.doc.as_ref());
                offer(Fault::Restore, 0, is_old && is_covered);
            }
            None if rules.faults.contains(&Fault::Restore) => actions.push(Action::Dump),
            None => {}
        }
    }

    pub fn act(&mut self, action: Action, rules: &Rules) {
        match action {
            Action::Start(i) => self.start(i, rules),
            Action::Deliver(i) => self.deliver(i, rules),
            Action::Drain(i) => {
                self.nodes[usize::from(i)].slow_drain = false;
                self.step_node(i, |instance, now| instance.drain(now));
            }
            Action::Notify(i) => {
                self.nodes[usize::from(i)].notified = false;
                self.step_node(i, |instance, now| instance.step(now, Input::Changed));
            }
            Action::Resume(i) => {
                self.nodes[usize::from(i)].paused = false;
                self.step_node(i, |instance, now| instance.step(now, Input::Tick));
            }
            Action::Elect => self.down = false,
            Action::Advance => self.advance(),
            Action::Dump => self.dump = Some((self.now, self.doc.clone())),
            Action::Fault(fault, i) => {
                self.fault_budget -= 1;
                self.inject(fault, i, rules);
            }
        }

        self.messages.sort_by_key(|message| {
            (
                message.node,
                message.process,
                message.request_id,
                message.delayed,
                matches!(message.payload, Payload::Request(_)),
            )
        });
    }

    fn inject(&mut self, fault: Fault, i: u8, rules: &Rules) {
        match fault {
            Fault::Delay => self.messages[usize::from(i)].delayed = true,
            Fault::Duplicate => {
                let mut copy = self.messages[usize::from(i)].clone();
                copy.delayed = true;
                self.messages.push(copy);
            }
            Fault::LateReply => {
                let message = self.messages.remove(usize::from(i));
                if let Some(response) = self.apply(&message, rules) {
                    self.messages.push(Message {
                        delayed: true,
                        payload: Payload::Reply(response),
                        ..message
                    });
                }
            }
            Fault::FailedReply => {
                let message = self.messages.remove(usize::from(i));
                if self.apply(&message, rules).is_some() {
                    self.messages.push(Message {
                        payload: Payload::Reply(Response::Failed),
                        ..message
                    });
                }
            }
            Fault::StaleReply => self.reply_stale(i, rules),
            Fault::SlowDrain => self.nodes[usize::from(i)].slow_drain = true,
            Fault::Pause => self.nodes[usize::from(i)].paused = true,
            Fault::Crash => self.crash(i),
            Fault::Leave => self.step_node(i, |instance, now| instance.step(now, Input::Leave)),
            Fault::Withdraw => {
                let reduced_routes = rules.reduced_routes.clone();
                self.step_node(i, |instance, now| {
                    instance.step(now, Input::SetRoutes(reduced_routes))
                });
            }
            Fault::Retime => self.step_node(i, |instance, now| {
                let timing = if instance.protocol.timing() == rules.timing {
                    Timing::new(rules.timing.heartbeat * 2)
                } else {
                    rules.timing
                };
                instance.step(now, Input::SetTiming(timing))
            }),
            Fault::Down => self.down = true,
            Fault::Drop => self.doc = None,
            Fault::Restore => {
                if let Some((_, document)) = self.dump.take() {
                    self.doc = document;
                }
            }
        }
    }

    fn start(&mut self, i: u8, rules: &Rules) {
        let now = self.moment();
        let node = &mut self.nodes[usize::from(i)];
        node.starts += 1;
        node.starts_left -= 1;

        let name = format!("{}{}", char::from(b'a' + i), node.starts);
        node.instance = Some(Rc::new(Instance::new(
            &name,
            rules.routes.clone(),
            rules.timing,
            now,
            rules.variant,
        )));

        self.step_node(i, |instance, now| instance.step(now, Input::Tick));
    }

    fn crash(&mut self, i: u8) {
        let node = &mut self.nodes[usize::from(i)];
        *node = Node {
            instance: None,
            paused: false,
            slow_drain: false,
            notified: false,
            ..node.clone()
        };
        self.messages
            .retain(|message| message.node != i || matches!(message.payload, Payload::Request(_)));
    }

    fn deliver(&mut self, i: u8, rules: &Rules) {
        let message = self.messages.remove(usize::from(i));
        let response = match &message.payload {
            Payload::Request(_) => self.apply(&message, rules),
            Payload::Reply(response) => Some(response.clone()),
        };

        let node = &self.nodes[usize::from(message.node)];
        let Some(response) = response else { return };
        if node.paused {
            self.messages.push(Message {
                payload: Payload::Reply(response),
                ..message
            });
        } else {
            self.step_node(message.node, |instance, now| {
                instance.reply(now, message.request_id, response)
            });
        }
    }

    /// Applies a request. Returns `None` if its sender has exited.
    fn apply(&mut self, message: &Message, rules: &Rules) -> Option<Response> {
        let Payload::Request(envelope) = &message.payload else {
            return None;
        };

        let response = if self.down {
            Response::Failed
        } else {
            let before = self.doc.as_ref().map(change_key);
            let response = apply(&mut self.doc, envelope, rules.variant);
            if rules.hints && before != self.doc.as_ref().map(change_key) {
                self.nodes
                    .iter_mut()
                    .for_each(|node| node.notified = node.instance.is_some());
            }
            response
        };

        let node = &self.nodes[usize::from(message.node)];
        (node.instance.is_some() && node.starts == message.process).then_some(response)
    }

    fn reply_stale(&mut self, i: u8, rules: &Rules) {
        let message = self.messages.remove(usize::from(i));
        let Payload::Request(envelope) = &message.payload else {
            return;
        };

        let response = apply_stale(&self.doc, envelope, rules.variant);
        let node = &self.nodes[usize::from(message.node)];
        if node.instance.is_some() && node.starts == message.process && !node.paused {
            self.step_node(message.node, |instance, now| {
                instance.reply(now, message.request_id, response)
            });
        }
    }

    fn advance(&mut self) {
        self.now += 1;
        for i in self.node_ids() {
            let node = &mut self.nodes[usize::from(i)];
            node.notified = false;
            if !node.paused && node.instance.is_some() {
                self.step_node(i, |instance, now| instance.step(now, Input::Tick));
            }
        }
    }

    fn step_node(
        &mut self,
        i: u8,
        step: impl FnOnce(&mut Instance, BootInstant) -> Option<SentRequest>,
    ) {
        let now = self.moment();
        let node = &mut self.nodes[usize::from(i)];
        let Some(instance) = node.instance.as_mut() else {
            return;
        };

        let instance = Rc::make_mut(instance);
        let sent = step(instance, now);
        if instance.protocol.has_left() {
            node.instance = None;
        }

        if let Some(SentRequest {
            request_id,
            envelope,
        }) = sent
        {
            let payload = Payload::Request(envelope);
            self.messages.push(Message {
                node: i,
                process: node.starts,
                request_id,
                delayed: false,
                payload,
            });
        }
    }

    // Invariants

    fn instances(&self) -> impl Iterator<Item = &Instance> {
        self.nodes
            .iter()
            .filter_map(|node| node.instance.as_deref())
    }

    pub fn held(&self) -> impl Iterator<Item = Lanes> {
        self.instances()
            .map(|instance| instance.held(self.moment()))
    }

    /// Returns `true` if two instances hold the same lane, which violates safety.
    pub fn has_overlap(&self) -> bool {
        find_overlap(self.held()).is_some()
    }

    /// Returns `true` if every lane has an owner.
    pub fn is_covered(&self, routes: &Routes) -> bool {
        covers_all(
            routes,
            self.instances()
                .map(|instance| instance.owned(self.moment())),
        )
    }

    /// Returns the fault-free ticks until every lane is owned or no instance remains. Returns
    /// `None` on a safety violation or after `max_ticks`.
    pub fn recovery_time(&self, rules: &Rules, max_ticks: u32) -> Option<u32> {
        let mut world = self.clone();
        world.fault_budget = 0;
        world.down = false;
        for i in world.node_ids() {
            if world.nodes[usize::from(i)].paused {
                world.act(Action::Resume(i), rules);
            }
        }

        let rules = Rules {
            until: u32::MAX,
            ..rules.clone()
        };
        world
            .messages
            .iter_mut()
            .for_each(|message| message.delayed = false);

        for ticks in 0..=max_ticks {
            while let Some(next) = world.next_action() {
                world.act(next, &rules);
            }
            if world.has_overlap() {
                return None;
            }
            if world.is_covered(&rules.reduced_routes) || world.instances().next().is_none() {
                return Some(ticks);
            }
            world.act(Action::Advance, &rules);
        }
        None
    }

    /// Starts `count` instances and runs without faults until every lane is owned. Requests that
    /// match `duplicate` leave a delayed copy in flight.
    pub fn stabilize(mut self, count: u8, rules: &Rules, duplicate: fn(&Request) -> bool) -> World {
        let fault_budget = std::mem::replace(&mut self.fault_budget, u8::MAX);
        let rules = Rules {
            until: u32::MAX,
            ..rules.clone()
        };

        for i in 0..count {
            self.act(Action::Start(i), &rules);
        }
        for _ in 0..200 {
            match self.next_action() {
                Some(Action::Deliver(i)) if self.should_duplicate(i, duplicate) => {
                    self.act(Action::Fault(Fault::Duplicate, i), &rules);
                    let next = self.next_action().unwrap_or(Action::Advance);
                    self.act(next, &rules);
                }
                Some(next) => self.act(next, &rules),
                None if self.is_covered(&rules.routes) => break,
                None => self.act(Action::Advance, &rules),
            }
        }

        assert!(
            self.is_covered(&rules.routes),
            "a fault-free group did not stabilise: {self:#?}"
        );
        self.fault_budget = fault_budget;
        self
    }

    fn should_duplicate(&self, i: u8, duplicate: fn(&Request) -> bool) -> bool {
        matches!(&self.messages[usize::from(i)].payload, Payload::Request(envelope) if duplicate(&envelope.request))
    }

    /// Returns the next action that needs neither a fault nor the passing of time.
    fn next_action(&self) -> Option<Action> {
        let ready = |message: &Message| !message.delayed && self.can_deliver(message);
        let message = self
            .messages
            .iter()
            .position(ready)
            .map(|i| Action::Deliver(to_u8(i)));
        message.or_else(|| {
            self.node_ids()
                .find(|i| self.can_drain(*i))
                .map(Action::Drain)
        })
    }
}

/// Returns the parts of the document whose change triggers a hint. Heartbeats are excluded.
pub fn change_key(
    document: &GroupState,
) -> (super::super::Epoch, Vec<Option<super::super::Epoch>>) {
    (
        document.epoch.clone(),
        document
            .members
            .iter()
            .map(|member| member.acked_epoch.clone())
            .collect(),
    )
}

fn to_u8(i: usize) -> u8 {
    u8::try_from(i).unwrap_or(u8::MAX)
}
