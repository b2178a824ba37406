//! Runs the seeds of a chaos test on the SQL store under test.

use super::{
    Rabbit, seeds,
    sql::{Engine, SqlServer},
};

/// Calls `run` with private servers for five seeds on PostgreSQL, or for one on another store.
/// The SQL server gets the extra arguments `args`.
///
/// The seeds run in sequence. Together they would saturate two cores, and leases would expire
/// without a fault.
pub async fn run_sql_seeds(args: &[&str], run: impl AsyncFn(SqlServer, Rabbit, u64)) {
    let engine = Engine::current().expect("a SQL store");
    for seed in seeds(if engine == Engine::Postgres { 5 } else { 1 }) {
        println!("SEED={seed}");
        let (server, broker) = tokio::join!(SqlServer::start_with(engine, args), Rabbit::start());
        run(server, broker, seed).await;
    }
}
