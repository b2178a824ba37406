//! A transactional outbox for MongoDB, PostgreSQL, MySQL and SQLite.
//!
//! A service that updates its database and then publishes an event loses the event if it crashes
//! in between. A *transactional outbox* avoids this by inserting the event as a *row* of an outbox
//! collection, in the same transaction as the state change. A *relay* then delivers each committed
//! row to its *sinks*: RabbitMQ, Kafka, NATS, SQS, SNS, webhooks, files or your own code.
//!
//! The relay runs inside your service, or as the `toa-outbox run` sidecar for services in other
//! languages. Instances share the work through the database and need no other coordinator.
//!
//! # Guarantees
//!
//! - Committed events are delivered at least once. Rolled-back events are never delivered.
//! - Writes do not wait for a sink, and a failing sink does not block the others.
//! - Retention never deletes a row that is still waiting for delivery.
//! - A crash, timeout or rebalance can cause duplicates. Consumers can skip them with an [`Inbox`].
//! - Delivery is unordered, unless a sink asks for [key order](SinkOptions::key_order) or
//!   [commit order](SinkOptions::commit_order).
//!
//! MongoDB must be a replica set or a sharded cluster; see [`Outbox`] for standalone servers.
//!
//! # Example
//!
//! ```no_run
//! use toa_outbox::{Component, Outbox, Settings, bson::doc, mongodb};
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let client = mongodb::Client::with_uri_str("mongodb://localhost/?replicaSet=rs0").await?;
//! let mut settings = Settings::from_env()?;
//! settings.amqp = vec!["amqp://localhost".into()];
//! let pots = Component::new("tea", "pots");
//! let pots = Outbox::open(&client.database("tea"), pots, settings).await?;
//!
//! // Each call commits the change and its event together. These publish `tea.pots.created` and
//! // `tea.pots.updated`.
//! let pot = pots.create(doc! { "material": "glass" }, doc! {}).await?;
//! let id = pot.get("_id").unwrap().clone();
//! pots.assign(doc! { "_id": id }, doc! { "$set": { "boiling": true } }, doc! {}).await?;
//! pots.shutdown().await;
//! client.shutdown().await;
//! # Ok(()) }
//! ```
//!
//! # Testing
//!
//! To assert an event without a broker, add a handler that sends it to a channel. This works the
//! same with [`Outbox::builder`] on MongoDB.
//!
//! ```
//! # #[cfg(not(feature = "sqlite"))] fn main() {}
//! # #[cfg(feature = "sqlite")]
//! # #[tokio::main]
//! # async fn main() -> Result<(), toa_outbox::BoxError> {
//! use toa_outbox::{Component, Event, Settings, SqlOutbox, serde_json::{Value, json}, sqlx};
//!
//! # let dir = tempfile::tempdir()?;
//! # let url = format!("sqlite:{}/shop.db?mode=rwc", dir.path().display());
//! let pool = sqlx::SqlitePool::connect(&url).await?;
//! let (sender, mut events) = tokio::sync::mpsc::unbounded_channel();
//! let outbox = SqlOutbox::builder(&pool, Component::new("shop", "orders"), Settings::default())
//!     .consume("test", "shop.orders.*", move |message| {
//!         let sent = sender.send(message);
//!         async move { Ok(sent?) }
//!     })
//!     .open()
//!     .await?;
//!
//! // The code under test.
//! let mut tx = pool.begin().await?;
//! outbox.emit(&mut tx, Event::named("placed", json!({ "total": 12.5 })).key(7)).await?;
//! tx.commit().await?;
//!
//! let event = events.recv().await.ok_or("no event")?;
//! assert_eq!(event.label(), "placed");
//! assert_eq!(event.key(), Some("7"));
//! assert_eq!(event.payload::<Value>()?["total"], 12.5);
//! outbox.shutdown().await;
//! # Ok(()) }
//! ```
//!
//! # Feature flags
//!
//! - `sidecar` (default): the `toa-outbox` binary. Enables `amqp`, `cel` and `http`. Set
//!   `default-features = false` and name your database if you only need the library.
//! - `cli`: the binary without `amqp` and `cel`, which builds faster.
//! - `amqp`: the RabbitMQ sink, `Amqp`.
//! - `http`: the webhook sink, `Http`.
//! - `kafka`: the Kafka sink, `Kafka`. Compiles librdkafka and links the system's OpenSSL.
//!   `kafka-vendored` compiles OpenSSL too, and links it statically.
//! - `nats`: the NATS JetStream sink, `Nats`.
//! - `aws`: the Amazon SQS and SNS sinks, `Aws`.
//! - `cel`: CEL expressions in a [`Template`].
//! - `mongodb` (default): [`Outbox`] and [`Inbox`], and the MongoDB driver.
//! - `mongodb-cloud-auth`: `MONGODB-AWS` and, in the binary, `MONGODB-OIDC` on Azure and GCP.
//! - `postgres`, `mysql`, `sqlite` (default): `SqlOutbox` and `SqlInbox` for these databases.
//! - `opentelemetry`: propagates the current trace context through events. The binary also exports
//!   delivery spans over OTLP.
//!
//! The crates whose types appear in this API, such as `mongodb`, `bson` and `sqlx`, are
//! re-exported. Use them through `toa_outbox` to get matching versions.
//!
//! # Platforms
//!
//! Linux and macOS are supported. Other Unix systems are untested, and Windows is a compile error.
//!
//! # Tour
//!
//! - **Write** events with [`Outbox::transaction`] and [`Event`], or with entity helpers such as
//!   [`Outbox::create`].
//! - **Address** them with a [`Component`], which names the outbox, and its [`Label`]s, which turn
//!   entity changes into messages. [`Redact`] keeps sensitive fields out of rows.
//! - **Deliver** to RabbitMQ, webhooks, [`JsonLines`], [`Stdout`] or your own [`Sink`]. Tune each
//!   with [`SinkOptions`], [`RetryPolicy`] and [`RateLimit`].
//! - **Consume** in process with [`Builder::consume`], or watch commits with [`Outbox::subscribe`].
//! - **Monitor** the relay with [`Outbox::health`].
//! - **Operate** it with [`Outbox::admin`]: list, replay or discard dead letters, and pause sinks.
//! - **Configure** the relay with [`Settings`], in code or from the environment.

#![forbid(unsafe_code)]
#![warn(missing_docs, missing_debug_implementations)]
// Adding a field or a variant must not be a breaking change.
#![warn(clippy::exhaustive_enums, clippy::exhaustive_structs)]
#![cfg_attr(
    not(all(feature = "mongodb", feature = "sql", feature = "amqp")),
    allow(
        dead_code,
        reason = "shared modules have code that only one database or one sink uses. The default \
                  features check for dead code."
    )
)]
// Users copy imports from examples, and doctests allow unused ones by default.
#![doc(test(attr(allow(unused), deny(unused_imports))))]

pub mod admin;
mod client;

// The crates whose types appear in this API.
#[cfg(feature = "nats")]
pub use async_nats;
#[cfg(feature = "aws")]
pub use aws_config;
#[cfg(feature = "aws")]
pub use aws_sdk_sqs;
pub use bson;
#[cfg(feature = "amqp")]
pub use lapin;
#[cfg(feature = "mongodb")]
pub use mongodb;
#[cfg(feature = "kafka")]
pub use rdkafka;
pub use serde_json;
#[cfg(feature = "sql")]
pub use sqlx;
pub use uuid;

#[cfg(feature = "sql")]
pub use client::sql::{SqlDatabase, SqlEndpoints, SqlInbox, SqlOutbox};
pub use client::{
    builder::Builder,
    dedup::{InboxMessage, LambdaRecord, ToaMessage, WebhookId},
    endpoint::Endpoint,
    event::{Cancellation, Event},
    health::HealthReport,
    subscription::{Subscription, SubscriptionEvent},
};
#[cfg(feature = "mongodb")]
pub use client::{
    endpoints::Endpoints,
    inbox::Inbox,
    init::init,
    outbox::{Outbox, StagedRow, Transaction},
};
pub use toa_outbox_core::error::{AsStdError, BoxError, Error, Result};
pub use toa_outbox_core::model::{
    backlog_limit::BacklogLimit,
    entity_fields::EntityFields,
    event::Change,
    failure::Reason,
    issue::{Issue, Severity},
    lane::LANES,
    rate_limit::RateLimit,
    retention::Retention,
    retry::RetryPolicy,
    row::RowId,
    sink::HealthIssue,
};
pub use toa_outbox_core::routing::{
    component::Component, encoding::Encoding, envelope::Envelope, format::Format, label::Label,
    message::Message, redact::Redact, template::Template,
};
pub use toa_outbox_core::settings::Settings;
pub use toa_outbox_core::sink::{
    BatchError, Limits, Outcome, Sink,
    options::{AfterOutage, SinkOptions},
};
pub use toa_outbox_relay::relay::ShutdownReport;
#[cfg(feature = "amqp")]
pub use toa_outbox_sinks::amqp::{Amqp, ExchangeType};
#[cfg(feature = "aws")]
pub use toa_outbox_sinks::aws::{Aws, AwsBuilder};
#[cfg(feature = "http")]
pub use toa_outbox_sinks::http::{Http, HttpBuilder};
#[cfg(feature = "kafka")]
pub use toa_outbox_sinks::kafka::{Kafka, KafkaBuilder, KafkaCompression, SaslMechanism};
#[cfg(feature = "nats")]
pub use toa_outbox_sinks::nats::{Nats, NatsBuilder};
pub use toa_outbox_sinks::{file::JsonLines, stdout::Stdout};
