//! Tells how the connection is, to whoever asks and to the metrics, and how long an answer of the broker stays away.

use std::time::{Duration, Instant};

use tokio::sync::watch;

use crate::telemetry::metrics::ConnectionMetrics;

/// How long a connection may take before it is worth a word.
const CONNECT_GRACE: Duration = Duration::from_secs(2);

/// How the connection to the broker is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ConnectionState {
    /// It takes messages.
    Connected { since: Instant },
    /// It is there and takes none for the moment; what is in flight waits.
    Blocked {
        /// What the broker said.
        reason: String,
    },
    /// There is none.
    Disconnected {
        since: Instant,
        /// Why the last one ended, or why the last attempt failed. Without credentials.
        reason: String,
    },
}

pub(super) struct ConnectionMonitor {
    pub(super) state: watch::Sender<ConnectionState>,
    pub(super) metrics: ConnectionMetrics,
}

impl ConnectionMonitor {
    pub(super) fn new() -> Self {
        let initial = ConnectionState::Disconnected {
            since: Instant::now(),
            reason: "not connected yet".into(),
        };
        let metrics = ConnectionMetrics::new();
        // So that they are there before the first connection is.
        metrics.adjust(0, 0);
        Self {
            state: watch::Sender::new(initial),
            metrics,
        }
    }

    /// Why no message can be sent, if that is so for longer than it takes to connect.
    pub(super) fn health_issue(&self) -> Option<String> {
        match &*self.state.borrow() {
            ConnectionState::Connected { .. } => None,
            ConnectionState::Blocked { reason } => {
                Some(format!("RabbitMQ blocks publications: {reason}"))
            }
            ConnectionState::Disconnected { since, reason } => (since.elapsed() > CONNECT_GRACE)
                .then(|| format!("there is no connection to RabbitMQ: {reason}")),
        }
    }

    pub(super) fn on_connected(&self) {
        let since = Instant::now();
        self.set_state(ConnectionState::Connected { since });
    }

    pub(super) fn on_blocked(&self, reason: &str) {
        let reason = reason.to_owned();
        self.set_state(ConnectionState::Blocked { reason });
    }

    /// Away since the first time it is said in a row.
    pub(super) fn on_disconnected(&self, reason: String) {
        let since = match &*self.state.borrow() {
            ConnectionState::Disconnected { since, .. } => *since,
            ConnectionState::Connected { .. } | ConnectionState::Blocked { .. } => Instant::now(),
        };
        self.set_state(ConnectionState::Disconnected { since, reason });
    }

    fn set_state(&self, next: ConnectionState) {
        // How many connections there are, and how many are blocked.
        let counts = |state: &ConnectionState| match state {
            ConnectionState::Connected { .. } => (1, 0),
            ConnectionState::Blocked { .. } => (1, 1),
            ConnectionState::Disconnected { .. } => (0, 0),
        };
        let (up, blocked) = counts(&next);
        let (was_up, was_blocked) = counts(&self.state.send_replace(next));
        self.metrics.adjust(up - was_up, blocked - was_blocked);
    }

    /// For how long an answer to what was asked then has stayed away. No time passes while the broker takes nothing that is written.
    pub(super) fn elapsed(&self, start: Instant) -> Duration {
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

    /// Resolves once an answer to what is asked now has stayed away for so long. Cancel safe.
    pub(super) async fn timeout(&self, duration: Duration) {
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
        monitor.on_disconnected("it was killed".into());
        let first_since = match &*state.borrow() {
            ConnectionState::Disconnected { since, reason } if reason == "it was killed" => *since,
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
