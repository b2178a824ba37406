//! A database with a sidecar that has one webhook, and the console of that sidecar.

use std::{path::PathBuf, time::Duration};

use bson::doc;
use tempfile::TempDir;

use crate::{
    browser::Browser,
    process::Sidecar,
    support::{Hook, servers},
    town::{Town, row},
};

/// Whoever may act, and whoever may only look.
pub const ANNA: &str = "anna-0123456789abcdefghij";
pub const SCREEN: &str = "screen-0123456789abcdefghij";

pub struct Stage {
    pub town: Town,
    pub hook: Hook,
    _sidecar: Sidecar,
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
        let tokens = write("tokens", format!("anna act {ANNA}\nscreen read {SCREEN}\n"));
        let sink = format!(
            "[[sink]]\nname = \"shop\"\nkind = \"http\"\nlabels = [\"*\"]\nurl = \"{}\"\nsecret = \"whsec_c2VjcmV0IG9mIHRoZSB0ZWEgcG90cw==\"\n",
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
            _sidecar: sidecar,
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

    /// A message by name, written as any language does, and waits until it has left.
    pub async fn sends_by_name(&self, name: &str, key: &str) {
        let (_, mut row) = row(doc! {});
        row.insert("event", doc! { "name": name, "payload": {}, "key": key });
        self.town.rows().insert_one(row).await.unwrap();
        self.town.settled().await;
    }
}
