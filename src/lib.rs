//! A transactional outbox for MongoDB: a state change and the events it produces commit together, and
//! the events then reach AMQP without the operation waiting.
//!
//! Every state change writes one row into `<collection>_outbox` in the entity's own transaction. The
//! row is published at once, by the process that wrote it; whatever did not leave is looked for once an interval; rows are
//! marked published in batches, and a TTL index expires them. At least once, nothing dropped, no
//! coordinator but the MongoDB that is there already.
//!
//! ```no_run
//! use bson::doc;
//! use toa_outbox::{Component, Outbox, Settings};
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let client = mongodb::Client::with_uri_str("mongodb://localhost/?replicaSet=rs0").await?;
//! let settings = Settings { amqp: vec!["amqp://localhost".into()], ..Settings::from_env()? };
//! let pots = Component::new("tea", "pots");
//! let pots = Outbox::open(&client.database("tea"), pots, settings).await?;
//!
//! let pot = pots.create(doc! { "material": "glass" }, doc! {}).await?; // tea.pots.created
//! let id = pot.get("_id").unwrap().clone();
//! pots.assign(doc! { "_id": id }, doc! { "$set": { "boiling": true } }, doc! {}).await?; // tea.pots.updated
//! pots.shutdown().await;
//! # Ok(()) }
//! ```
//!
//! Services in other languages write their rows themselves; the program of this crate, `toa-outbox run`, publishes them. It
//! is behind the feature `sidecar`, which is on unless `default-features = false`. A service that uses the library alone needs
//! `features = ["amqp"]` for RabbitMQ, `["http"]` for webhooks, and `["opentelemetry"]` for messages that carry its traces.
//!
//! # The map
//!
//! | part | what it knows |
//! | --- | --- |
//! | [`Outbox`], [`Transaction`] | all an application needs: transactions, entity helpers, shutdown |
//! | [`Subscription`] | hearing within the process what is committed |
//! | [`Inbox`] | handling each message once, in a consumer |
//! | [`Component`], [`Label`], [`Encoding`] | what is published, under which names, in which form |
//! | [`ExchangeType`], [`Address`] | where a message goes on RabbitMQ |
//! | [`Redact`] | what of an event is not to be stored |
//! | [`Settings`], [`Ceiling`], [`Retention`] | every setting, from the environment or in code |
//! | [`Event`], [`Change`], [`RowId`] | what a service says, and what is stored of it |
//! | [`Slot`], [`LANES`] | which rows a replica delivers |
//! | `Amqp` | the connection to RabbitMQ, behind the feature `amqp` |
//! | [`Sink`], [`Message`], [`Verdict`], [`Unreachable`], [`Policy`], [`SinkOptions`] | destinations of the application's own |
//! | [`JsonLines`], [`Stdout`] | two of them: a file, standard output |
//! | `Http` | another, behind the feature `http`: webhooks |
//! | [`Safety`] | how much of a backlog a destination is sent at a time |

#![forbid(unsafe_code)]
#![warn(missing_docs)]
// Readers copy the imports of an example, and by default the compiler says nothing of those that are not needed.
#![doc(test(attr(allow(unused), deny(unused_imports))))]

#[cfg(feature = "sidecar")]
mod admin;
#[cfg(feature = "sidecar")]
#[doc(hidden)]
pub mod app;
mod client;
mod error;
mod membership;
#[cfg(feature = "micro")]
#[doc(hidden)]
pub mod micro;
mod model;
mod relay;
mod routing;
mod sink;
mod store;
mod telemetry;

/// The servers that tests within the crate need, and the name by which their support knows the crate.
#[cfg(test)]
#[path = "../tests/support/mod.rs"]
mod support;
#[cfg(test)]
extern crate self as toa_outbox;

pub use client::inbox::{Inbox, InboxMessage};
pub use client::outbox::{
    Builder, Event, Outbox, StagedRow, Subscription, SubscriptionEvent, Transaction,
};
pub use error::BoxError;
pub use error::{AsStdError, Error, Result};
pub use model::backlog_limit::BacklogLimit;
pub use model::lane::{LANES, Slot};
pub use model::retention::Retention;
pub use model::row::{Change, RowId};
pub use model::settings::Settings;
pub use model::{
    rate_limit::RateLimit,
    retry::{RetryPolicy, SinkOptions},
};
pub use relay::ShutdownReport;
pub use routing::component::Component;
pub use routing::label::{
    Encoding, Label,
    address::{Address, ExchangeType},
};
pub use routing::message::Message;
pub use routing::redact::Redact;
#[cfg(feature = "amqp")]
pub use sink::amqp::Amqp;
#[cfg(feature = "http")]
pub use sink::http::{Http, HttpBuilder};
pub use sink::{Outcome, Sink, Unavailable, file::JsonLines, stdout::Stdout};
pub use store::init;

/// The examples of the documentation compile.
#[cfg(all(doctest, feature = "http"))]
mod documentation {
    macro_rules! pages {
        ($($page:ident: $path:literal),* $(,)?) => {
            $(#[doc = include_str!($path)] struct $page;)*
        };
    }
    pages! {
        Readme: "../README.md",
        Console: "../docs/console.md",
        Consuming: "../docs/consuming.md",
        Growing: "../docs/growing.md",
        Operating: "../docs/operating.md",
        Ordering: "../docs/ordering.md",
        Running: "../docs/running.md",
        Sinks: "../docs/sinks.md",
        Speed: "../docs/speed.md",
        Start: "../docs/start.md",
        Works: "../docs/how-it-works.md",
        Writing: "../docs/writing.md",
    }
}
