//! What a benchmark needs from a database in order to run on both MongoDB and PostgreSQL.

use std::time::Duration;

use crate::{
    broker::Queue,
    destination::{Destination, Message},
    progress::Progress,
    sidecar::Launch,
    workload::{Event, Keys},
};

/// The number of rows in one bulk insert, and in one read or update of a poller.
pub const BATCH_SIZE: usize = 1000;

/// A server's cumulative counters.
pub struct Usage {
    /// SQL statements other than transaction control and settings, or MongoDB commands.
    pub statements: i64,
    pub cpu: Duration,
    /// Bytes of WAL or oplog.
    pub log_bytes: i64,
}

/// A private database server.
pub trait Store: Sized {
    /// Starts the names of this store's results.
    const PREFIX: &str;

    /// Whether a payload is stored as a document, unless [`Db::with_text_payloads`] is used.
    const HAS_DOCUMENTS: bool;

    type Db<D: Destination>: Db<Destination = D>;

    async fn start() -> Self;

    /// Starts a server that Debezium can stream from.
    async fn start_for_debezium() -> Self;

    fn port(&self) -> u16;

    async fn usage(&self) -> Usage;

    /// Creates a database whose outbox is created by the binary of `launch`.
    async fn create_db_for<D: Destination>(&self, launch: &Launch) -> Self::Db<D>;

    /// Like [`create_db_for`](Self::create_db_for), with a RabbitMQ queue.
    async fn create_db(&self, launch: &Launch) -> Self::Db<Queue> {
        self.create_db_for(launch).await
    }

    /// Creates a database with a conventional outbox: only an id, a name, a key and a payload.
    async fn create_conventional_db<D: Destination>(&self) -> Self::Db<D>;

    /// Prepares a conventional outbox for Debezium, and returns the connector's settings.
    async fn debezium_settings<D: Destination>(&self, db: &Self::Db<D>) -> Vec<String>;
}

/// A server on which one sidecar can serve many tenants.
pub trait TenantStore: Store {
    /// How many files the server keeps open for each tenant.
    const FILES_PER_TENANT: usize;

    /// Creates a database without an outbox, whose queue receives the events of its tenants.
    async fn create_home(&self, launch: &Launch) -> Self::Db<Queue>;

    /// Creates the database or schema `name`, with an outbox. It shares the connections and the
    /// queue of `home`. `launch` must select that tenant.
    async fn create_tenant(home: &Self::Db<Queue>, launch: &Launch, name: &str) -> Self::Db<Queue>;
}

/// A database with business rows and an outbox, and the destination of its events.
pub trait Db: Sized {
    type Destination: Destination;

    /// A handwritten relay that uses the driver directly.
    type Poller: Copy + 'static;

    /// The pollers with their names. The first is the *bare pump*: it reads with one cursor and
    /// marks rows in batches, and buffers let reading, sending and marking overlap.
    const POLLERS: &[(&str, Self::Poller)];

    fn destination(&self) -> &Self::Destination;

    fn url(&self) -> &str;

    fn url_via(&self, proxy_port: u16) -> String;

    /// Returns the database and the name of the outbox, to insert rows in any delivery state.
    fn seeder(&self) -> (test_support::Store, String);

    /// Stores the payloads of later events as JSON text, which a relay sends without converting it.
    fn with_text_payloads(self) -> Self;

    /// Creates the outboxes of more components in this namespace, and commits `event` to each.
    async fn add_outboxes(&self, launch: &Launch, names: &[String], event: &Event);

    /// Inserts the first `count` events of the workload in bulk.
    async fn seed(&self, count: usize) {
        self.seed_keys(count, Keys::Standard).await;
    }

    /// Like [`seed`](Self::seed), with other keys.
    async fn seed_keys(&self, count: usize, keys: Keys);

    /// Commits one business row and `event` with the bare driver.
    async fn write(&self, event: &Event);

    /// Passes the backlog to `send`, `concurrency` rows at a time, and marks the rows as finished.
    async fn poll(
        &self,
        poller: Self::Poller,
        concurrency: usize,
        send: impl AsyncFn(Message),
        marked: &Progress,
    );

    /// Deletes the outbox and the destination, so that they do not affect later runs.
    async fn delete(self);
}

/// Returns a unique database name, which is also the namespace of its component.
pub fn database_name() -> String {
    test_support::unique("bench")
}
