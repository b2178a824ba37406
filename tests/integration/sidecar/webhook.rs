//! A fixture for sidecars that deliver to a webhook, and tests of the webhook settings.

use std::{collections::BTreeSet, fs, path::PathBuf, process::Output, time::Duration};

use serde_json::Value;
use tempfile::TempDir;
use test_support::{Reply, Sidecar, TIMEOUT, WebhookServer, eventually, state};
use tokio::process::Command;

use crate::sidecar::fixture::Fixture;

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

    /// Lengthens the heartbeat, for tests that count deliveries. A lease that expires on a busy
    /// machine repeats what was in flight.
    pub fn with_long_lease(mut self) -> Self {
        self.base.heartbeat = Duration::from_secs(3);
        self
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
        self.remove_sink(&["amqp"]).await;
        ids
    }

    /// Returns the messages that the webhook accepted for sink `name`, in arrival order.
    pub fn messages(&self, name: &str) -> Vec<Value> {
        let path = format!("POST /{name} ");
        let requests = self.hook.requests_with_status(204).into_iter();
        requests
            .filter(|request| request.request_line.starts_with(&path))
            .flat_map(|request| request.messages())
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

#[tokio::test]
async fn credentials_reach_the_webhook_but_not_the_output() {
    let fixture = WebhookFixture::new().await;
    let token = fixture.dir.path().join("token");
    fs::write(&token, "hunter2\n").unwrap();
    let url = fixture.hook.url("/rotating?hunter2");
    let toml = fixture.component("\"created\"", "")
        + &fixture.sink(
            "header",
            "headers = { Authorization = 'Bearer hunter2${CARGO_PKG_NAME}' }",
        )
        + &fixture.sink("bearer", &format!("bearer_token_file = {token:?}"))
        + &fixture.sink(
            "basic",
            &format!("username = 'me'\npassword_file = {token:?}"),
        )
        + &format!(
            "[[sink]]\nname = 'rotating'\nkind = 'http'\nurl = '{url}'\ntimeout = '5m'\n\
             secret = ['whsec_hunter22', 'whsec_hunter23']\n\
             header_files = {{ Authorization = {token:?} }}\n"
        );
    let sidecar = fixture.start(&toml);
    fixture.base.write(1).await;
    fixture.base.wait_published().await;
    let requests = fixture.hook.requests();
    for (path, authorization, signatures) in [
        ("/header", "Bearer hunter2toa-outbox", 1),
        ("/bearer", "Bearer hunter2", 1),
        ("/basic", "Basic bWU6aHVudGVyMg==", 1),
        ("/rotating", "hunter2", 2),
    ] {
        let request = requests.iter().find(|it| it.request_line.contains(path));
        let request = request.expect(path);
        assert_eq!(request.header("authorization"), authorization);
        let signature = request.header("webhook-signature");
        assert_eq!(signature.matches("v1,").count(), signatures);
    }
    let config = fixture.cli_json(&["config", "--json"]).await;
    let config = format!("{config:?}");
    assert!(config.contains("rotating") && !config.contains("hunter2"));
    assert_eq!(sidecar.logs("hunter2"), [""; 0]);
    assert!(sidecar.stop().await.success());
}

#[tokio::test]
async fn proxy_variables_are_honored() {
    let (fixture, proxy) = (WebhookFixture::new().await, WebhookServer::start().await);
    proxy.respond_with(|request| {
        let is_tunnel = request.request_line.starts_with("CONNECT");
        Reply::status(if is_tunnel { 502 } else { 204 })
    });
    let sink = |name: &str, url: &str| {
        format!("[[sink]]\nname = '{name}'\nkind = 'http'\nurl = '{url}'\nmax_attempts = 1\n")
    };
    let toml = fixture.component("\"created\"", "")
        + &fixture.sink("direct", "")
        + &sink("plain", "http://plain.invalid/in")
        + &sink("secure", "https://secure.invalid/hunter2");
    let mut settings = fixture.settings(&toml);
    let url = proxy.url("").replace("//", "//me:hunter2@");
    settings.extend([("HTTP_PROXY", url.clone()), ("HTTPS_PROXY", url)]);
    settings.push(("NO_PROXY", "127.0.0.1".into()));
    let sidecar = Sidecar::start(&settings);
    fixture.base.write(1).await;
    fixture.wait_for("direct", 1).await;
    eventually(TIMEOUT, "the proxy gets both sinks' requests", async || {
        proxy.requests_with_status(502).len() > 1 && !proxy.requests_with_status(204).is_empty()
    })
    .await;
    for request in proxy.requests() {
        let expected = [
            "POST http://plain.invalid/in HTTP/1.1",
            "CONNECT secure.invalid:443 HTTP/1.1",
        ];
        assert!(expected.contains(&&*request.request_line), "{request:?}");
        let authorization = request.header("proxy-authorization");
        assert_eq!(authorization, "Basic bWU6aHVudGVyMg==");
    }
    let line = sidecar.wait_for_log("cannot connect to").await;
    assert!(line.contains("tunnel"), "{line}");
    assert!(!state::has_dead(&fixture.base.rows()).await);
    assert_eq!(sidecar.logs("hunter2"), [""; 0]);
    assert!(sidecar.stop().await.success());
}
