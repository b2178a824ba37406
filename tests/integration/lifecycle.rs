//! Configuration lifecycle tests: sidecars and library services share one database while a schedule
//! restarts and reconfigures them, fails their receivers and runs operator commands.
//!
//! The oracle checks that nothing is lost silently, that retention and foreign data are safe, and
//! that the CLI is truthful. It uses only the writers' and receivers' logs and the CLI's output.
//!
//! `random_schedules` runs five seeds on PostgreSQL and one on each other store. `SEEDS` sets another
//! number, and `SEED` repeats one. A seed fixes the steps, but not their timing relative to the
//! writers. With every third seed, the sidecars send batches instead of single messages.
//!
//! SQL schedules are shorter, unless `SOAK` is set. Each kills the database and, except on SQLite,
//! commits transactions out of id order.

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

use test_support::{is_soak, seeds, sql::Engine, store_test};

use fixture::Fixture;

const SHORT_SEED: u64 = 1;
const SHORT_ACTIONS: usize = 10;
const SQL_ACTIONS: usize = 7;

/// The minimum number of expected messages, below which a run proves too little to pass.
const MIN_EXPECTED: usize = 100;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn short_schedule() {
    run(SHORT_SEED, SHORT_ACTIONS, None).await;
}

#[store_test(mongodb, sql)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_schedules() {
    let engine = Engine::current();
    let (count, max_actions) = match engine {
        None => (if is_soak() { 20 } else { 1 }, usize::MAX),
        Some(engine) => (
            if engine == Engine::Postgres { 5 } else { 1 },
            if is_soak() { usize::MAX } else { SQL_ACTIONS },
        ),
    };
    for seed in seeds(count) {
        run(seed, max_actions, engine).await;
    }
}

async fn run(seed: u64, max_actions: usize, engine: Option<Engine>) {
    let steps = schedule::random(seed, max_actions, engine);
    let fixture = Fixture::new(seed, engine).await;
    fixture.run(steps, MIN_EXPECTED).await;
}
