//! The steps of a run, in a seeded order.

use rand::{Rng, rngs::StdRng, seq::SliceRandom};

/// The numbers are the indexes of instances.
#[derive(Clone, Copy, Debug)]
pub enum Step {
    /// Kills an instance, and restarts it once the other has taken over.
    Kill(usize),
    /// Suspends an instance until the other has taken over.
    Freeze(usize),
    /// Restarts an instance gracefully, with the added sink.
    Deploy(usize),
    /// Backs up a tenant that has a backlog.
    BackUp,
    /// Restores that backup, while the instances run.
    Restore,
}

/// Kills, freezes and deploys each instance once. The sink is added after the backup and before the
/// restore, which may find an instance that still lacks it.
pub fn random(rng: &mut StdRng) -> Vec<Step> {
    let first = rng.random_range(0..2);
    let mut steps = vec![
        Step::BackUp,
        Step::Deploy(first),
        Step::Deploy(1 - first),
        Step::Restore,
    ];
    steps[2..].shuffle(rng);

    for fault in [0, 1].map(|it| [Step::Kill(it), Step::Freeze(it)]).concat() {
        steps.insert(rng.random_range(0..=steps.len()), fault);
    }
    steps
}
