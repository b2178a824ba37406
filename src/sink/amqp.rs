//! AMQP 0-9-1: confirmed publication to durable exchanges.
//!
//! ```text
//!   Amqp ── deliver ──► Session (one connection's life)
//!     │                    └─ for each exchange, declared before use:
//!     │                         ├─ main       the channel that everything goes on
//!     │                         ├─ mandatory  that of messages that have to get into a queue, in rounds; one more for each round that hangs
//!     │                         └─ isolated   that of suspects, one at a time
//!     └─ run ── connects, waits for the connection to end, connects again
//! ```
//!
//! What is known of an [exchange] outlives the connection: whether it rests, and how much may be on its way to it.
//!
//! The client's own recovery is not used: a connection that ends resolves everything on it as not
//! sent, and the next one begins anew. *Sent* means an ack whose message was not returned.

mod backoff;
mod channel;
mod connection;
mod envelope;
mod exchange;
mod mandatory;
mod monitor;
#[cfg(feature = "sidecar")]
pub(crate) mod probe;
mod session;
mod tls;

use std::{sync::Arc, time::Duration};

use backon::{BackoffBuilder, ExponentialBuilder};
use futures::{FutureExt, future::BoxFuture};
use tokio::{sync::watch, time::Instant};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{Availability, InFlightLimit, SendResult, Transport};
use crate::routing::message::Message;
use crate::{error::Result, model::settings::Settings, telemetry::log::LogThrottle};
use exchange::Exchanges;
use monitor::ConnectionMonitor;
use session::Session;

pub(crate) use connection::{BrokerConnection, Node};
#[cfg(feature = "sidecar")]
pub(crate) use exchange::declare_hint;
pub(crate) use exchange::{ExchangeIssue, ExchangeIssues};
#[cfg(feature = "sidecar")]
pub(crate) use monitor::ConnectionState;

/// How it ends what it says of an exchange whose messages nobody gets.
pub(crate) const DROPPED_SUFFIX: &str = "its messages are dropped";

/// The least time from one connection to the next: a connection the broker keeps ending is not a loop.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);

/// The AMQP sink: a connection that is kept up for as long as a handle to it exists.
///
/// Handles are cheap to clone, and several outboxes may share one connection and with it the cap on
/// what is in flight.
#[derive(Clone)]
pub struct Amqp {
    shared: Arc<Shared>,
    /// The connection, while there is one. It holds `shared`, so it does not stand in there: neither would ever be dropped.
    session: watch::Sender<Option<Arc<Session>>>,
    /// Cancelled when its loop has ended.
    stopped: CancellationToken,
    _stop_guard: Arc<DropGuard>,
}

/// What its handles, its loop and its connections share.
struct Shared {
    nodes: Vec<Node>,
    interval: Duration,
    confirm_timeout: Duration,
    in_flight: InFlightLimit,
    exchanges: Exchanges,
    /// Whether there is a connection.
    availability: watch::Sender<Availability>,
    monitor: ConnectionMonitor,
}

impl Amqp {
    /// Connects to the brokers of the settings, in the background and for as long as a handle exists.
    /// Must be called within a tokio runtime.
    ///
    /// # Errors
    ///
    /// [`Error::Setting`](crate::Error::Setting) if there is no URI or one of them is none, and for a certificate
    /// or key that cannot be used. That a broker cannot be reached is no error: it is tried again.
    pub fn start(settings: &Settings) -> Result<Self> {
        settings.validate("builder")?;
        let shared = Arc::new(Shared {
            nodes: Node::from_settings(settings)?,
            interval: settings.interval,
            confirm_timeout: settings.confirm_timeout,
            in_flight: InFlightLimit::new(settings.max_in_flight),
            exchanges: Exchanges::new(settings.max_in_flight, settings.interval),
            availability: watch::Sender::new(Availability::Closed),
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

    /// Whether there is a connection. It may be blocked.
    pub fn is_connected(&self) -> bool {
        self.session.borrow().is_some()
    }

    /// Waits until there is a connection. Cancel safe.
    pub async fn connected(&self) {
        let mut session = self.session.subscribe();
        // The sender lives as long as this handle.
        let _ = session.wait_for(Option::is_some).await;
    }

    /// How the connection is; it is not up before it says so.
    #[cfg(feature = "sidecar")]
    pub(crate) fn state(&self) -> watch::Receiver<ConnectionState> {
        self.shared.monitor.state.subscribe()
    }

    /// What is wrong with which exchange at the moment: those that take nothing, and those that have no queue.
    pub(crate) fn exchange_issues(&self) -> watch::Receiver<ExchangeIssues> {
        self.shared.exchanges.issues.subscribe()
    }

    /// How many rows may be on their way to the broker, for all who share the connection.
    pub(crate) fn in_flight(&self) -> &InFlightLimit {
        &self.shared.in_flight
    }
}

impl Transport for Amqp {
    /// There is no time limit: what bounds it is the life of the connection, and on one that is not blocked the confirm timeout.
    fn deliver(&self, message: Message) -> BoxFuture<'_, SendResult> {
        let session = self.session.borrow().clone();
        async move {
            match session {
                Some(session) => session.deliver(message).await,
                None => SendResult::unavailable("there is no connection to the broker"),
            }
        }
        .boxed()
    }

    fn availability(&self) -> watch::Receiver<Availability> {
        self.shared.availability.subscribe()
    }

    fn health_issues(&self) -> Vec<(super::IssueScope, String)> {
        let issues = self.shared.exchanges.issues.borrow();
        let entries = issues.iter().map(
            |(
                exchange,
                ExchangeIssue {
                    reason, retains, ..
                },
            )| {
                if *retains {
                    (
                        super::IssueScope::Exchange(exchange.clone()),
                        format!("exchange {exchange}: {reason}"),
                    )
                } else {
                    (
                        super::IssueScope::Dropping(exchange.clone()),
                        format!("exchange {exchange}: {reason}, {DROPPED_SUFFIX}"),
                    )
                }
            },
        );
        // Without a connection, what is known of exchanges is old.
        match self.shared.monitor.health_issue() {
            Some(issue) => vec![(super::IssueScope::Sink, issue)],
            None => entries.collect(),
        }
    }

    fn stopped(&self) -> &CancellationToken {
        &self.stopped
    }

    /// Cuts the connection. It is built anew.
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
            self.availability.send_replace(Availability::Open);
            let reconnect_at = Instant::now() + RECONNECT_INTERVAL;
            let reason = session.run(&stop).await;
            self.availability.send_replace(Availability::Closed);
            current.send_replace(None);
            session.abort();
            self.monitor.on_disconnected(reason.clone());
            if stop.is_cancelled() {
                return;
            }
            tracing::warn!(
                address,
                reason = reason,
                "lost the connection to the broker"
            );
            let delay = tokio::time::sleep_until(reconnect_at);
            // None if it is to stop, with which the loop ends.
            let _ = stop.run_until_cancelled(delay).await;
        }
    }

    /// Tries the nodes in turn for as long as it takes, at least every two seconds.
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
                // By its cause, so that one that takes another's place is not kept quiet.
                log_throttle.log(&format!("{address}: {error}"), |times| {
                    tracing::warn!(address, %error, times, "cannot connect to the broker, trying on");
                });
            }
            tokio::time::sleep(backoff.next().unwrap_or_default()).await;
        }
    }
}
