//! Test fixture: a database, and a sidecar with one webhook sink and the console enabled.

use std::{path::PathBuf, time::Duration};

use bson::doc;
use tempfile::TempDir;
use test_support::{Sidecar, WebhookServer, eventually, servers};

use crate::{
    console::browser::Browser,
    sidecar::fixture::{Fixture, row},
};

/// The console caches a query for up to 10 seconds, and a page depends on up to three caches.
pub const TIMEOUT: Duration = Duration::from_secs(180);

pub const WRITE_TOKEN: &str = "anna-0123456789abcdefghij";
pub const READ_TOKEN: &str = "screen-0123456789abcdefghij";

pub struct ConsoleFixture {
    pub base: Fixture,
    pub hook: WebhookServer,
    pub sidecar: Sidecar,
    /// Base URL of the console.
    pub url: String,
    _dir: TempDir,
}

impl ConsoleFixture {
    pub async fn new() -> Self {
        Self::with_settings(&[]).await
    }

    /// Starts the sidecar with `extra` settings.
    pub async fn with_settings(extra: &[(&'static str, &str)]) -> Self {
        let servers = servers().await;
        let base = Fixture {
            interval: Duration::from_millis(200),
            // Long enough to keep the lease on a loaded machine.
            heartbeat: Duration::from_secs(2),
            ..Fixture::with_servers(servers.mongo, "").await
        };
        let (hook, dir) = (WebhookServer::start().await, tempfile::tempdir().unwrap());
        let write = |name: &str, text: String| -> PathBuf {
            let path = dir.path().join(name);
            std::fs::write(&path, text).unwrap();
            path
        };
        let tokens = write(
            "tokens",
            format!("anna write {WRITE_TOKEN}\nscreen read {READ_TOKEN}\n"),
        );
        let sink = format!(
            "[[sink]]\nname = \"shop\"\nkind = \"http\"\nevents = [\"*\"]\ncapture_response = true\nurl = \"{}\"\nsecret = \"whsec_c2VjcmV0IG9mIHRoZSB0ZWEgcG90cw==\"\n",
            hook.url("/events")
        );
        let file = write("toa-outbox.toml", sink);
        let mut settings = base.settings();
        settings.retain(|(name, _)| *name != "AMQP");
        settings.extend([
            ("CONFIG", file.display().to_string()),
            ("CONSOLE_TOKENS", tokens.display().to_string()),
            ("LISTEN", "127.0.0.1:0".to_owned()),
        ]);
        settings.extend(
            extra
                .iter()
                .map(|(name, value)| (*name, (*value).to_owned())),
        );
        let sidecar = Sidecar::start(&settings);
        let line = sidecar.wait_for_log("serving /livez").await;
        let (_, address) = line.split_once("address=").unwrap();
        Self {
            url: format!("http://{}", address.trim()),
            base,
            hook,
            sidecar,
            _dir: dir,
        }
    }

    pub fn page(&self, path: &str) -> String {
        format!("{}{path}", self.url)
    }

    /// Starts a browser and signs in with `token`.
    pub async fn sign_in(&self, token: &str) -> Browser {
        let browser = Browser::start().await;
        browser.open(&self.page("/login")).await;
        browser.fill("token", token).await;
        browser.click("Sign in").await;
        browser.wait_for("Sign out").await;
        browser
    }

    /// Writes a row, waits until the console lists it as published, and returns its id.
    pub async fn publish_row(&self) -> String {
        let id = self.base.write(1).await.remove(0);
        self.wait_until_listed(&id).await;
        id
    }

    /// The console may have cached the list of outboxes before the test's outbox existed.
    async fn wait_until_listed(&self, id: &str) {
        self.base.wait_published().await;
        eventually(TIMEOUT, "the console lists the row", async || {
            let (_, rows) = self.sidecar.get("/api/rows?state=delivered").await;
            rows.contains(id)
        })
        .await;
    }

    /// Inserts a named event directly into the outbox and waits until the console lists it.
    pub async fn publish_named(&self, name: &str, key: &str) {
        let (id, mut row) = row(doc! {});
        row.insert("event", doc! { "name": name, "payload": {}, "key": key });
        self.base.rows().insert_one(row).await.unwrap();
        self.wait_until_listed(&id).await;
    }
}
