//! Runs the benchmarks of the Python and Node.js clients, which print a line of JSON for each case.

use std::path::Path;

use serde::Deserialize;
use test_support::{
    ReplicaSet,
    sql::{Engine, SqlServer},
};
use tokio::process::Command;

use crate::{report::Metric, sidecar::Launch};

/// The name, folder and command of each client's benchmark.
const CLIENTS: [(&str, &str, [&str; 2]); 2] = [
    ("python", "packages/python", ["python3", "bench/cost.py"]),
    ("node", "packages/js", ["node", "bench/cost.js"]),
];

/// The client's CPU time for one operation, in microseconds.
#[derive(Deserialize)]
pub struct Cost {
    pub store: String,
    pub operation: String,
    pub payload: String,
    pub ours: f64,
    pub bare: f64,
}

impl Cost {
    pub fn to_metric(&self, client: &str) -> Metric {
        let Self {
            store,
            operation,
            payload,
            ..
        } = self;
        let name = format!("client/{client}/{store}/{operation}, {payload}");
        Metric::from_pairs(name, "µs", &[(self.ours, self.bare)])
    }
}

pub async fn run() -> Vec<Metric> {
    let (mongo, postgres) = tokio::join!(ReplicaSet::start(1), SqlServer::start(Engine::Postgres));
    let database = postgres.fresh_database().await;
    let project = Path::new(env!("CARGO_MANIFEST_DIR"));
    let libraries = ["packages/python/python", ".servers/python"].map(|path| project.join(path));

    let mut metrics = Vec::new();
    for (client, folder, [program, script]) in CLIENTS {
        let output = Command::new(program)
            .args([
                script,
                "--mongodb",
                &mongo.uri(),
                "--postgres",
                &database.url,
            ])
            .current_dir(project.join(folder))
            .env("TOA_OUTBOX_BIN", Launch::new().binary)
            .env("NODE_PATH", project.join(".servers/node/node_modules"))
            .env(
                "PYTHONPATH",
                std::env::join_paths(&libraries).expect("a plain path"),
            )
            .output()
            .await
            .expect(program);
        assert!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );

        let costs = serde_json::Deserializer::from_slice(&output.stdout).into_iter::<Cost>();
        metrics.extend(costs.map(|cost| cost.expect("a cost").to_metric(client)));
    }
    metrics
}
