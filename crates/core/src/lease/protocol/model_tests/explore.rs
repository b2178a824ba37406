//! Breadth-first search of all reachable states.

use std::{
    collections::HashSet,
    hash::{BuildHasherDefault, Hash, Hasher},
    time::{Duration, Instant},
};

use super::world::{Action, Rules, World};

pub struct Report {
    pub states: usize,
    pub depth: usize,
    pub elapsed: Duration,
    /// Whether every reachable state was visited.
    pub complete: bool,
    /// The shortest trace that leads to two owners.
    pub violation: Option<Vec<Action>>,
    /// The longest recovery of any sampled state, in ticks, or `None` if one exceeded the bound.
    pub recovery: Option<u32>,
    /// A trace to a state that did not recover.
    pub stuck: Option<Vec<Action>>,
    pub sampled: usize,
}

pub struct Limits {
    pub max_states: usize,
    /// Checks recovery from one in this many states. Zero disables the check.
    pub sample_every: u64,
    pub max_recovery: u32,
}

pub fn explore(start: World, rules: &Rules, limits: &Limits) -> Report {
    let started = Instant::now();
    let mut visited: HashSet<u64, BuildHasherDefault<IdentityHasher>> = HashSet::default();
    let mut parents: Vec<(u32, Action)> = vec![(0, Action::Advance)];
    let mut level = vec![(start.clone(), 0u32)];
    visited.insert(fingerprint(&start));

    let mut report = Report {
        states: 1,
        depth: 0,
        elapsed: Duration::ZERO,
        complete: true,
        violation: None,
        recovery: Some(0),
        stuck: None,
        sampled: 0,
    };

    let mut actions = Vec::new();
    while !level.is_empty() && report.violation.is_none() && report.stuck.is_none() {
        report.depth += 1;
        let mut next = Vec::new();
        'level: for (world, node) in &level {
            world.actions(rules, &mut actions);
            for action in &actions {
                let mut successor = world.clone();
                successor.act(*action, rules);
                let hash = fingerprint(&successor);
                if !visited.insert(hash) {
                    continue;
                }

                parents.push((*node, *action));
                let index = u32::try_from(parents.len() - 1).unwrap_or(u32::MAX);
                if successor.has_overlap() {
                    report.violation = Some(trace(&parents, index));
                    break 'level;
                }

                if limits.sample_every > 0 && hash.is_multiple_of(limits.sample_every) {
                    report.sampled += 1;
                    match successor.recovery_time(rules, limits.max_recovery) {
                        Some(steps) => report.recovery = report.recovery.map(|max| max.max(steps)),
                        None => {
                            report.recovery = None;
                            report.stuck = Some(trace(&parents, index));
                            break 'level;
                        }
                    }
                }

                next.push((successor, index));
                if visited.len() >= limits.max_states {
                    report.complete = false;
                    break 'level;
                }
            }
        }
        level = if report.complete { next } else { Vec::new() };
    }

    report.states = visited.len();
    report.elapsed = started.elapsed();
    report
}

fn trace(parents: &[(u32, Action)], mut node: u32) -> Vec<Action> {
    let mut actions = Vec::new();
    while node != 0 {
        let (parent, action) = parents[node as usize];
        actions.push(action);
        node = parent;
    }
    actions.reverse();
    actions
}

fn fingerprint(world: &World) -> u64 {
    let mut hasher = FastHasher(0x9e37_79b9_7f4a_7c15);
    world.hash(&mut hasher);
    hasher.finish()
}

/// A fast 64-bit hash. Collisions are negligible for a few million states.
struct FastHasher(u64);

impl FastHasher {
    fn mix(&mut self, word: u64) {
        self.0 = (self.0 ^ word)
            .wrapping_mul(0xd6e8_feb8_6659_fd93)
            .rotate_left(29);
        self.0 ^= self.0 >> 32;
    }
}

impl Hasher for FastHasher {
    fn finish(&self) -> u64 {
        let mut word = self.0;
        word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        word ^ (word >> 31)
    }

    fn write(&mut self, bytes: &[u8]) {
        for chunk in bytes.chunks(8) {
            let mut word = [0; 8];
            word[..chunk.len()].copy_from_slice(chunk);
            self.mix(u64::from_le_bytes(word));
        }
    }

    fn write_u8(&mut self, word: u8) {
        self.mix(word.into());
    }

    fn write_u32(&mut self, word: u32) {
        self.mix(word.into());
    }

    fn write_u64(&mut self, word: u64) {
        self.mix(word);
    }

    fn write_usize(&mut self, word: usize) {
        self.mix(word as u64);
    }
}

/// Passes through state fingerprints, which are already hashes.
#[derive(Default)]
struct IdentityHasher(u64);

impl Hasher for IdentityHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, _: &[u8]) {}

    fn write_u64(&mut self, word: u64) {
        self.0 = word;
    }
}
