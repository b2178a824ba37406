//! The AMQP 0-9-1 sink, which publishes to durable exchanges with publisher confirms.
//!
//! Each connection has a [`Session`] with separate channels per exchange: `main` for ordinary
//! messages, `mandatory` for messages that must reach a queue, and `isolated` for messages
//! suspected of closing a channel. Backoff and in-flight limits in [`exchange`] outlive it.
//!
//! lapin's automatic recovery is not used. When a connection ends, its unconfirmed messages count
//! as undelivered and a new session starts.

mod backoff;
mod channel;
mod connection;
mod envelope;
mod exchange;
mod mandatory;
mod monitor;
#[cfg(feature = "sidecar")]
pub(crate) mod probe;
mod returns;
mod session;
mod tls;

use std::{sync::Arc, time::Duration};

use backon::{BackoffBuilder, ExponentialBuilder};
use tokio::{sync::watch, time::Instant};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{BatchError, Limits, Outcome, Sink};
use crate::{
    error::Result,
    model::{
        settings::Settings,
        sink::{HealthIssue, IssueScope},
    },
    routing::message::Message,
    telemetry::log::LogThrottle,
};
use exchange::Exchanges;
use monitor::ConnectionMonitor;
use session::Session;

pub(crate) use connection::{BrokerConnection, Node};
#[cfg(all(test, feature = "sidecar"))]
pub(crate) use exchange::ExchangeIssue;
#[cfg(feature = "sidecar")]
pub(crate) use exchange::{ExchangeIssues, declare_hint};
#[cfg(feature = "sidecar")]
pub(crate) use monitor::ConnectionState;

/// Minimum time between connections, to avoid a tight reconnect loop.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);

/// The AMQP sink. It reconnects automatically for as long as a handle exists.
///
/// Handles are cheap to clone. Outboxes that share one also share its connection and its in-flight
/// limit.
#[derive(Clone)]
pub struct Amqp {
    shared: Arc<Shared>,
    /// Kept outside `shared`, which the session references, to avoid an `Arc` cycle.
    session: watch::Sender<Option<Arc<Session>>>,
    stopped: CancellationToken,
    _stop_guard: Arc<DropGuard>,
}

struct Shared {
    nodes: Vec<Node>,
    interval: Duration,
    confirm_timeout: Duration,
    exchanges: Exchanges,
    availability: watch::Sender<bool>,
    monitor: ConnectionMonitor,
}

impl Amqp {
    /// Starts connecting in the background to the brokers in `settings`.
    ///
    /// Must be called within a tokio runtime. An unreachable broker is retried indefinitely.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Setting`](crate::Error::Setting) if no URI is set, or if a setting such as
    /// a URI, certificate or key is invalid.
    pub fn start(settings: &Settings) -> Result<Self> {
        settings.validate("builder")?;
        let shared = Arc::new(Shared {
            nodes: Node::from_settings(settings)?,
            interval: settings.interval,
            confirm_timeout: settings.confirm_timeout,
            exchanges: Exchanges::new(settings.max_in_flight, settings.interval),
            availability: watch::Sender::new(false),
            monitor: ConnectionMonitor::new(),
        });
        let session = watch::Sender::new(None);
        let stop = CancellationToken::new();
        let stopped = CancellationToken::new();
        let guard = stopped.clone().drop_guard();
        let amqp = Self {
            shared: shared.clone(),
            session: session.clone(),
            stopped,
            _stop_guard: Arc::new(stop.clone().drop_guard()),
        };
        tokio::spawn(async move {
            let _guard = guard;
            shared.run(session, stop).await;
        });
        Ok(amqp)
    }

    /// Returns `true` if connected, even if the broker is blocking the connection.
    pub fn is_connected(&self) -> bool {
        self.session.borrow().is_some()
    }

    /// Waits until the sink is connected. Cancel safe.
    pub async fn connected(&self) {
        let mut session = self.session.subscribe();
        // Cannot fail, because `self` owns the sender.
        let _ = session.wait_for(Option::is_some).await;
    }

    #[cfg(feature = "sidecar")]
    pub(crate) fn state(&self) -> watch::Receiver<ConnectionState> {
        self.shared.monitor.state.subscribe()
    }

    /// Subscribes to the set of exchanges that are failing or have no queue.
    #[cfg(feature = "sidecar")]
    pub(crate) fn exchange_issues(&self) -> watch::Receiver<ExchangeIssues> {
        self.shared.exchanges.issues.subscribe()
    }
}

fn unavailable(reason: impl Into<String>) -> Outcome {
    Outcome::throttled(reason, None)
}

fn throttled(delay: Duration, reason: impl Into<String>) -> Outcome {
    Outcome::throttled(reason, Some(delay))
}

impl Sink for Amqp {
    async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BatchError> {
        let session = self.session.borrow().clone();
        let session = session.ok_or(BatchError::unavailable("not connected to the broker"))?;
        let sends = batch.iter().map(|message| session.deliver(message.clone()));
        Ok(futures::future::join_all(sends).await)
    }

    fn limits(&self) -> Limits {
        Limits {
            batch_size: 1,
            concurrency: 200,
            timeout: Some(Duration::MAX),
            ..Limits::default()
        }
    }

    fn partition<'a>(&self, message: &'a Message) -> &'a str {
        &message.message_type.exchange
    }

    fn readiness(&self) -> Option<watch::Receiver<bool>> {
        Some(self.shared.availability.subscribe())
    }

    fn health(&self) -> Vec<HealthIssue> {
        let issues = self.shared.exchanges.issues.borrow();
        let entries = issues.iter().map(|(exchange, issue)| {
            let text = format!("exchange {exchange}: {}", issue.reason);
            if issue.retains {
                (IssueScope::Partition(exchange.clone()), text)
            } else {
                let text = format!("{text}, its messages are dropped");
                (IssueScope::Dropping(exchange.clone()), text)
            }
        });
        // Exchange issues are stale while the connection is down.
        match self.shared.monitor.health_issue() {
            Some(issue) => vec![HealthIssue::new(issue)],
            None => entries
                .map(|(scope, reason)| HealthIssue { scope, reason })
                .collect(),
        }
    }

    fn abort(&self) {
        if let Some(session) = self.session.borrow().as_ref() {
            session.abort();
        }
    }
}

impl Shared {
    async fn run(
        self: Arc<Self>,
        current: watch::Sender<Option<Arc<Session>>>,
        stop: CancellationToken,
    ) {
        while let Some(connection) = stop.run_until_cancelled(self.connect()).await {
            let address = connection.address.clone();
            tracing::info!(address, "connected to the broker");
            let session = Arc::new(Session::new(connection, self.clone()));
            self.monitor.on_connected();
            current.send_replace(Some(session.clone()));
            self.availability.send_replace(true);
            let reconnect_at = Instant::now() + RECONNECT_INTERVAL;
            let reason = session.run(&stop).await;
            self.availability.send_replace(false);
            current.send_replace(None);
            session.abort();
            self.monitor.on_disconnected(reason.clone());
            if stop.is_cancelled() {
                return;
            }
            tracing::warn!(address, reason, "lost the connection to the broker");
            let delay = tokio::time::sleep_until(reconnect_at);
            let _ = stop.run_until_cancelled(delay).await;
        }
    }

    /// Tries the nodes in turn until one connects, waiting at most two seconds between rounds.
    async fn connect(&self) -> BrokerConnection {
        let mut backoff = ExponentialBuilder::default()
            .with_min_delay(Duration::from_millis(100))
            .with_max_delay(Duration::from_secs(1))
            .without_max_times()
            .with_jitter()
            .build();
        let mut log_throttle = LogThrottle::default();
        loop {
            for node in &self.nodes {
                let error = match BrokerConnection::open(node).await {
                    Ok(connection) => return connection,
                    Err(error) => error,
                };
                let address = node.address();
                self.monitor.on_disconnected(format!("{address}: {error}"));
                // Throttle per error, so that a different error is logged immediately.
                log_throttle.log(&format!("{address}: {error}"), |count| {
                    tracing::warn!(address, %error, count, "cannot connect to the broker, retrying");
                });
            }
            tokio::time::sleep(backoff.next().unwrap_or_default()).await;
        }
    }
}
