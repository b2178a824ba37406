//! Configuration lifecycle tests: sidecars and library services share one database while a schedule
//! restarts and reconfigures them, fails their receivers and runs operator commands.
//!
//! The oracle checks that nothing is lost silently, that retention and foreign data are safe, and
//! that the CLI is truthful. It uses only the writers' and receivers' logs and the CLI's output.
//!
//! `random_seed` runs one random schedule, or 20 with `SOAK=1`. Set `SEED` to repeat one. A seed
//! fixes the steps, but not their timing relative to the writers. With every third seed, the
//! sidecars send batches instead of single messages.
//!
//! `sql_random_seeds` runs shorter schedules on the SQL store that `STORE` names, or on SQLite:
//! five on PostgreSQL and one elsewhere. `SEEDS` sets another number, `SEED` alone repeats one, and
//! `SOAK=1` makes them full length. Each kills the database and, except on SQLite, commits
//! transactions out of id order.

#[path = "../support/mod.rs"]
mod support;

mod cli;
mod config;
mod directed;
mod fixture;
mod instance;
mod mongo;
mod oracle;
mod receiver;
mod registry;
mod schedule;
mod service;
mod sql;
mod store;
mod writers;

use std::{env, process::ExitCode, thread};

use libtest_mimic::{Arguments, Failed, Trial};

use fixture::Fixture;
use schedule::Step;
use support::sql::Engine;

const SOAK_SEEDS: u64 = 20;

const SHORT_SEED: u64 = 1;
const SHORT_ACTIONS: usize = 10;

const POSTGRES_SEEDS: u64 = 5;
const SQL_ACTIONS: usize = 7;
/// The number of SQL schedules that run at once, each with its own server. More saturate two cores.
const SQL_CONCURRENCY: usize = 3;

/// The minimum number of expected messages, below which a run proves too little to pass.
const MIN_OWED_RANDOM: usize = 100;
const MIN_OWED_DIRECTED: usize = 20;

fn main() -> ExitCode {
    if let Ok(launch) = env::var(service::LAUNCH) {
        return service::run(launch.leak());
    }
    let steps = schedule::random(SHORT_SEED, SHORT_ACTIONS, None);
    let mut trials = vec![trial("short_seed", SHORT_SEED, steps, MIN_OWED_RANDOM)];
    for (name, steps) in directed::schedules() {
        let name = format!("directed::{name}");
        trials.push(trial(&name, 0, steps, MIN_OWED_DIRECTED));
    }
    let first = support::seed();
    for index in 0..if support::is_soak() { SOAK_SEEDS } else { 1 } {
        let (name, seed) = (format!("random_seed::{index:02}"), first + index);
        let steps = schedule::random(seed, usize::MAX, None);
        trials.push(trial(&name, seed, steps, MIN_OWED_RANDOM));
    }
    trials.push(Trial::test("sql_random_seeds", move || run_sql(first)));
    libtest_mimic::run(&Arguments::from_args(), trials).exit_code()
}

fn trial(name: &str, seed: u64, steps: Vec<Step>, min_expected: usize) -> Trial {
    let title = format!("{name} (SEED={seed})");
    Trial::test(name, move || {
        run(title, seed, None, steps, min_expected);
        Ok(())
    })
}

fn run_sql(first: u64) -> Result<(), Failed> {
    let engine = Engine::from_env().unwrap_or(Engine::Sqlite);
    let count = match env::var("SEEDS") {
        Ok(count) => count.parse().expect("SEEDS should be a number"),
        Err(_) if engine == Engine::Postgres && env::var_os("SEED").is_none() => POSTGRES_SEEDS,
        Err(_) => 1,
    };
    let max_actions = if support::is_soak() {
        usize::MAX
    } else {
        SQL_ACTIONS
    };
    let spawn = |&seed: &u64| {
        let title = format!("sql_random_seeds (STORE={} SEED={seed})", engine.name());
        let steps = schedule::random(seed, max_actions, Some(engine));
        thread::spawn(move || run(title, seed, Some(engine), steps, MIN_OWED_RANDOM))
    };
    let mut failed = Vec::new();
    for seeds in Vec::from_iter(first..first + count).chunks(SQL_CONCURRENCY) {
        let threads = Vec::from_iter(seeds.iter().map(spawn));
        for (&seed, thread) in seeds.iter().zip(threads) {
            if thread.join().is_err() {
                failed.push(seed);
            }
        }
    }
    if !failed.is_empty() {
        return Err(format!("seeds {failed:?} failed on {}", engine.name()).into());
    }
    Ok(())
}

fn run(title: String, seed: u64, engine: Option<Engine>, steps: Vec<Step>, min_expected: usize) {
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    let runtime = runtime.worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(async {
        let fixture = Fixture::new(title, seed, engine).await;
        fixture.run(steps, min_expected).await;
    });
}
