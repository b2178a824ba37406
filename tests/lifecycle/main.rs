//! Configuration lifecycle tests: sidecars and library services share one database while a schedule
//! restarts and reconfigures them, fails their receivers and runs operator commands.
//!
//! The oracle checks that nothing is lost silently, that retention and foreign data are safe, and
//! that the CLI is truthful. It uses only the writers' and receivers' logs and the CLI's output.
//!
//! `random_seed` runs one random schedule, or 20 with `SOAK=1`. Set `SEED` to repeat one. A seed
//! fixes the steps, but not their timing relative to the writers. With every third seed, the
//! sidecars send batches instead of single messages.

#[path = "../support/mod.rs"]
mod support;

mod cli;
mod config;
mod directed;
mod fixture;
mod instance;
mod oracle;
mod receiver;
mod registry;
mod schedule;
mod service;
mod writers;

use std::process::ExitCode;

use libtest_mimic::{Arguments, Trial};

use fixture::Fixture;
use schedule::Step;

const SOAK_SEEDS: u64 = 20;

const SHORT_SEED: u64 = 1;
const SHORT_ACTIONS: usize = 10;

/// The minimum number of expected messages, below which a run proves too little to pass.
const MIN_OWED_RANDOM: usize = 100;
const MIN_OWED_DIRECTED: usize = 20;

fn main() -> ExitCode {
    if let Ok(launch) = std::env::var(service::LAUNCH) {
        return service::run(launch.leak());
    }
    let steps = schedule::random(SHORT_SEED, SHORT_ACTIONS);
    let mut trials = vec![trial("short_seed", SHORT_SEED, steps, MIN_OWED_RANDOM)];
    for (name, steps) in directed::schedules() {
        let name = format!("directed::{name}");
        trials.push(trial(&name, 0, steps, MIN_OWED_DIRECTED));
    }
    let first = support::seed();
    for index in 0..if support::is_soak() { SOAK_SEEDS } else { 1 } {
        let (name, seed) = (format!("random_seed::{index:02}"), first + index);
        let steps = schedule::random(seed, usize::MAX);
        trials.push(trial(&name, seed, steps, MIN_OWED_RANDOM));
    }
    libtest_mimic::run(&Arguments::from_args(), trials).exit_code()
}

fn trial(name: &str, seed: u64, steps: Vec<Step>, min_expected: usize) -> Trial {
    let title = format!("{name} (SEED={seed})");
    Trial::test(name, move || {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime.worker_threads(2).enable_all().build().unwrap();
        runtime.block_on(async {
            Fixture::new(title, seed)
                .await
                .run(steps, min_expected)
                .await
        });
        Ok(())
    })
}
