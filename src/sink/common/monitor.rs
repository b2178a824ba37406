//! Tracks connection state for health checks and metrics, and provides timeouts that respect it.

use std::time::{Duration, Instant};

use tokio::sync::watch;

use crate::telemetry::metrics::ConnectionMetrics;

/// How long the connection may be down before it is reported as a health issue.
const CONNECT_GRACE: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::sink) enum ConnectionState {
    Connected {
        since: Instant,
    },
    /// The broker sent `connection.blocked`. In-flight messages wait.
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
    pub(in crate::sink) fn is_connected(&self) -> bool {
        !matches!(self, Self::Disconnected { .. })
    }
}

pub(in crate::sink) struct ConnectionMonitor {
    /// `true` while connected and not blocked.
    pub(in crate::sink) readiness: watch::Sender<bool>,
    pub(in crate::sink) state: watch::Sender<ConnectionState>,
    pub(in crate::sink) metrics: ConnectionMetrics,
}

impl ConnectionMonitor {
    pub(in crate::sink) fn new() -> Self {
        let initial = ConnectionState::Disconnected {
            since: Instant::now(),
            reason: "not connected yet".into(),
        };
        let metrics = ConnectionMetrics::new();
        // Register the gauges before the first connection.
        metrics.adjust(0, 0);
        Self {
            readiness: watch::Sender::new(false),
            state: watch::Sender::new(initial),
            metrics,
        }
    }

    /// Describes why publishing is impossible, ignoring disconnects shorter than the grace period.
    pub(in crate::sink) fn health_issue(&self) -> Option<String> {
        match &*self.state.borrow() {
            ConnectionState::Connected { .. } => None,
            ConnectionState::Blocked { reason } => {
                Some(format!("RabbitMQ is blocking publishers: {reason}"))
            }
            ConnectionState::Disconnected { since, reason } => (since.elapsed() > CONNECT_GRACE)
                .then(|| format!("not connected to RabbitMQ: {reason}")),
        }
    }

    pub(in crate::sink) fn on_connected(&self) {
        let since = Instant::now();
        self.set_state(ConnectionState::Connected { since });
    }

    pub(in crate::sink) fn on_blocked(&self, reason: &str) {
        let reason = reason.to_owned();
        self.set_state(ConnectionState::Blocked { reason });
    }

    /// Consecutive calls keep the time of the first disconnect.
    pub(in crate::sink) fn on_disconnected(&self, reason: String) {
        let since = match &*self.state.borrow() {
            ConnectionState::Disconnected { since, .. } => *since,
            ConnectionState::Connected { .. } | ConnectionState::Blocked { .. } => Instant::now(),
        };
        self.set_state(ConnectionState::Disconnected { since, reason });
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
        self.metrics.adjust(up - was_up, blocked - was_blocked);
    }

    /// Returns the time since `start` or since the connection last became usable, whichever is
    /// shorter. Returns zero while blocked or disconnected.
    fn elapsed(&self, start: Instant) -> Duration {
        match &*self.state.borrow() {
            ConnectionState::Connected { since } => {
                let now = tokio::time::Instant::now().into_std();
                now.saturating_duration_since(start.max(*since))
            }
            ConnectionState::Blocked { .. } | ConnectionState::Disconnected { .. } => {
                Duration::ZERO
            }
        }
    }

    /// Sleeps until the connection has been usable for `duration` without a break. Cancel safe.
    pub(in crate::sink) async fn timeout(&self, duration: Duration) {
        let (start, mut remaining) = (Instant::now(), duration);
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
        let monitor = ConnectionMonitor::new();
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
