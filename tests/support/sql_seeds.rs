//! Runs the seeds of a chaos test on the SQL store that `STORE` selects.

use std::panic::AssertUnwindSafe;

use futures::{FutureExt, StreamExt, stream};
use tokio::sync::Mutex;

use super::{
    Rabbit, seeds,
    sql::{Engine, SqlServer},
};

/// Runs spend much of their time waiting for leases and restarts, but more would saturate two cores
/// and let leases expire without a fault.
const CONCURRENCY: usize = 3;

/// Calls `run` with private servers for five seeds on PostgreSQL, or for one on another store. The
/// default store is SQLite.
pub async fn run_sql_seeds(run: impl AsyncFn(SqlServer, Rabbit, u64)) {
    let engine = Engine::from_env().unwrap_or(Engine::Sqlite);
    // Starting a server is CPU-bound, so the runs take turns.
    let startup = Mutex::new(());
    let run_seed = async |seed| {
        let turn = startup.lock().await;
        let (server, broker) = tokio::join!(SqlServer::start(engine), Rabbit::start());
        drop(turn);
        let run = AssertUnwindSafe(run(server, broker, seed));
        let result = run.catch_unwind().await;
        assert!(result.is_ok(), "STORE={} SEED={seed} failed", engine.name());
    };
    let seeds = seeds(if engine == Engine::Postgres { 5 } else { 1 });
    let runs = stream::iter(seeds).map(&run_seed);
    runs.buffer_unordered(CONCURRENCY).collect::<()>().await;
}
