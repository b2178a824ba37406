//! The delivery options that every kind of sink has.

use std::{sync::Arc, time::Duration};

use serde::{Deserialize, Serialize};

use crate::{
    error::BoxError,
    model::{rate_limit::RateLimit, retry::RetryPolicy, sink::Order},
    routing::{filter::Condition, message::Message},
};

/// Why a sink without a cursor cannot start now.
pub const START_NEEDS_CURSOR: &str = "only a sink with commit or audit order can start \
    now; to drop the backlog of this one, run `toa-outbox sinks pause`, start it, and `discard` \
    its backlog";

/// Failures after which a commit-order sink tests whether the row is a poison message.
const ORDERED_MAX_ATTEMPTS: u32 = 5;

const HANDLER_MAX_ATTEMPTS: u32 = 10;

/// Delivery options for one sink. See `Builder::sink_with`.
///
/// ```
/// use toa_outbox::{RetryPolicy, SinkOptions};
///
/// let options = SinkOptions::new().retry(RetryPolicy::backoff().max_attempts(20));
/// ```
#[derive(Clone, Debug, Default)]
pub struct SinkOptions {
    #[doc(hidden)]
    pub retry: RetryPolicy,
    /// Whether `retry` was chosen. Otherwise the sink's default replaces it.
    #[doc(hidden)]
    pub has_retry: bool,
    #[doc(hidden)]
    pub order: Order,
    /// Set in the default options of a sink.
    #[doc(hidden)]
    pub order_support: OrderSupport,
    #[doc(hidden)]
    pub max_in_flight_per_key: Option<usize>,
    /// Set by the relay from [`Sink::kind`](crate::sink::Sink::kind).
    #[doc(hidden)]
    pub kind: &'static str,
    /// How long rows wait for a handler that no instance runs. `None` is forever.
    #[doc(hidden)]
    pub grace: Option<Duration>,
    #[doc(hidden)]
    pub starts_now: bool,
    #[doc(hidden)]
    pub rate_limit: Option<RateLimit>,
    #[doc(hidden)]
    pub after_outage: AfterOutage,
    #[doc(hidden)]
    pub mandatory: Option<bool>,
    #[doc(hidden)]
    pub filter: Option<Condition>,
}

/// Which orders a sink may be given.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OrderSupport {
    #[default]
    Optional,
    /// The user has to choose one, if only "none", because the destination suggests an order.
    Required,
    /// The destination cannot keep an order. The text says why, and what to do.
    Refused(&'static str),
}

impl OrderSupport {
    /// Returns why the `chosen` order is invalid. `required` is the error if one must be chosen.
    pub fn error(self, chosen: Option<Order>, required: &'static str) -> Option<&'static str> {
        match (self, chosen) {
            (Self::Required, None) => Some(required),
            (Self::Refused(reason), Some(order)) if order != Order::None => Some(reason),
            _ => None,
        }
    }
}

/// What a sink does with its backlog after an outage. See [`SinkOptions::after_outage`].
///
/// An outage is an opening of the sink's [circuit breaker](crate::sink::Sink#circuit-breaker),
/// except for a single request to slow down. It is not remembered across restarts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum AfterOutage {
    /// Resumes delivery as soon as a probe succeeds. The default.
    #[default]
    Resume,
    /// Pauses the sink on all instances once a probe has succeeded, until an operator resumes it.
    Canary,
    /// Pauses the sink on all instances when the outage begins, until an operator resumes it.
    Hold,
}

/// Batching for a sink that receives rows in commit order from a single instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OrderOptions {
    /// Maximum rows per batch and per checkpoint.
    pub batch_size: usize,
    /// How long to collect rows after the queue has run empty, unless a batch fills up.
    pub interval: Duration,
    /// Sends the whole event instead of the label's payload.
    pub full_event: bool,
    /// Waits for an operator before falling back to id order.
    pub pauses_on_order_loss: bool,
}

impl OrderOptions {
    pub(crate) const COMMIT: Self = Self {
        batch_size: 128,
        interval: Duration::ZERO,
        full_event: false,
        pauses_on_order_loss: false,
    };
    pub(crate) const AUDIT: Self = Self {
        batch_size: 500,
        interval: Duration::from_secs(5),
        full_event: true,
        pauses_on_order_loss: true,
    };
}

impl SinkOptions {
    /// Returns the defaults: unordered, starting with the backlog, and with the sink's own
    /// [retry policy](Self::retry).
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the defaults for a [kind](crate::sink::Sink::kind) of sink, in Rust and in TOML.
    #[doc(hidden)]
    pub fn for_kind(kind: &str) -> Self {
        Self::new().retry(match kind {
            "amqp" | "kafka" | "nats" | "sqs" | "sns" => RetryPolicy::forever(),
            "handler" => RetryPolicy::backoff().max_attempts(HANDLER_MAX_ATTEMPTS),
            _ => RetryPolicy::backoff(),
        })
    }

    /// Takes the retry policy from `defaults`, unless one was chosen.
    #[doc(hidden)]
    pub fn or(self, defaults: Self) -> Self {
        if self.has_retry {
            self
        } else {
            self.retry(defaults.retry)
        }
    }

    /// Like [`new`](Self::new), but with [`RetryPolicy::webhook`].
    pub fn webhook() -> Self {
        Self::new().retry(RetryPolicy::webhook())
    }

    /// Delivers the events of each key in commit order, and different keys concurrently.
    ///
    /// The outbox's writers must number their rows; see
    /// [`Component::ordered`](crate::routing::component::Component::ordered). A key's next row is
    /// sent once the previous one is accepted or dead-lettered, and the results are stored in
    /// batches. A crash therefore repeats a key's [latest rows](Self::max_in_flight_per_key), in
    /// order. A failing row blocks only its key, until it is dead-lettered. With
    /// [`RetryPolicy::forever`], it never is.
    ///
    /// Replays, scheduled events and events without a key bypass the order. So do rows that have a
    /// key but no sequence number, and the sink then reports itself as degraded.
    ///
    /// Requires a replica set: opening the outbox fails on a standalone server.
    pub fn key_order() -> Self {
        Self {
            order: Order::Key,
            ..Self::default()
        }
    }

    /// Delivers in commit order, one request at a time, with labels in declaration order.
    ///
    /// A new sink first receives all retained rows in id order. Rows committed meanwhile may arrive
    /// twice. One instance delivers at a time, and a failover repeats up to 128 rows. A request has
    /// up to 128 rows, within the sink's [`Limits`](crate::sink::Limits).
    ///
    /// A failing row blocks later rows. It is read again from the outbox for each retry, so it can
    /// be edited, deleted or discarded. After five failures and a short delay, it is sent once
    /// more, immediately followed by the next row:
    ///
    /// - If the next row is delivered, the failing row is dead-lettered unless one last attempt
    ///   succeeds. A destination that recovers just before the next row is sent therefore receives
    ///   the two in reverse order.
    /// - If the next row fails too, the destination is considered down, and the failing row is
    ///   retried about once per poll [interval](crate::settings::Settings::interval).
    ///
    /// A row that is [rejected](crate::sink::Outcome::Reject) or fails to render is dead-lettered
    /// immediately. [`RetryPolicy::forever`] disables dead-lettering, and no row then overtakes.
    ///
    /// Requires a replica set: opening the outbox fails on a standalone server.
    pub fn commit_order() -> Self {
        Self {
            order: Order::Commit,
            ..Self::new().retry(RetryPolicy::backoff().max_attempts(ORDERED_MAX_ATTEMPTS))
        }
    }

    /// Like [`commit_order`](Self::commit_order), but never dead-letters a row.
    ///
    /// The body is the whole event, `{ origin, state, trailers, input }`. Sends up to 500 rows
    /// every 5 s, or continuously while there are more. A row that fails or is rejected blocks the
    /// sink until it is accepted, or until an operator deletes or discards it.
    ///
    /// If the oplog rolls over while the sink has a backlog, the sink is paused. Resuming it
    /// delivers those rows in id order.
    pub fn audit() -> Self {
        Self {
            order: Order::Audit,
            ..Self::new().retry(RetryPolicy::forever())
        }
    }

    /// Limits the rows of one key that are sent before their results are stored. Applies only to
    /// [`key_order`](Self::key_order). Defaults to the sink's
    /// [batch size](crate::sink::Limits::batch_size). A zero counts as one.
    ///
    /// A crash repeats up to this many rows of a key: 1, 2, 3, 1, 2, 3. With 1, it repeats only the
    /// latest: 1, 2, 2, 3.
    pub fn max_in_flight_per_key(mut self, rows: usize) -> Self {
        self.max_in_flight_per_key = Some(rows);
        self
    }

    /// Sets the retry policy.
    ///
    /// Except in commit and audit order, it defaults to that of [`Sink::default_options`]:
    /// [`RetryPolicy::forever`] for RabbitMQ, Kafka, NATS, SQS and SNS, and otherwise
    /// [`RetryPolicy::backoff`], with 10 attempts for handlers.
    ///
    /// [`Sink::default_options`]: crate::sink::Sink::default_options
    pub fn retry(mut self, retry: RetryPolicy) -> Self {
        self.retry = retry;
        self.has_retry = true;
        self
    }

    /// Sends only the messages for which `condition` returns `true`, whether they are changes or
    /// named events. The others are recorded as skipped, and can be replayed.
    ///
    /// If `condition` fails or panics, the attempt fails and the message is neither sent nor
    /// skipped. It must be fast, and sees the message before the sink's templates are evaluated.
    ///
    /// ```
    /// use toa_outbox::{SinkOptions, bson::Document};
    ///
    /// let options = SinkOptions::new().filter(|message| {
    ///     Ok(message.payload::<Document>()?.get_str("country")? == "de")
    /// });
    /// ```
    pub fn filter(
        mut self,
        condition: impl Fn(&Message) -> Result<bool, BoxError> + Send + Sync + 'static,
    ) -> Self {
        self.filter = Some(Condition {
            condition: Arc::new(condition),
            source: None,
        });
        self
    }

    /// Limits the rate of all requests to the sink. There is no limit by default.
    pub fn rate_limit(mut self, rate_limit: RateLimit) -> Self {
        self.rate_limit = Some(rate_limit);
        self
    }

    /// Sets whether the backlog waits for an operator after an outage. By default it does not.
    pub fn after_outage(mut self, after_outage: AfterOutage) -> Self {
        self.after_outage = after_outage;
        self
    }

    /// Sets what happens to an [unroutable](crate::sink::Outcome::Unroutable) message, such as one
    /// that no RabbitMQ queue is bound for. Overrides
    /// [`Settings::mandatory`](crate::settings::Settings::mandatory).
    ///
    /// - By default it waits outside the backlog, and is sent once its
    ///   [partition](crate::sink::Sink::partition) has a consumer.
    /// - `true` retries it in the backlog, where it holds back what is ordered after it.
    /// - `false` records it as skipped.
    ///
    /// A sink that [routes by content](crate::sink::Limits::routes_by_content) has no default, and
    /// neither has a RabbitMQ sink with an order. Any other sink with an order defaults to `true`.
    pub fn mandatory(mut self, mandatory: bool) -> Self {
        self.mandatory = Some(mandatory);
        self
    }

    /// Returns why the order of a sink of this `kind` needs [`mandatory`](Self::mandatory).
    #[doc(hidden)]
    pub fn mandatory_error(&self, kind: &str) -> Option<&'static str> {
        let is_missing = kind == "amqp" && self.order != Order::None && self.mandatory.is_none();
        is_missing.then_some(super::ORDER_NEEDS_MANDATORY)
    }

    /// Starts a sink with [commit](Self::commit_order) or [audit](Self::audit) order at the end of
    /// the outbox instead of at its oldest retained row.
    ///
    /// When the sink is first registered in a database, it passes over the rows that exist, which
    /// can still be replayed. It gets the unsent rows of an outbox that it is added to later.
    /// Opening the outbox fails if the sink has another order.
    pub fn start_now(mut self) -> Self {
        self.starts_now = true;
        self
    }

    /// Returns the batching options if a cursor tracks the sink's progress.
    #[doc(hidden)]
    pub fn cursor(&self) -> Option<OrderOptions> {
        match self.order {
            Order::None | Order::Key => None,
            Order::Commit => Some(OrderOptions::COMMIT),
            Order::Audit => Some(OrderOptions::AUDIT),
        }
    }
}
