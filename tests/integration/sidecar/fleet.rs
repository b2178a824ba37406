//! Helpers for tests that run differently configured sidecars on one database.

use std::fs;

use serde_json::Value;
use test_support::{Sidecar, TIMEOUT, eventually, state};
use toa_outbox::Settings;

use crate::sidecar::{fixture::Fixture, webhook::WebhookFixture};

/// The `events` of a sink that receives everything.
pub const ALL: &str = "\"*\"";

impl WebhookFixture {
    /// Creates a fixture with the default poll interval and heartbeat.
    pub async fn with_default_timers() -> Self {
        let (mut fixture, defaults) = (Self::new().await, Settings::default());
        fixture.base.interval = defaults.interval;
        fixture.base.heartbeat = defaults.heartbeat;
        fixture
    }

    /// Starts a sidecar without a broker and waits until its sinks are active.
    pub async fn start_ready(&self, toml: &str) -> Sidecar {
        let mut settings = self.base.settings();
        settings.retain(|(name, _)| *name != "AMQP");
        start_ready(settings, toml).await
    }

    pub async fn start_ready_with_broker(&self, toml: &str) -> Sidecar {
        start_ready(self.base.settings(), toml).await
    }

    /// Like [`cli_json`](Self::cli_json), with an empty configuration file.
    pub async fn cli_unconfigured(&self, args: &[&str]) -> Vec<Value> {
        fs::write(self.config_path(), "").unwrap();
        self.cli_json(&[args, &["--json"]].concat()).await
    }

    /// Removes a stopped sink. An instance that stopped while it was joining its group still counts
    /// as serving the sink until its lease ends.
    pub async fn remove_sink(&self, args: &[&str]) {
        fs::write(self.config_path(), "").unwrap();
        let args = [&["sinks", "remove", "--yes"], args].concat();
        eventually(TIMEOUT, "the sink is no longer served", async || {
            let output = self.cli(&args).await;
            let error = String::from_utf8_lossy(&output.stderr);
            let is_removed = output.status.success();
            assert!(is_removed || error.contains("is served by"), "{error}");
            is_removed
        })
        .await;
    }

    /// Counts the `ids` that the webhook accepted for sink `name`.
    pub fn count_received(&self, name: &str, ids: &[String]) -> usize {
        let received = self.row_ids(name);
        ids.iter().filter(|id| received.contains(id)).count()
    }
}

impl Fixture {
    /// Waits until every row has a recorded result for `sink`. A row that wrongly omits another
    /// sink has done so by then.
    pub async fn wait_recorded(&self, sink: &str) {
        eventually(TIMEOUT, &format!("{sink} is up to date"), async || {
            state::count_outstanding_for(&self.rows(), sink).await == 0
        })
        .await;
    }
}

async fn start_ready(mut settings: Vec<(&str, String)>, toml: &str) -> Sidecar {
    settings.push(("LISTEN", "127.0.0.1:0".into()));
    let sidecar = Sidecar::start_with_config(settings, toml);
    eventually(TIMEOUT, "the sidecar is ready", async || {
        sidecar.get("/readyz").await.0 == 200
    })
    .await;
    sidecar
}
