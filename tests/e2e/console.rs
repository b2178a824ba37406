//! The console, through HTTP and in a real browser.

mod access;
mod actions;
mod browser;
mod canary;
mod chart;
mod consistency;
mod dead_letters;
mod demo;
mod endpoints;
mod errors;
mod find;
mod http;
mod links;
mod logins;
mod overview;
mod pages;
mod paging;
mod pause;
mod privacy;
mod proxy;
mod screenshots;
mod search;
mod states;
mod tenants;
mod terminal;
mod timeline;

use std::{fs, ops::Deref, time::Duration};

use bson::Document;
use serde_json::Value;
use test_support::{
    EVENT, Fixture, Sidecar, event, eventually,
    features::seeded::{created, keyed},
};
use tokio::process::Child;

use self::{browser::Browser, terminal::Terminal};

/// The console caches a query for up to 10 seconds, and a page depends on up to three caches.
const TIMEOUT: Duration = Duration::from_secs(180);

const INTERVAL_MS: u64 = 200;

const WRITE_TOKEN: &str = "anna-0123456789abcdefghij";
const READ_TOKEN: &str = "screen-0123456789abcdefghij";

/// A fixture with a sidecar that serves the console.
struct Console {
    base: Fixture,
    sidecar: Sidecar,
    address: String,
}

impl Deref for Console {
    type Target = Fixture;

    fn deref(&self) -> &Fixture {
        &self.base
    }
}

impl Console {
    async fn new() -> Self {
        Self::start(Fixture::new().await).await
    }

    /// Like [`new`](Self::new), with an outbox in which a SQL store numbers the rows of each key.
    async fn ordered() -> Self {
        let base = Fixture::empty().await;
        base.run(&["init", &base.outbox, "--ordered"]).await;
        Self::start(base).await
    }

    /// Starts the sidecar. A fixture without configuration gets the webhook sink `shop`.
    async fn start(mut base: Fixture) -> Self {
        if base.config.is_empty() {
            base.add_sink("shop", "capture_response = true");
        }
        let path = base.dir().join("tokens");
        let tokens = format!("anna write {WRITE_TOKEN}\nscreen read {READ_TOKEN}\n");
        fs::write(&path, tokens).unwrap();
        let base = base.with("INTERVAL", INTERVAL_MS);
        let base = base.with("CONSOLE_TOKENS", path.display());
        let sidecar = base.start();
        Self {
            address: sidecar.address().await.replace("0.0.0.0", "127.0.0.1"),
            base,
            sidecar,
        }
    }

    fn page(&self, path: &str) -> String {
        format!("http://{}{path}", self.address)
    }

    /// Returns the JSON at `path`.
    async fn json(&self, path: &str) -> Value {
        let (status, body) = self.sidecar.get(path).await;
        assert_eq!(status, 200, "{body}");
        serde_json::from_str(&body).unwrap()
    }

    /// Starts a browser on `path`, signed in to read.
    async fn browse(&self, path: &str) -> Browser {
        let browser = self.sign_in(READ_TOKEN).await;
        browser.open(&self.page(path)).await;
        browser
    }

    /// Starts a browser and signs in with `token`.
    async fn sign_in(&self, token: &str) -> Browser {
        let browser = Browser::start().await;
        browser.open(&self.page("/login")).await;
        browser.fill("token", token).await;
        browser.click("Sign in").await;
        browser.wait_for("Sign out").await;
        browser
    }

    /// Writes a [`created`] row, waits until the console lists it as delivered, and returns its id.
    async fn publish_row(&self) -> String {
        self.publish(created(self, bson::Uuid::new(), 0)).await
    }

    /// Like [`publish_row`](Self::publish_row), for a named event.
    async fn publish_named(&self, name: &str, key: &str) {
        self.publish(keyed(event(name, Document::new()), key)).await;
    }

    async fn publish(&self, row: Document) -> String {
        let id = self.insert(row).await;
        self.wait_published().await;
        eventually(TIMEOUT, "the console lists the row", async || {
            let (_, rows) = self.sidecar.get("/api/rows?state=delivered").await;
            rows.contains(&id)
        })
        .await;
        id
    }

    /// Inserts `count` dead letters of the sink `shop`.
    async fn seed_dead(&self, count: usize) {
        self.insert_dead(events(count), "shop/*").await;
    }
}

fn events(count: usize) -> Vec<Document> {
    (0..count).map(|_| event(EVENT, Document::new())).collect()
}

/// Runs `toa-outbox console` on a terminal with only the store configured, and opens its link.
async fn standalone(fixture: &Fixture) -> ((Child, Terminal), Browser) {
    let mut operator = fixture.unconfigured();
    operator.settings.clear();
    let mut terminal = Terminal::open().await;
    let child = terminal.spawn(operator.command("console --listen 0"));

    let browser = Browser::start().await;
    browser.open(&terminal.read_link().await).await;
    browser.wait_for("Sign out").await;
    ((child, terminal), browser)
}
