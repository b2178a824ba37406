//! A database with a sidecar that has one webhook, and the console of that sidecar.

use std::{path::PathBuf, time::Duration};

use bson::doc;
use tempfile::TempDir;

use crate::{
    browser::Browser,
    process::{PATIENCE, Sidecar},
    support::{Hook, eventually, servers},
    town::{Town, row},
};

/// Whoever may act, and whoever may only look.
pub const ANNA: &str = "anna-0123456789abcdefghij";
pub const SCREEN: &str = "screen-0123456789abcdefghij";

pub struct Stage {
    pub town: Town,
    pub hook: Hook,
    sidecar: Sidecar,
    /// Where the console is.
    pub console: String,
    _folder: TempDir,
}

impl Stage {
    pub async fn new() -> Self {
        Self::with(&[]).await
    }

    /// With more settings of the sidecar.
    pub async fn with(more: &[(&'static str, &str)]) -> Self {
        let servers = servers().await;
        let town = Town {
            interval: Duration::from_millis(200),
            // A busy machine keeps these.
            beat: Duration::from_secs(2),
            ..Town::on(servers.mongo, "").await
        };
        let (hook, folder) = (Hook::start().await, tempfile::tempdir().unwrap());
        let write = |name: &str, text: String| -> PathBuf {
            let path = folder.path().join(name);
            std::fs::write(&path, text).unwrap();
            path
        };
        let tokens = write(
            "tokens",
            format!("anna write {ANNA}\nscreen read {SCREEN}\n"),
        );
        let sink = format!(
            "[[sink]]\nname = \"shop\"\nkind = \"http\"\nevents = [\"*\"]\nurl = \"{}\"\nsecret = \"whsec_c2VjcmV0IG9mIHRoZSB0ZWEgcG90cw==\"\n",
            hook.url("/events")
        );
        let file = write("toa-outbox.toml", sink);
        let mut settings = town.settings();
        settings.retain(|(name, _)| *name != "AMQP");
        settings.extend([
            ("CONFIG", file.display().to_string()),
            ("CONSOLE_TOKENS", tokens.display().to_string()),
            ("LISTEN", "127.0.0.1:0".to_owned()),
        ]);
        settings.extend(
            more.iter()
                .map(|(name, value)| (*name, (*value).to_owned())),
        );
        let sidecar = Sidecar::start(&settings);
        let said = sidecar.says("shows /livez").await;
        let (_, address) = said.split_once("address=").unwrap();
        Self {
            console: format!("http://{}", address.trim()),
            town,
            hook,
            sidecar,
            _folder: folder,
        }
    }

    pub fn page(&self, path: &str) -> String {
        format!("{}{path}", self.console)
    }

    /// A browser of somebody with this token.
    pub async fn signed_in(&self, token: &str) -> Browser {
        let browser = Browser::start().await;
        browser.open(&self.page("/login")).await;
        browser.fill("token", token).await;
        browser.click("Sign in").await;
        browser.sees("Sign out").await;
        browser
    }

    /// Writes a row, waits until the console lists it as published, and returns its id.
    pub async fn publish_row(&self) -> String {
        let id = self.town.write(1).await.remove(0);
        self.wait_until_listed(&id).await;
        id
    }

    /// The console caches the list of outboxes at startup, before the test's outbox exists.
    async fn wait_until_listed(&self, id: &str) {
        self.town.settled().await;
        eventually(PATIENCE, "the console lists the row", async || {
            let (_, rows) = self.sidecar.get("/api/rows?state=published").await;
            rows.contains(id)
        })
        .await;
    }

    /// A message by name, written as any language does, and waits until it has left.
    pub async fn sends_by_name(&self, name: &str, key: &str) {
        let (id, mut row) = row(doc! {});
        row.insert("event", doc! { "name": name, "payload": {}, "key": key });
        self.town.rows().insert_one(row).await.unwrap();
        self.wait_until_listed(&id).await;
    }
}
