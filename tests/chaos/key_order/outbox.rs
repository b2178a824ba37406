//! An ordered outbox on any store, whose sidecars deliver to the fixture's webhook.

use std::{
    collections::HashMap,
    ops::Deref,
    sync::{Arc, Mutex},
};

use bson::{Document, doc};
use futures::TryStreamExt;
use test_support::{
    CommitLog, EVENT, Fixture, ReplicaSet, Reply, Sidecar, TIMEOUT, WebhookServer, event,
    eventually, id, sql::Engine, state::DELIVERIES, with,
};

use crate::key_order::oracle::{self, Commit, Repeats, Violation};

/// The index that polls for new rows use.
pub const DUE_INDEX: &str = "toa_outbox_due";

/// The parts of a sidecar's configuration that tests vary. Strings are lines of TOML.
#[derive(Clone, Copy)]
pub struct Config<'a> {
    /// Sent as the webhook's path, to tell instances apart.
    pub instance: usize,
    pub order: &'a str,
    pub settings: &'a str,
    pub component: &'a str,
    /// Further keys of the webhook sink, optionally followed by other sinks.
    pub sink: &'a str,
}

impl Config<'_> {
    fn render(self, fixture: &Fixture) -> String {
        let (settings, order, sink) = (self.settings, self.order, self.sink);
        let component = fixture.declaration(self.component);
        let url = fixture.hook.url(&format!("/{}", self.instance));
        format!(
            "{settings}\n{component}\
             [[sink]]\nname = 'hook'\nkind = 'http'\nurl = '{url}'\norder = '{order}'\n{sink}\n"
        )
    }
}

/// Key order, with a poll interval that makes a recovery scan run every few seconds.
pub const KEYED: Config<'static> = Config {
    instance: 0,
    order: "key",
    settings: "interval = '200ms'",
    component: "",
    sink: "",
};

/// The outbox of the component `DATABASE.pots`. Its commands run with [`KEYED`].
pub struct KeyedOutbox {
    fixture: Fixture,
    /// The webhook's status by row id, where it is not 204.
    statuses: Arc<Mutex<HashMap<String, u16>>>,
    /// Only MongoDB has one.
    commits: Option<CommitLog>,
}

impl Deref for KeyedOutbox {
    type Target = Fixture;

    fn deref(&self) -> &Fixture {
        &self.fixture
    }
}

impl KeyedOutbox {
    /// Uses the shared server of the store under test.
    pub async fn new() -> Self {
        Self::on(Fixture::empty().await).await
    }

    pub async fn on_mongo(mongo: &ReplicaSet) -> Self {
        Self::on(Fixture::on_mongo(&mongo.uri()).await).await
    }

    pub async fn on(mut fixture: Fixture) -> Self {
        fixture.outbox = format!("{}_pots_outbox", fixture.name);
        // They would override those of a `Config`.
        fixture.settings.clear();
        fixture.run(&["init", "--ordered", &fixture.outbox]).await;
        fixture.config = KEYED.render(&fixture);

        let statuses = Arc::new(Mutex::new(HashMap::<String, u16>::new()));
        let shared = statuses.clone();
        fixture.hook.respond_with(move |request| {
            let statuses = shared.lock().unwrap();
            Reply::status(*statuses.get(request.header("toa-row")).unwrap_or(&204))
        });
        let mut commits = None;
        if fixture.store.is_mongo() {
            commits = Some(CommitLog::start(&fixture.collection()).await);
        }
        Self {
            fixture,
            statuses,
            commits,
        }
    }

    /// Adds environment variables for later sidecars, named as for [`Sidecar::start`].
    pub fn add_settings(&mut self, settings: Vec<(&'static str, String)>) {
        self.fixture.settings.extend(settings);
    }

    /// Starts a sidecar without waiting for it.
    pub fn spawn(&self, config: Config<'_>) -> Sidecar {
        self.start_with(&config.render(self))
    }

    /// Starts a sidecar and waits until it owns lanes.
    pub async fn relay(&self, config: Config<'_>) -> Sidecar {
        let sidecar = self.spawn(config);
        sidecar.wait_for_log("acquired lanes").await;
        sidecar
    }

    /// Waits until the output of `status` contains `text`, and returns it.
    pub async fn wait_for_status(&self, text: &str) -> String {
        eventually(TIMEOUT, &format!("`status` says {text}"), async || {
            let status = self.try_run("status").await.text();
            status.contains(text).then(|| status.clone()).ok_or(status)
        })
        .await
    }

    /// Commits the rows in the given order.
    pub async fn commit(&self, rows: &[Document]) {
        self.store.insert(&self.outbox, rows).await;
    }

    /// Makes the webhook answer requests for `row` with `status`.
    pub fn respond(&self, row: &Document, status: u16) {
        self.statuses.lock().unwrap().insert(id(row), status);
    }

    /// Counts the requests for `row`, whatever their response.
    pub fn attempts(&self, row: &Document) -> usize {
        let (id, requests) = (id(row), self.hook.requests());
        let rows = requests.iter().map(|request| request.header("toa-row"));
        rows.filter(|row| *row == id).count()
    }

    pub async fn wait_attempts(&self, row: &Document, count: usize) {
        eventually(TIMEOUT, "the row is sent", async || {
            self.attempts(row) >= count
        })
        .await;
    }

    pub fn accepted(&self) -> Vec<String> {
        accepted(&self.hook)
    }

    pub async fn wait_accepted(&self, row: &Document) {
        eventually(TIMEOUT, "the row is accepted", async || {
            self.accepted().contains(&id(row))
        })
        .await;
    }

    /// Waits until every row has a recorded result, or is parked.
    pub async fn wait_routed(&self) {
        let filter = doc! { "published": false, DELIVERIES: null };
        self.wait_count(filter, "state = 0", 0).await;
    }

    /// Like [`Fixture::wait_published`], with time for a large backlog.
    pub async fn wait_drained(&self) {
        self.wait_count(doc! { "published": false }, "state < 2", 0)
            .await;
    }

    /// Waits until exactly `count` rows match a MongoDB filter, or the equivalent SQL condition.
    pub async fn wait_count(&self, filter: Document, condition: &str, count: u64) {
        let description = format!("{count} rows match {filter}");
        eventually(TIMEOUT * 2, &description, async || {
            let found = self
                .store
                .count(&self.outbox, filter.clone(), condition)
                .await;
            (found == count)
                .then_some(())
                .ok_or(format!("found {found}"))
        })
        .await;
    }

    /// Waits for `polls` polls for new rows, and returns the profiler's entries for the outbox.
    pub async fn profile(&self, polls: u64) -> Vec<Document> {
        self.start_profiler().await;
        let entries = self.mongo().collection::<Document>("system.profile");
        eventually(TIMEOUT, "the sidecar polls", async || {
            let filter = doc! { "op": "query", "command.hint": DUE_INDEX };
            // The count fails if the capped collection wraps around meanwhile.
            let count = entries.count_documents(filter).await;
            count.is_ok_and(|count| count >= polls)
        })
        .await;
        self.stop_profiler().await
    }

    /// Discards the profiler's entries, and starts recording the operations on the outbox.
    pub async fn start_profiler(&self) {
        let database = self.mongo();
        let entries = database.collection::<Document>("system.profile");
        database.run_command(doc! { "profile": 0 }).await.unwrap();
        entries.drop().await.unwrap();
        let create = doc! { "create": entries.name(), "capped": true, "size": 64_000_000 };
        database.run_command(create).await.unwrap();
        let namespace = self.collection().namespace().to_string();
        let enable = doc! { "profile": 1, "filter": { "ns": namespace } };
        database.run_command(enable).await.unwrap();
    }

    /// Returns the profiler's entries.
    pub async fn stop_profiler(&self) -> Vec<Document> {
        let database = self.mongo();
        let entries = database.collection::<Document>("system.profile");
        database.run_command(doc! { "profile": 0 }).await.unwrap();
        let cursor = entries.find(doc! {}).await.unwrap();
        cursor.try_collect().await.unwrap()
    }

    /// Returns all rows in commit order, with the key that their writer passed.
    ///
    /// On a SQL store, that is the order of insertion, so the test must be the only writer.
    pub async fn commits(&self) -> Vec<Commit> {
        let rows = self.rows().await;
        let keys: HashMap<String, &str> = rows.iter().map(|row| (id(row), key(row))).collect();
        let order = match self.commits.clone() {
            Some(log) => log.collect(rows.len(), TIMEOUT).await,
            None => rows.iter().map(id).collect(),
        };
        let commit = |row: String| Commit {
            key: keys[&row].to_owned(),
            row,
        };
        order.into_iter().map(commit).collect()
    }

    /// Waits until all rows are published, and checks what the webhook accepted.
    pub async fn violations(&self, repeats: Repeats) -> Vec<Violation> {
        self.wait_drained().await;
        oracle::check(&self.commits().await, &self.accepted(), repeats)
    }
}

/// Returns the ids of the rows that the webhook accepted, in arrival order.
pub fn accepted(webhook: &WebhookServer) -> Vec<String> {
    let requests = webhook.requests_with_status(204);
    let rows = requests.iter().map(|request| request.header("toa-row"));
    rows.map(str::to_owned).collect()
}

/// Counts the requests that the webhook accepted from one instance.
pub fn accepted_from(webhook: &WebhookServer, instance: usize) -> usize {
    let prefix = format!("POST /{instance} ");
    let requests = webhook.requests_with_status(204);
    let lines = requests.iter().map(|request| &request.request_line);
    lines.filter(|line| line.starts_with(&prefix)).count()
}

/// Returns the key of a named event, or the entity id of a change.
pub fn key(row: &Document) -> &str {
    let event = row.get_document("event").unwrap();
    match event.get_document("state") {
        Ok(state) => state.get_str("_id").unwrap(),
        Err(_) => event.get_str("key").unwrap(),
    }
}

/// Returns a due row of `key` without a sequence number. On MongoDB it is the creation of that
/// entity, and on a SQL store a named event.
pub fn unnumbered(key: &str) -> Document {
    match Engine::current() {
        None => test_support::row(doc! { "_id": key }),
        Some(_) => named(key),
    }
}

/// Returns a due named event without a sequence number.
pub fn named(key: &str) -> Document {
    let mut row = event(EVENT, doc! {});
    row.get_document_mut("event").unwrap().insert("key", key);
    row
}

/// Returns the route of the rows that [`row`] builds.
pub fn route() -> &'static str {
    Engine::current().map_or("hook/created", |_| "hook/*")
}

/// Returns a row of `key`, which always gets the same lane. A SQL store ignores `seq`, and numbers
/// the rows as they are inserted.
pub fn row(key: &str, seq: i64) -> Document {
    let lane = key
        .bytes()
        .fold(0_i32, |hash, byte| (hash * 31 + i32::from(byte)) % 128);
    with(
        unnumbered(key),
        doc! { "key": key, "seq": seq, "lane": lane },
    )
}

/// Like [`row`], but a named event on every store.
pub fn numbered(key: &str, seq: i64, name: &str, payload: Document) -> Document {
    let event = doc! { "name": name, "payload": payload, "key": key };
    with(row(key, seq), doc! { "event": event })
}

/// Returns the first `N` rows of `key`.
pub fn rows<const N: usize>(key: &str) -> [Document; N] {
    std::array::from_fn(|index| row(key, index as i64 + 1))
}
