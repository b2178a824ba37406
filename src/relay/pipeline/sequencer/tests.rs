//! Runs [`Keys`] against a simulated outbox, with random interleavings, failures and crashes.

use std::{collections::VecDeque, sync::Arc};

use rand::{Rng, SeedableRng, rngs::StdRng};

use super::keys::{Found, Keys, Loaded};
use crate::model::row::{RowId, RowRef, Sequence};

const KEYS: usize = 4;
const SEEDS: u64 = 300;

/// A precaution that the simulated relay omits.
#[derive(Clone, Copy, PartialEq)]
enum Mutation {
    /// Continues with a key before the result of its row is stored.
    EarlyAck,
    /// Reads no snapshot, and misses a row that is routed during the lookup.
    TornRead,
    /// Never scans for keys with parked rows.
    NoScan,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Violation {
    Overtake,
    LateRepeat,
    Stranded,
}

#[derive(Clone, Copy, PartialEq)]
enum State {
    Due,
    Parked,
    BackingOff,
    Delivered,
}

struct Simulation {
    rng: StdRng,
    mutation: Option<Mutation>,
    /// By key, then by sequence number minus one.
    rows: [Vec<State>; KEYS],
    /// The highest number that the sink has accepted, by key.
    received: [usize; KEYS],
    keys: Keys<()>,
    lookup: Vec<(Arc<str>, Found<()>)>,
    /// Results that are not stored yet: the key, the number and the new state.
    results: VecDeque<(usize, usize, State)>,
    /// Survives a crash, like a request that is already on its way.
    parks: Vec<RowRef>,
}

fn name(key: usize) -> Arc<str> {
    key.to_string().into()
}

impl Simulation {
    fn run(seed: u64, mutation: Option<Mutation>) -> Result<(), Violation> {
        let mut simulation = Self {
            rng: StdRng::seed_from_u64(seed),
            mutation,
            rows: Default::default(),
            received: [0; KEYS],
            keys: Keys::default(),
            lookup: Vec::new(),
            results: VecDeque::new(),
            parks: Vec::new(),
        };
        (0..400).try_for_each(|_| simulation.step(true))?;
        (0..4000).try_for_each(|_| simulation.step(false))?;
        let mut rows = simulation.rows.iter().flatten();
        if rows.any(|state| *state != State::Delivered) {
            return Err(Violation::Stranded);
        }
        Ok(())
    }

    fn step(&mut self, has_faults: bool) -> Result<(), Violation> {
        let key = self.rng.random_range(0..KEYS);
        match self.rng.random_range(0..40) {
            0..8 if has_faults => {
                self.rows[key].push(State::Due);
                if self.rng.random() {
                    self.offer(key, self.rows[key].len(), false);
                }
            }
            8 if has_faults => {
                self.keys = Keys::default();
                self.lookup.clear();
                self.results.clear();
            }
            9 if self.mutation != Some(Mutation::NoScan) => self.scan(),
            10..13 => self.poll(key),
            13..15 => self.park(),
            15..22 => self.look_up(),
            22..32 => return self.send(has_faults),
            32..40 => self.store_result(),
            _ => {}
        }
        Ok(())
    }

    fn offer(&mut self, key: usize, number: usize, is_polled: bool) {
        let id = RowRef::any(RowId::Text(format!("{key} {number}")));
        let (key, number) = (name(key), number as i64);
        let sequence = Sequence { key, number };
        self.keys.offer(&sequence, 0, is_polled.then_some(&id));
    }

    /// Ends the key's backoff at random, and offers its due rows in reverse order.
    fn poll(&mut self, key: usize) {
        for index in (0..self.rows[key].len()).rev() {
            if self.rows[key][index] == State::BackingOff && self.rng.random() {
                self.rows[key][index] = State::Due;
            }
            if self.rows[key][index] == State::Due {
                self.offer(key, index + 1, true);
            }
        }
        let parked = self.keys.take_parked().into_iter();
        self.parks.extend(parked.map(|(_, id)| id));
    }

    fn park(&mut self) {
        for id in self.parks.drain(..).map(|id| id.to_string()) {
            let (key, number) = id.split_once(' ').unwrap();
            let (key, number): (usize, usize) = (key.parse().unwrap(), number.parse().unwrap());
            if self.rows[key][number - 1] == State::Due {
                self.rows[key][number - 1] = State::Parked;
            }
        }
    }

    fn scan(&mut self) {
        self.keys.recheck_blocked();
        for key in 0..KEYS {
            if let Some(index) = self.rows[key].iter().position(|it| *it == State::Parked) {
                self.offer(key, index + 1, false);
            }
        }
    }

    /// Starts a lookup, or delivers the results of the previous one.
    fn look_up(&mut self) {
        if !self.lookup.is_empty() {
            for (key, found) in self.lookup.drain(..) {
                self.keys.loaded(key, found);
            }
        } else if let Some(((), keys)) = self.keys.start_lookup(3, |_| Some(())) {
            let found = keys.into_iter().map(|key| (key.clone(), self.read(&key)));
            self.lookup = found.collect();
        }
    }

    fn read(&mut self, key: &str) -> Found<()> {
        if self.rng.random_ratio(1, 8) {
            return Found::Unreached;
        }
        let is_torn = self.mutation == Some(Mutation::TornRead) && self.rng.random_ratio(1, 20);
        let rows = (1..).zip(&self.rows[key.parse::<usize>().unwrap()]);
        let outstanding = rows.filter(|(_, state)| **state != State::Delivered);
        let outstanding = Vec::from_iter(outstanding.skip(is_torn.into()));
        if let Some(&(number, State::BackingOff)) = outstanding.first() {
            let reason = String::new();
            return Found::Blocked { number, reason };
        }
        let rows = outstanding.iter().take(3).map(|&(number, _)| Loaded {
            number,
            bytes: 1,
            row: (),
        });
        Found::Rows {
            rows: rows.collect(),
            has_more: outstanding.len() > 3,
        }
    }

    fn send(&mut self, has_faults: bool) -> Result<(), Violation> {
        let Some((name, row)) = self.keys.pop_ready() else {
            return Ok(());
        };
        let (key, number): (usize, _) = (name.parse().unwrap(), row.number as usize);
        if number > self.received[key] + 1 {
            return Err(Violation::Overtake);
        } else if number < self.received[key] {
            return Err(Violation::LateRepeat);
        }
        if has_faults && self.rng.random_ratio(1, 5) {
            self.results.push_back((key, number, State::BackingOff));
            return Ok(());
        }
        self.received[key] = number;
        self.results.push_back((key, number, State::Delivered));
        if self.mutation == Some(Mutation::EarlyAck) {
            self.keys.finished(name);
        }
        Ok(())
    }

    fn store_result(&mut self) {
        let Some((key, number, state)) = self.results.pop_front() else {
            return;
        };
        self.rows[key][number - 1] = state;
        if state != State::Delivered {
            self.keys.reload(name(key));
        } else if self.mutation != Some(Mutation::EarlyAck) {
            self.keys.finished(name(key));
        }
    }
}

#[test]
fn every_row_arrives_in_order() {
    for seed in 0..SEEDS {
        assert_eq!(Simulation::run(seed, None), Ok(()), "seed {seed}");
    }
}

#[test]
fn simulation_detects_each_missing_precaution() {
    for (mutation, violation) in [
        (Mutation::EarlyAck, Violation::LateRepeat),
        (Mutation::TornRead, Violation::Overtake),
        (Mutation::NoScan, Violation::Stranded),
    ] {
        let is_detected = |seed| Simulation::run(seed, Some(mutation)) == Err(violation);
        assert!((0..SEEDS).any(is_detected), "{violation:?}");
    }
}

/// Neither a poll nor a scan helps here, so a forgotten row would wait for the next one.
#[test]
fn row_offered_during_a_lookup_causes_another() {
    let mut keys = Keys::<()>::default();
    let row = |number| Sequence {
        key: name(0),
        number,
    };
    let none = || Found::Rows {
        rows: Vec::new(),
        has_more: false,
    };
    keys.offer(&row(1), 0, None);
    assert!(keys.start_lookup(1, |_| Some(())).is_some());
    keys.offer(&row(2), 0, None);
    keys.loaded(name(0), none());
    assert!(keys.start_lookup(1, |_| Some(())).is_some());
    keys.loaded(name(0), none());
    assert_eq!((keys.len(), keys.needs_lookup()), (0, false));
}
