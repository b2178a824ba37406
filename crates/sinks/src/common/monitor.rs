//! Holds a sink's connection to its broker, and derives readiness, health and timeouts from it.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use toa_outbox_core::{model::sink::HealthIssue, util::lock::lock};
use tokio::{sync::watch, time::Instant};

/// How long the connection may be down before it is reported as a health issue.
pub(crate) const CONNECT_GRACE: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, PartialEq, Eq)]
enum ConnectionState {
    Connected {
        since: Instant,
    },
    /// The broker has asked publishers to stop. In-flight messages wait.
    Blocked {
        reason: String,
    },
    Disconnected {
        since: Instant,
        /// The last disconnect or connect error, without credentials.
        reason: String,
    },
}

impl ConnectionState {
    fn is_connected(&self) -> bool {
        !matches!(self, Self::Disconnected { .. })
    }
}

/// One task opens the connections and calls the `on_*` methods.
pub(crate) struct ConnectionMonitor<C> {
    /// The product's name, for health issues.
    broker: &'static str,
    /// `true` while connected and not blocked.
    pub(crate) readiness: watch::Sender<bool>,
    state: watch::Sender<ConnectionState>,
    current: watch::Sender<Option<Arc<C>>>,
    reload_error: Mutex<Option<String>>,
    adjust_gauges: Box<dyn Fn(i8, i8) + Send + Sync>,
}

impl<C> ConnectionMonitor<C> {
    /// Starts disconnected for `reason`. `adjust_gauges` gets each change in the numbers of open
    /// and blocked connections.
    pub(crate) fn new(
        broker: &'static str,
        reason: &str,
        adjust_gauges: impl Fn(i8, i8) + Send + Sync + 'static,
    ) -> Self {
        // Register the gauges before the first connection.
        adjust_gauges(0, 0);

        let since = Instant::now();
        let reason = reason.to_owned();
        Self {
            broker,
            readiness: watch::Sender::new(false),
            state: watch::Sender::new(ConnectionState::Disconnected { since, reason }),
            current: watch::Sender::new(None),
            reload_error: Mutex::default(),
            adjust_gauges: Box::new(adjust_gauges),
        }
    }

    /// Returns the current connection, even if the broker is blocking it.
    pub(crate) fn connection(&self) -> Option<Arc<C>> {
        self.current.borrow().clone()
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.state.borrow().is_connected()
    }

    /// Waits until [`is_connected`](Self::is_connected). Cancel safe.
    pub(crate) async fn connected(&self) {
        let mut state = self.state.subscribe();
        // Cannot fail, because `self` owns the sender.
        let _ = state.wait_for(ConnectionState::is_connected).await;
    }

    /// Waits until the sink is no longer ready, or has another connection than `lost`. The relay
    /// leaves the rows of a failed batch unchanged only if it knows that the whole sink is down.
    pub(crate) async fn wait_until_replaced(&self, lost: &Arc<C>) {
        let is_replaced = |current: &Option<Arc<C>>| {
            current
                .as_ref()
                .is_none_or(|current| !Arc::ptr_eq(current, lost))
        };
        // Cannot fail, because `self` owns the sender.
        let _ = self.current.subscribe().wait_for(is_replaced).await;
    }

    /// Describes why publishing is impossible, ignoring disconnects shorter than the grace period.
    pub(crate) fn health_issue(&self) -> Option<HealthIssue> {
        let broker = self.broker;
        Some(HealthIssue::new(match &*self.state.borrow() {
            ConnectionState::Blocked { reason } => {
                format!("{broker} is blocking publishers: {reason}")
            }
            ConnectionState::Disconnected { since, reason } if since.elapsed() > CONNECT_GRACE => {
                format!("not connected to {broker}: {reason}")
            }
            ConnectionState::Connected { .. } | ConnectionState::Disconnected { .. } => {
                return None;
            }
        }))
    }

    /// Records why the latest credentials are not in use, or that they are.
    pub(crate) fn set_reload_error(&self, error: Option<String>) {
        *lock(&self.reload_error) = error;
    }

    pub(crate) fn reload_issue(&self) -> Option<HealthIssue> {
        lock(&self.reload_error)
            .clone()
            .map(HealthIssue::credentials)
    }

    pub(crate) fn on_opened(&self, connection: Arc<C>) {
        self.current.send_replace(Some(connection));
        self.on_connected();
    }

    /// Records that the current connection is usable.
    pub(crate) fn on_connected(&self) {
        let since = Instant::now();
        self.set_state(ConnectionState::Connected { since });
    }

    pub(crate) fn on_blocked(&self, reason: &str) {
        let reason = reason.to_owned();
        self.set_state(ConnectionState::Blocked { reason });
    }

    /// Consecutive calls keep the time of the first disconnect.
    pub(crate) fn on_disconnected(&self, reason: String) {
        let since = match &*self.state.borrow() {
            ConnectionState::Disconnected { since, .. } => *since,
            ConnectionState::Connected { .. } | ConnectionState::Blocked { .. } => Instant::now(),
        };
        self.set_state(ConnectionState::Disconnected { since, reason });
        // After the readiness, because failed batches wait for this.
        self.current.send_replace(None);
    }

    fn set_state(&self, next: ConnectionState) {
        // Gauge values: (connected, blocked).
        let counts = |state: &ConnectionState| match state {
            ConnectionState::Connected { .. } => (1, 0),
            ConnectionState::Blocked { .. } => (1, 1),
            ConnectionState::Disconnected { .. } => (0, 0),
        };
        let (up, blocked) = counts(&next);

        let is_ready = matches!(next, ConnectionState::Connected { .. });
        self.readiness.send_replace(is_ready);
        let (was_up, was_blocked) = counts(&self.state.send_replace(next));
        (self.adjust_gauges)(up - was_up, blocked - was_blocked);
    }

    /// Returns the time since `start` or since the connection last became usable, whichever is
    /// shorter. Returns zero while blocked or disconnected.
    fn elapsed(&self, start: Instant) -> Duration {
        match &*self.state.borrow() {
            ConnectionState::Connected { since } => start.max(*since).elapsed(),
            ConnectionState::Blocked { .. } | ConnectionState::Disconnected { .. } => {
                Duration::ZERO
            }
        }
    }

    /// Sleeps until the connection has been usable for `duration` without a break. Cancel safe.
    pub(crate) async fn timeout(&self, duration: Duration) {
        let start = Instant::now();
        let mut remaining = duration;
        while !remaining.is_zero() {
            tokio::time::sleep(remaining).await;
            remaining = duration.saturating_sub(self.elapsed(start));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_disconnect_keeps_first_timestamp() {
        let monitor = ConnectionMonitor::<()>::new("RabbitMQ", "not connected yet", |_, _| {});
        let state = monitor.state.subscribe();
        monitor.on_connected();
        assert!(matches!(*state.borrow(), ConnectionState::Connected { .. }));

        monitor.on_blocked("low on memory");
        monitor.on_disconnected("connection reset".into());
        let first_since = match &*state.borrow() {
            ConnectionState::Disconnected { since, reason } if reason == "connection reset" => {
                *since
            }
            other => panic!("{other:?}"),
        };

        monitor.on_disconnected("refused".into());
        let expected = ConnectionState::Disconnected {
            since: first_since,
            reason: "refused".into(),
        };
        assert_eq!(*state.borrow(), expected);
    }
}
