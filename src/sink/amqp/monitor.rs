//! Tells how the connection is, to whoever asks and to the metrics, and how long an answer of the broker stays away.

use std::time::{Duration, Instant};

use tokio::sync::watch;

use crate::telemetry::metrics::LinkMeters;

/// How long a connection may take before it is worth a word.
const CONNECTING: Duration = Duration::from_secs(2);

/// How the connection to the broker is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Broker {
    /// It takes messages.
    Up { since: Instant },
    /// It is there and takes none for the moment; what is in flight waits.
    Blocked {
        /// What the broker said.
        reason: String,
    },
    /// There is none.
    Away {
        since: Instant,
        /// Why the last one ended, or why the last attempt failed. Without credentials.
        reason: String,
    },
}

pub(super) struct ConnectionMonitor {
    pub(super) state: watch::Sender<Broker>,
    pub(super) meters: LinkMeters,
}

impl ConnectionMonitor {
    pub(super) fn new() -> Self {
        let away = Broker::Away {
            since: Instant::now(),
            reason: "not connected yet".into(),
        };
        let meters = LinkMeters::new();
        // So that they are there before the first connection is.
        meters.link(0, 0);
        Self {
            state: watch::Sender::new(away),
            meters,
        }
    }

    /// Why no message can be sent, if that is so for longer than it takes to connect.
    pub(super) fn trouble(&self) -> Option<String> {
        match &*self.state.borrow() {
            Broker::Up { .. } => None,
            Broker::Blocked { reason } => Some(format!("RabbitMQ blocks publications: {reason}")),
            Broker::Away { since, reason } => (since.elapsed() > CONNECTING)
                .then(|| format!("there is no connection to RabbitMQ: {reason}")),
        }
    }

    pub(super) fn up(&self) {
        let since = Instant::now();
        self.show(Broker::Up { since });
    }

    pub(super) fn blocked(&self, reason: &str) {
        let reason = reason.to_owned();
        self.show(Broker::Blocked { reason });
    }

    /// Away since the first time it is said in a row.
    pub(super) fn away(&self, reason: String) {
        let since = match &*self.state.borrow() {
            Broker::Away { since, .. } => *since,
            Broker::Up { .. } | Broker::Blocked { .. } => Instant::now(),
        };
        self.show(Broker::Away { since, reason });
    }

    fn show(&self, after: Broker) {
        // How many connections there are, and how many are blocked.
        let counts = |broker: &Broker| match broker {
            Broker::Up { .. } => (1, 0),
            Broker::Blocked { .. } => (1, 1),
            Broker::Away { .. } => (0, 0),
        };
        let (up, blocked) = counts(&after);
        let (was_up, was_blocked) = counts(&self.state.send_replace(after));
        self.meters.link(up - was_up, blocked - was_blocked);
    }

    /// For how long an answer to what was asked then has stayed away. No time passes while the broker takes nothing that is written.
    pub(super) fn elapsed(&self, asked: Instant) -> Duration {
        match &*self.state.borrow() {
            Broker::Up { since } => {
                let now = tokio::time::Instant::now().into_std();
                now.saturating_duration_since(asked.max(*since))
            }
            Broker::Blocked { .. } | Broker::Away { .. } => Duration::ZERO,
        }
    }

    /// Resolves once an answer to what is asked now has stayed away for so long. Cancel safe.
    pub(super) async fn timeout(&self, duration: Duration) {
        let (asked, mut left) = (Instant::now(), duration);
        while !left.is_zero() {
            tokio::time::sleep(left).await;
            left = duration.saturating_sub(self.elapsed(asked));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_stays_away_is_away_since_it_went() {
        let monitor = ConnectionMonitor::new();
        let state = monitor.state.subscribe();
        monitor.up();
        assert!(matches!(*state.borrow(), Broker::Up { .. }));
        monitor.blocked("low on memory");
        monitor.away("it was killed".into());
        let gone = match &*state.borrow() {
            Broker::Away { since, reason } if reason == "it was killed" => *since,
            other => panic!("{other:?}"),
        };
        monitor.away("refused".into());
        let still = Broker::Away {
            since: gone,
            reason: "refused".into(),
        };
        assert_eq!(*state.borrow(), still);
    }
}
