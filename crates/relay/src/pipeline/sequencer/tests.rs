//! Runs [`Keys`] against a simulated outbox, with random interleavings, failures and crashes.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use rand::{Rng, SeedableRng, rngs::StdRng};

use toa_outbox_core::model::row::{RowId, RowRef, Sequence};
use tokio::time::{Instant, advance};

use super::keys::{Found, Keys, Loaded, MAX_PASSES, Offer, SHARE_ROWS, Setback};

const KEYS: usize = 4;
const SEEDS: u64 = 1000;
const BUDGET: usize = 1 << 20;
const MAX_WAIT: Duration = Duration::from_secs(1);

/// A precaution that the simulated relay omits.
#[derive(Clone, Copy, PartialEq)]
enum Mutation {
    /// Counts a result as stored before it is.
    EarlyStore,
    /// Reads no snapshot, and misses a row that is routed during the lookup.
    TornRead,
    /// Never scans for keys with parked rows.
    NoScan,
    /// Trusts a poll that began before a key was forgotten.
    StaleRead,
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

#[derive(Clone, Copy, PartialEq)]
enum Faults {
    Injected,
    None,
}

struct Simulation {
    rng: StdRng,
    mutation: Option<Mutation>,
    max_run: usize,
    max_in_flight: usize,
    /// By key, then by sequence number minus one.
    rows: [Vec<State>; KEYS],
    /// The highest number that the sink has accepted, by key.
    received: [usize; KEYS],
    keys: Keys<()>,
    /// When the poll in progress began, and the keys and numbers that it has read.
    poll: Option<(Instant, Vec<(usize, usize)>)>,
    lookup: Vec<(Arc<str>, Found<()>)>,
    /// Results that are not stored yet: the key, its run and the new states of a prefix of it.
    results: VecDeque<(usize, Vec<usize>, Vec<State>)>,
    /// Survives a crash, like a request that is already on its way.
    parks: Vec<RowRef>,
}

fn name(key: usize) -> Arc<str> {
    key.to_string().into()
}

fn loaded(number: usize) -> Loaded<()> {
    Loaded {
        number: number as i64,
        bytes: 1,
        has_failed: false,
        row: (),
    }
}

/// Offers a row. `read_at` is when its poll began, if it was polled.
fn offer(keys: &mut Keys<()>, key: usize, number: usize, read_at: Option<Instant>) {
    let id = || RowRef::any(RowId::Text(format!("{key} {number}")));
    let key = name(key);
    let row = loaded(number);
    let number = row.number;
    keys.offer(Offer {
        sequence: &Sequence { key, number },
        lane: 0,
        row: Some(row),
        poll: read_at.map(|at| (at, &id as _)),
    });
}

fn pop_run(keys: &mut Keys<()>) -> Option<(Arc<str>, Vec<usize>)> {
    let mut run = Vec::new();
    let (key, ..) = keys.pop_run(|row| {
        run.push(row.number as usize);
        true
    })?;
    Some((key, run))
}

impl Simulation {
    fn run(seed: u64, mutation: Option<Mutation>) -> Result<(), Violation> {
        let (max_run, max_in_flight) = [(1, 1), (1, 3), (3, 3)][seed as usize % 3];
        let mut simulation = Self {
            max_run,
            max_in_flight,
            poll: None,
            rng: StdRng::seed_from_u64(seed),
            mutation,
            rows: Default::default(),
            received: [0; KEYS],
            keys: Keys::new(max_run, max_in_flight, BUDGET, Duration::ZERO),
            lookup: Vec::new(),
            results: VecDeque::new(),
            parks: Vec::new(),
        };

        (0..200).try_for_each(|_| simulation.step(Faults::Injected))?;
        simulation.crash();

        for _ in 0..4000 {
            let mut rows = simulation.rows.iter().flatten();
            if rows.all(|state| *state == State::Delivered) {
                return Ok(());
            }
            simulation.step(Faults::None)?;
        }
        Err(Violation::Stranded)
    }

    fn crash(&mut self) {
        self.keys = Keys::new(self.max_run, self.max_in_flight, BUDGET, Duration::ZERO);
        self.poll = None;
        self.lookup.clear();
        self.results.clear();
    }

    fn step(&mut self, faults: Faults) -> Result<(), Violation> {
        let key = self.rng.random_range(0..KEYS);
        match self.rng.random_range(0..40) {
            0..8 if faults == Faults::Injected => {
                self.rows[key].push(State::Due);
                if self.rng.random() {
                    offer(&mut self.keys, key, self.rows[key].len(), None);
                }
            }
            8 if faults == Faults::Injected => self.crash(),
            9 if self.mutation != Some(Mutation::NoScan) => self.scan(),
            10..13 => self.poll(),
            13..15 => self.park(),
            15..22 => self.look_up(),
            22..32 => return self.send(faults),
            32..40 => self.store_result(),
            _ => {}
        }
        Ok(())
    }

    /// Reads the due rows, after ending backoffs at random. Or offers those that it read earlier,
    /// in either direction.
    fn poll(&mut self) {
        let Some((mut read_at, mut due)) = self.poll.take() else {
            let mut due = Vec::new();
            for (key, rows) in self.rows.iter_mut().enumerate() {
                for (number, state) in (1..).zip(rows) {
                    if *state == State::BackingOff && self.rng.random() {
                        *state = State::Due;
                    }
                    due.extend((*state == State::Due).then_some((key, number)));
                }
            }
            self.poll = Some((Instant::now(), due));
            return;
        };

        if self.rng.random() {
            due.reverse();
        }
        if self.mutation == Some(Mutation::StaleRead) {
            read_at = Instant::now() + MAX_WAIT;
        }

        for (key, number) in due {
            offer(&mut self.keys, key, number, Some(read_at));
        }
    }

    fn park(&mut self) {
        for id in self.parks.drain(..).map(|id| id.to_string()) {
            let (key, number) = id.split_once(' ').unwrap();
            let key: usize = key.parse().unwrap();
            let number: usize = number.parse().unwrap();
            if self.rows[key][number - 1] == State::Due {
                self.rows[key][number - 1] = State::Parked;
            }
        }

        let parked = self.keys.take_parked();
        self.keys.parked(parked.len());
        self.parks.extend(parked.into_iter().map(|(_, id)| id));
    }

    fn scan(&mut self) {
        self.keys.recheck();
        for key in 0..KEYS {
            if let Some(index) = self.rows[key].iter().position(|it| *it == State::Parked) {
                let key = name(key);
                let number = index as i64 + 1;
                self.keys.activate(&Sequence { key, number }, 0);
            }
        }
    }

    /// Starts a lookup, or delivers the results of the previous one.
    fn look_up(&mut self) {
        if !self.lookup.is_empty() {
            for (key, found) in self.lookup.drain(..) {
                self.keys.loaded(key, found);
            }
        } else if let Some(lookup) = self.keys.start_lookup(3, |_| Some(())) {
            let found = lookup
                .keys
                .into_iter()
                .map(|key| (key.clone(), self.read(&key, lookup.after)));
            self.lookup = found.collect();
        }
    }

    fn read(&mut self, key: &str, after: i64) -> Found<()> {
        if self.rng.random_ratio(1, 8) {
            return Found::Unreached;
        }

        let is_torn = self.mutation == Some(Mutation::TornRead) && self.rng.random_ratio(1, 20);
        let rows = (1..)
            .zip(&self.rows[key.parse::<usize>().unwrap()])
            .skip(after as usize);
        let outstanding = rows.filter(|(_, state)| **state != State::Delivered);
        let outstanding = Vec::from_iter(outstanding.skip(is_torn.into()));

        if let Some(&(number, State::BackingOff)) = outstanding.first() {
            let number = number as i64;
            let reason = String::new();
            return Found::Blocked {
                number,
                reason: reason.into(),
            };
        }

        let rows = outstanding
            .iter()
            .take(4)
            .map(|&(number, _)| loaded(number));
        Found::Rows {
            rows: rows.collect(),
            has_more: outstanding.len() > 4,
        }
    }

    fn send(&mut self, faults: Faults) -> Result<(), Violation> {
        let Some((name, run)) = pop_run(&mut self.keys) else {
            return Ok(());
        };

        let key: usize = name.parse().unwrap();
        let mut states = Vec::new();
        for &number in &run {
            if number > self.received[key] + 1 {
                return Err(Violation::Overtake);
            } else if number + self.max_in_flight <= self.received[key] {
                return Err(Violation::LateRepeat);
            }
            if faults == Faults::Injected && self.rng.random_ratio(1, 5) {
                states.push(State::BackingOff);
                break;
            }
            self.received[key] = self.received[key].max(number);
            states.push(State::Delivered);
        }

        if !states.contains(&State::BackingOff) {
            if self.mutation == Some(Mutation::EarlyStore) {
                self.keys.stored(&name, run.len(), None);
            }
            self.keys.sent(name);
        }
        self.results.push_back((key, run, states));
        Ok(())
    }

    fn store_result(&mut self) {
        let Some((key, run, states)) = self.results.pop_front() else {
            return;
        };
        for (number, state) in run.iter().zip(&states) {
            self.rows[key][number - 1] = *state;
        }

        if states.contains(&State::BackingOff) {
            self.keys
                .stored(&name(key), run.len(), Some(Setback::Retry));
            self.keys.sent(name(key));
        } else if self.mutation != Some(Mutation::EarlyStore) {
            self.keys.stored(&name(key), run.len(), None);
        }
    }
}

/// Sends the next run successfully, and stores its results.
fn finish_run(keys: &mut Keys<()>) -> Option<Vec<usize>> {
    let (key, run) = pop_run(keys)?;
    keys.sent(key.clone());
    keys.stored(&key, run.len(), None);
    Some(run)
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
        (Mutation::EarlyStore, Violation::LateRepeat),
        (Mutation::TornRead, Violation::Overtake),
        (Mutation::NoScan, Violation::Stranded),
        (Mutation::StaleRead, Violation::LateRepeat),
    ] {
        let is_detected = |seed| Simulation::run(seed, Some(mutation)) == Err(violation);
        assert!((0..SEEDS).any(is_detected), "{violation:?}");
    }
}

/// Neither a poll nor a scan helps here, so a forgotten row would wait for the next one.
#[test]
fn row_offered_during_a_lookup_causes_another() {
    let mut keys = Keys::new(1, 1, BUDGET, MAX_WAIT);
    offer(&mut keys, 0, 1, None);
    assert!(keys.start_lookup(1, |_| Some(())).is_some());

    offer(&mut keys, 0, 2, None);
    keys.loaded(name(0), Found::nothing());

    assert!(keys.start_lookup(1, |_| Some(())).is_some());
    keys.loaded(name(0), Found::nothing());
    assert!(!keys.needs_lookup());
}

#[test]
fn only_an_unknown_head_or_a_gap_needs_a_lookup() {
    let mut keys = Keys::new(10, 10, BUDGET, MAX_WAIT);
    let read_at = Some(Instant::now());
    for run in [vec![1, 2, 3], vec![4]] {
        run.iter().for_each(|&it| offer(&mut keys, 0, it, read_at));
        assert_eq!(finish_run(&mut keys), Some(run));
        assert!(!keys.needs_lookup());
    }

    offer(&mut keys, 0, 6, read_at);
    offer(&mut keys, 1, 2, read_at);
    assert_eq!(pop_run(&mut keys), None);
    assert_eq!(keys.start_lookup(9, |_| Some(())).unwrap().keys.len(), 2);
}

#[test]
fn key_sends_single_rows_after_a_failure() {
    let mut keys = Keys::new(4, 4, BUDGET, MAX_WAIT);
    offer(&mut keys, 0, 1, Some(Instant::now()));
    pop_run(&mut keys);
    keys.stored(&name(0), 1, Some(Setback::Retry));
    keys.sent(name(0));

    keys.start_lookup(1, |_| Some(()));
    let rows = (1..=11).map(loaded).collect();
    let has_more = false;
    keys.loaded(name(0), Found::Rows { rows, has_more });

    let lengths: Vec<_> = std::iter::from_fn(|| Some(finish_run(&mut keys)?.len())).collect();
    assert_eq!(lengths, [1, 2, 4, 4]);
}

#[test]
fn key_awaits_its_results_only_at_its_limit() {
    let mut keys = Keys::new(1, 3, BUDGET, MAX_WAIT);
    let read_at = Some(Instant::now());
    for number in 1..=3 {
        assert!(!keys.awaits_results);
        offer(&mut keys, 0, number, read_at);
        assert_eq!(pop_run(&mut keys), Some((name(0), vec![number])));
        keys.sent(name(0));
    }

    offer(&mut keys, 0, 4, read_at);
    assert!(keys.awaits_results && pop_run(&mut keys).is_none());
    keys.stored(&name(0), 1, None);
    assert_eq!(pop_run(&mut keys), Some((name(0), vec![4])));
}

#[test]
fn row_in_flight_needs_no_lookup_if_it_is_polled_again() {
    let mut keys = Keys::new(1, 3, BUDGET, MAX_WAIT);
    offer(&mut keys, 0, 1, Some(Instant::now()));
    pop_run(&mut keys);
    keys.sent(name(0));

    offer(&mut keys, 0, 1, Some(Instant::now()));
    keys.stored(&name(0), 1, None);
    assert!(!keys.awaits_results && !keys.needs_lookup());
}

#[tokio::test(start_paused = true)]
async fn drain_of_many_short_keys_needs_no_lookup() {
    let mut keys = Keys::new(1, 3, BUDGET, MAX_WAIT);
    for batch in 0..30 {
        let read_at = Some(Instant::now());
        advance(MAX_WAIT).await;
        for key in batch * 1000..(batch + 1) * 1000 {
            offer(&mut keys, key, 1, read_at);
            assert_eq!(finish_run(&mut keys), Some(vec![1]), "key {key}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn poll_waits_for_a_full_key_only_while_keys_progress() {
    let mut keys = Keys::new(1, 1, BUDGET, MAX_WAIT);
    let read_at = Some(Instant::now());
    (1..=SHARE_ROWS).for_each(|number| offer(&mut keys, 0, number, read_at));
    assert!(!keys.is_ready("0") && keys.is_ready("1"));

    advance(MAX_WAIT).await;
    assert!(keys.is_ready("0"));
    for pass in 0..=MAX_PASSES {
        (100..200).for_each(|number| offer(&mut keys, 0, number, read_at));
        assert_eq!(keys.take_parked().is_empty(), pass < MAX_PASSES);
    }

    finish_run(&mut keys).unwrap();
    offer(&mut keys, 0, SHARE_ROWS + 1, read_at);
    assert!(!keys.is_ready("0"));
}

#[tokio::test(start_paused = true)]
async fn poll_reads_ahead_by_a_quarter_of_the_budget() {
    // Each row takes one byte.
    let mut keys = Keys::new(1, 1, 40, MAX_WAIT);
    let read_at = Some(Instant::now());
    for number in 1..=11 {
        assert!(keys.is_ready("0"));
        offer(&mut keys, 0, number, read_at);
    }
    assert!(!keys.is_ready("new"));

    finish_run(&mut keys).unwrap();
    assert!(keys.is_ready("new"));
}

#[tokio::test(start_paused = true)]
async fn poll_waits_in_proportion_to_the_queued_rows() {
    for (count, expected) in [(1, MAX_WAIT / 8), (100, MAX_WAIT)] {
        let mut keys = Keys::new(1, 1, BUDGET, MAX_WAIT);
        let read_at = Some(Instant::now());
        for key in 0..count {
            (1..=SHARE_ROWS).for_each(|number| offer(&mut keys, key, number, read_at));
        }
        let wait = keys.wait_deadline().unwrap() - Instant::now();
        assert!((expected / 2..=expected).contains(&wait), "{wait:?}");
    }
}

#[test]
fn long_keys_leave_room_for_new_ones() {
    let mut keys = Keys::new(1, 1, BUDGET, Duration::ZERO);
    let read_at = Some(Instant::now());
    for key in 0..500 {
        (2..100).for_each(|number| offer(&mut keys, key, number, read_at));
    }
    assert!(keys.is_ready("new"));
}
