//! Dedicated servers for a benchmark, with a fresh database and exchanges for each run.

use std::time::Duration;

use bson::{Binary, Document, doc, spec::BinarySubtype};
use lapin::{Channel, options::*, types::FieldTable};
use mongodb::{Collection, Database, options::CollectionOptions, options::WriteConcern};
use test_support::{Rabbit, ReplicaSet, state, unique};
use uuid::Uuid;

use crate::env_text;

/// Upper bound on any wait in a benchmark.
pub const TIMEOUT: Duration = Duration::from_secs(300);

/// A database server, a RabbitMQ broker and a channel in confirm mode.
pub struct Fixture<S = ReplicaSet> {
    pub store: S,
    pub rabbit: Rabbit,
    pub channel: Channel,
    _connection: lapin::Connection,
}

impl Fixture {
    pub async fn new() -> Self {
        let cache = env_text("CACHE_GB").unwrap_or_else(|| "4".into());
        let args = ["--wiredTigerCacheSizeGB", &cache];
        let mongo = ReplicaSet::start_with(1, &args);
        let (mongo, rabbit) = tokio::join!(mongo, Rabbit::start());
        Self::with_servers(mongo, rabbit).await
    }

    /// Creates a database with an outbox for `pots`, and a queue for its messages.
    pub async fn create_db(&self) -> BenchDb {
        // A namespace ends at the first `_`.
        let name = unique("bench").replace('_', "");
        let database = self.store.client().await.database(&name);
        let uri = self.store.uri().replace("/?", &format!("/{name}?"));
        self.prepare_db(database, uri).await
    }

    /// Like [`create_db`](Self::create_db), for an empty `database` on any server.
    pub async fn prepare_db(&self, database: Database, uri: String) -> BenchDb {
        let name = database.name().to_owned();
        let db = BenchDb {
            database,
            uri,
            exchange: format!("{name}.pots.created"),
            namespace: name,
        };
        db.prepare("pots").await;
        state::create_groups(&db.database, ["amqp"]).await;
        self.declare_queue(&db.exchange).await;
        db
    }

    /// Returns the cumulative CPU time of MongoDB and the broker.
    pub fn cpu_time(&self) -> [Duration; 2] {
        [self.store.cpu_time(), self.rabbit.cpu_time()]
    }
}

impl<S> Fixture<S> {
    pub async fn with_servers(store: S, rabbit: Rabbit) -> Self {
        let (connection, channel) = connect(&rabbit.uri()).await;
        Self {
            store,
            rabbit,
            channel,
            _connection: connection,
        }
    }

    /// Declares a durable fanout exchange and binds a durable queue of the same name.
    pub async fn declare_queue(&self, exchange: &str) {
        let (durable, no_args) = (true, FieldTable::default);
        let options = ExchangeDeclareOptions {
            durable,
            ..Default::default()
        };
        let fanout = lapin::ExchangeKind::Fanout;
        let channel = &self.channel;
        channel
            .exchange_declare(exchange.into(), fanout, options, no_args())
            .await
            .unwrap();
        let options = QueueDeclareOptions {
            durable,
            ..Default::default()
        };
        channel
            .queue_declare(exchange.into(), options, no_args())
            .await
            .unwrap();
        let options = QueueBindOptions::default();
        channel
            .queue_bind(
                exchange.into(),
                exchange.into(),
                "".into(),
                options,
                no_args(),
            )
            .await
            .unwrap();
    }

    /// Returns the number of ready messages in the queue bound to `exchange`.
    pub async fn queue_len(&self, exchange: &str) -> usize {
        let passive = QueueDeclareOptions {
            passive: true,
            ..Default::default()
        };
        let no_args = FieldTable::default();
        let queue = self
            .channel
            .queue_declare(exchange.into(), passive, no_args);
        queue.await.unwrap().message_count() as usize
    }

    /// Purges the queue bound to `exchange` and returns the number of messages removed.
    pub async fn purge(&self, exchange: &str) -> usize {
        let options = QueuePurgeOptions::default();
        let request = self.channel.queue_purge(exchange.into(), options);
        request.await.unwrap() as usize
    }

    /// Deletes `exchange` and its queue.
    pub async fn delete(&self, exchange: &str) {
        let queue_options = QueueDeleteOptions::default();
        self.channel
            .queue_delete(exchange.into(), queue_options)
            .await
            .unwrap();
        let options = ExchangeDeleteOptions::default();
        self.channel
            .exchange_delete(exchange.into(), options)
            .await
            .unwrap();
    }
}

/// Opens a connection and a channel in confirm mode.
pub async fn connect(uri: &str) -> (lapin::Connection, Channel) {
    let connection = lapin::Connection::connect(uri, Default::default())
        .await
        .unwrap();
    let channel = connection.create_channel().await.unwrap();
    channel.confirm_select(Default::default()).await.unwrap();
    (connection, channel)
}

/// The database of one benchmark run.
#[derive(Clone)]
pub struct BenchDb {
    pub database: Database,
    /// Connection string that includes the database name.
    pub uri: String,
    pub namespace: String,
    /// Exchange that the `pots` outbox publishes to.
    pub exchange: String,
}

impl BenchDb {
    /// Creates the outbox collection for `entity`, with its indexes.
    pub async fn prepare(&self, entity: &str) {
        let name = format!("{}_{entity}_outbox", self.namespace);
        toa_outbox::init(&self.database, &name, None).await.unwrap();
        // Sidecar discovery skips an outbox until it contains a row.
        let mut first = row();
        first.extend(doc! { "published": true, "publishedAt": bson::DateTime::now() });
        self.entity_rows(entity).insert_one(first).await.unwrap();
    }

    pub fn rows(&self) -> Collection<Document> {
        self.entity_rows("pots")
    }

    pub fn entity_rows(&self, entity: &str) -> Collection<Document> {
        let majority = CollectionOptions::builder()
            .write_concern(WriteConcern::majority())
            .build();
        let name = format!("{}_{entity}_outbox", self.namespace);
        self.database.collection_with_options(&name, majority)
    }

    /// Inserts `count` due rows.
    pub async fn seed(&self, count: usize) {
        self.seed_with(count, |row| row).await;
    }

    pub async fn seed_with(&self, count: usize, transform: impl Fn(Document) -> Document) {
        let rows = self.rows();
        for first in (0..count).step_by(5000) {
            let chunk = (first..count.min(first + 5000)).map(|_| transform(row()));
            rows.insert_many(chunk).await.unwrap();
        }
    }

    pub async fn drop(self) {
        self.database.drop().await.unwrap();
    }
}

/// Builds a 1 KB entity state.
pub fn state() -> Document {
    doc! { "text": "x".repeat(1000) }
}

/// Builds a due row with a 1 KB state.
pub fn row() -> Document {
    let id = Binary {
        subtype: BinarySubtype::Uuid,
        bytes: Uuid::now_v7().as_bytes().to_vec(),
    };
    let event = doc! { "origin": null, "state": state(), "trailers": null, "input": null };
    doc! {
        "_id": id, "lane": rand::random_range(0..128), "published": false,
        "pending": bson::DateTime::now().timestamp_millis(), "event": event,
    }
}

/// Returns the cumulative CPU time of this process.
pub fn own_cpu_time() -> Duration {
    test_support::cpu_time(std::process::id())
}
