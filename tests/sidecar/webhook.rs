//! A fixture for sidecars that deliver to a webhook.

use std::{collections::BTreeSet, fs, path::PathBuf, process::Output, time::Duration};

use serde_json::Value;
use tempfile::TempDir;
use tokio::process::Command;

use crate::{
    fixture::Fixture,
    process::{Sidecar, TIMEOUT},
    support::{WebhookServer, eventually, state},
};

/// A database, a webhook server, and a directory for the configuration file.
pub struct WebhookFixture {
    pub base: Fixture,
    pub hook: WebhookServer,
    pub dir: TempDir,
}

impl WebhookFixture {
    pub async fn new() -> Self {
        Self::with_base(Fixture::shared().await).await
    }

    pub async fn with_base(mut base: Fixture) -> Self {
        // Prevents leases from expiring on a busy machine.
        base.heartbeat = Duration::from_secs(1);
        Self {
            base,
            hook: WebhookServer::start().await,
            dir: TempDir::new().unwrap(),
        }
    }

    pub fn config_path(&self) -> PathBuf {
        self.dir.path().join("toa-outbox.toml")
    }

    /// Returns a `[[component]]` table. `labels` is the content of a TOML array of built-in labels.
    pub fn component(&self, labels: &str, extra: &str) -> String {
        let (namespace, name) = self.base.collection.split_once('_').unwrap();
        format!(
            "[[component]]\nnamespace = {namespace:?}\nname = {name:?}\nlabels = [{labels}]\n{extra}\n"
        )
    }

    /// Returns a `[[sink]]` table that posts `created` events to `/{name}` on the webhook server.
    pub fn sink(&self, name: &str, extra: &str) -> String {
        self.sink_for(name, "\"*.created\"", extra)
    }

    /// Like [`sink`](Self::sink), with `labels` as the content of the `events` array.
    pub fn sink_for(&self, name: &str, labels: &str, extra: &str) -> String {
        format!(
            "[[sink]]\nname = \"{name}\"\nkind = \"http\"\nevents = [{labels}]\nurl = \"{}\"\n\
             secret = \"whsec_c2VjcmV0IG9mIHRoZSB0ZWEgcG90cw==\"\n{extra}\n",
            self.hook.url(&format!("/{name}"))
        )
    }

    pub fn settings(&self, toml: &str) -> Vec<(&'static str, String)> {
        let mut settings = self.settings_with_broker(toml);
        settings.retain(|(name, _)| *name != "AMQP");
        settings
    }

    fn settings_with_broker(&self, toml: &str) -> Vec<(&'static str, String)> {
        fs::write(self.config_path(), toml).unwrap();
        let mut settings = self.base.settings();
        settings.push(("CONFIG", self.config_path().display().to_string()));
        settings
    }

    /// Starts a sidecar without a broker.
    pub fn start(&self, toml: &str) -> Sidecar {
        Sidecar::start(&self.settings(toml))
    }

    pub fn start_with_broker(&self, toml: &str) -> Sidecar {
        Sidecar::start(&self.settings_with_broker(toml))
    }

    /// Writes `count` rows and publishes them to the broker, then removes the broker sink. This
    /// leaves retained rows and no registered sink.
    pub async fn seed_published(&self, count: usize) -> Vec<String> {
        let ids = self.base.write(count).await;
        let sidecar = self.base.sidecar();
        self.base.wait_published().await;
        assert!(sidecar.stop().await.success());
        fs::write(self.config_path(), "").unwrap();
        self.cli_json(&["sinks", "remove", "amqp", "--json"]).await;
        ids
    }

    /// Returns the messages that the webhook accepted for sink `name`, in arrival order.
    pub fn messages(&self, name: &str) -> Vec<Value> {
        let path = format!("POST /{name} ");
        let requests = self.hook.requests_with_status(204).into_iter();
        requests
            .filter(|request| request.request_line.starts_with(&path))
            .flat_map(|request| serde_json::from_str::<Vec<Value>>(request.text()).unwrap())
            .collect()
    }

    pub fn row_ids(&self, name: &str) -> Vec<String> {
        let messages = self.messages(name);
        let row_id = |message: &Value| message["row"].as_str().unwrap().to_owned();
        messages.iter().map(row_id).collect()
    }

    /// Counts the distinct rows that the webhook accepted for sink `name`.
    pub fn distinct(&self, name: &str) -> usize {
        let ids: BTreeSet<String> = self.row_ids(name).into_iter().collect();
        ids.len()
    }

    pub async fn wait_for(&self, name: &str, count: usize) {
        eventually(
            TIMEOUT,
            &format!("{name} receives {count} rows"),
            async || self.distinct(name) >= count,
        )
        .await;
    }

    /// Runs a CLI command with the current configuration file.
    pub async fn cli(&self, args: &[&str]) -> Output {
        let mut command = Command::new(env!("CARGO_BIN_EXE_toa-outbox"));
        command.args(args).kill_on_drop(true);
        command.env("TOA_OUTBOX_MONGODB", &self.base.mongodb);
        command.env("TOA_OUTBOX_CONFIG", self.config_path());
        command.output().await.unwrap()
    }

    /// Runs a CLI command, asserts that it succeeds, and parses its output as JSON lines.
    pub async fn cli_json(&self, args: &[&str]) -> Vec<Value> {
        let output = self.cli(args).await;
        let stdout = String::from_utf8(output.stdout).unwrap();
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.success(), "{args:?}: {stdout} {stderr}");
        let documents = stdout.lines().map(serde_json::from_str);
        documents.collect::<Result<_, _>>().unwrap()
    }

    /// Counts the deliveries that are retrying or dead-lettered.
    pub async fn failed_count(&self) -> usize {
        state::failed(&self.base.rows()).await.len()
    }
}
