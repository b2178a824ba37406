//! Keeps the sink connected to one of its servers.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use tokio::{
    sync::{Notify, watch},
    task::spawn_blocking,
    time::{Instant, sleep},
};

use super::{builder::NatsConfig, connection::Connection};
use crate::{model::sink::HealthIssue, telemetry::log::LogThrottle, util::lock::lock};

const MIN_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(2);

/// How long the connection may be down before it is reported as a health issue.
const CONNECT_GRACE: Duration = Duration::from_secs(2);

pub(super) struct Connector {
    pub(super) config: NatsConfig,
    state: Mutex<State>,
    /// Is `true` while connected, and signalled whenever the connection changes.
    pub(super) readiness: watch::Sender<bool>,
    pub(super) reload: Notify,
}

enum State {
    Connected(Arc<Connection>),
    Disconnected { since: Instant, reason: String },
}

impl Connector {
    pub(super) fn new(config: NatsConfig) -> Self {
        let (since, reason) = (Instant::now(), "still connecting".into());
        Self {
            config,
            state: Mutex::new(State::Disconnected { since, reason }),
            readiness: watch::Sender::new(false),
            reload: Notify::new(),
        }
    }

    pub(super) fn connection(&self) -> Option<Arc<Connection>> {
        match &*lock(&self.state) {
            State::Connected(connection) => Some(connection.clone()),
            State::Disconnected { .. } => None,
        }
    }

    /// If `connection` is closed, waits until the sink is no longer ready, or has another.
    pub(super) async fn wait_if_closed(&self, connection: &Arc<Connection>) {
        let mut readiness = self.readiness.subscribe();
        let is_current = || {
            self.connection()
                .is_some_and(|it| Arc::ptr_eq(&it, connection))
        };
        while connection.is_closed() && is_current() && readiness.changed().await.is_ok() {}
    }

    pub(super) fn health_issue(&self) -> Option<HealthIssue> {
        match &*lock(&self.state) {
            State::Disconnected { since, reason } if since.elapsed() > CONNECT_GRACE => {
                Some(HealthIssue::new(format!("not connected to NATS: {reason}")))
            }
            _ => None,
        }
    }

    /// Never returns.
    pub(super) async fn run(self: Arc<Self>) {
        let (mut backoff, mut log_throttle) = (MIN_BACKOFF, LogThrottle::default());
        let (mut next_server, _guard) = (0, DisconnectOnDrop(&self));
        loop {
            let reason = match self.connect(&mut next_server).await {
                Ok(connection) => {
                    backoff = MIN_BACKOFF;
                    self.hold(connection, &mut next_server).await
                }
                Err(reason) => reason,
            };
            log_throttle.log(&reason, |count| {
                tracing::warn!(reason, count, "not connected to NATS, retrying");
            });
            self.disconnect(reason);
            sleep(backoff.mul_f64(rand::random_range(0.5..1.0))).await;
            backoff = MAX_BACKOFF.min(backoff * 2);
        }
    }

    /// Offers `connection` until it closes, and returns why. A reload replaces it, and its requests
    /// in flight still finish.
    async fn hold(&self, mut connection: Arc<Connection>, next_server: &mut usize) -> String {
        loop {
            self.update(|_| State::Connected(connection.clone()));
            let reloaded = async {
                self.reload.notified().await;
                self.connect(next_server).await
            };
            tokio::select! {
                reason = connection.closed() => return reason,
                result = reloaded => match result {
                    Ok(new) => connection = new,
                    Err(reason) => {
                        tracing::warn!(reason, "cannot reconnect to NATS, keeping the connection");
                    }
                }
            }
        }
    }

    /// Tries each server once, starting after the one that was used last.
    async fn connect(&self, next_server: &mut usize) -> Result<Arc<Connection>, String> {
        let config = self.config.clone();
        let servers = spawn_blocking(move || config.load().map_err(|it| it.to_string())).await;
        let mut servers = servers.map_err(|error| error.to_string())??;
        let first = *next_server % servers.len();
        servers.rotate_left(first);
        let mut failures = Vec::new();
        for server in servers {
            *next_server += 1;
            let address = server.address.clone();
            match Connection::open(server, self.config.timeout()).await {
                Ok(connection) => {
                    tracing::info!(address, "connected to NATS");
                    return Ok(Arc::new(connection));
                }
                Err(failure) => failures.push(format!("{address}: {failure}")),
            }
        }
        Err(failures.join(". "))
    }

    /// Consecutive calls keep the time of the first disconnect.
    fn disconnect(&self, reason: String) {
        self.update(|state| match *state {
            State::Disconnected { since, .. } => State::Disconnected { since, reason },
            State::Connected(_) => {
                let since = Instant::now();
                State::Disconnected { since, reason }
            }
        });
    }

    fn update(&self, next: impl FnOnce(&State) -> State) {
        let mut state = lock(&self.state);
        *state = next(&state);
        let is_connected = matches!(*state, State::Connected(_));
        self.readiness.send_replace(is_connected);
    }
}

/// Keeps the sink from appearing ready after the task has panicked or its runtime has stopped.
struct DisconnectOnDrop<'a>(&'a Connector);

impl Drop for DisconnectOnDrop<'_> {
    fn drop(&mut self) {
        let reason = "the connection task has stopped; restart this process";
        self.0.disconnect(reason.into());
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn stopped_task_is_an_issue() {
        let config = NatsConfig {
            url: vec!["nats://127.0.0.1:1".into()],
            ..NatsConfig::default()
        };
        let connector = Arc::new(Connector::new(config));
        connector.readiness.send_replace(true);
        assert!(connector.clone().run().now_or_never().is_none());
        assert!(!*connector.readiness.borrow());
        tokio::time::advance(CONNECT_GRACE * 2).await;
        let issue = connector.health_issue().unwrap();
        assert!(issue.reason.contains("task has stopped"), "{issue:?}");
    }
}
