//! Keeps the sink connected to one of its servers.

use std::{sync::Arc, time::Duration};

use toa_outbox_core::telemetry::log::LogThrottle;
use tokio::{sync::Notify, task::spawn_blocking, time::sleep};

use super::{connection::Connection, settings::NatsConfig};
use crate::common::monitor::ConnectionMonitor;

const MIN_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(2);

pub(super) struct Connector {
    pub(super) config: NatsConfig,
    pub(super) monitor: ConnectionMonitor<Connection>,
    pub(super) reload: Notify,
}

impl Connector {
    pub(super) fn new(config: NatsConfig) -> Self {
        Self {
            config,
            // The connection gauges count only RabbitMQ's.
            monitor: ConnectionMonitor::new("NATS", "still connecting", |_, _| {}),
            reload: Notify::new(),
        }
    }

    /// Never returns.
    pub(super) async fn run(self: Arc<Self>) {
        let mut backoff = MIN_BACKOFF;
        let mut log_throttle = LogThrottle::default();
        let mut next_server = 0;
        let _guard = DisconnectOnDrop(&self);

        loop {
            let reason = match self.connect(&mut next_server).await {
                Ok(connection) => {
                    backoff = MIN_BACKOFF;
                    self.monitor.set_reload_error(None);
                    self.hold(connection, &mut next_server).await
                }
                Err(reason) => reason,
            };

            log_throttle.log(&reason, |count| {
                tracing::warn!(reason, count, "not connected to NATS, retrying");
            });
            self.monitor.on_disconnected(reason);

            sleep(backoff.mul_f64(rand::random_range(0.5..1.0))).await;
            backoff = MAX_BACKOFF.min(backoff * 2);
        }
    }

    /// Offers `connection` until it closes, and returns why. A reload replaces it, and its requests
    /// in flight still finish.
    async fn hold(&self, mut connection: Arc<Connection>, next_server: &mut usize) -> String {
        loop {
            self.monitor.on_opened(connection.clone());
            let reloaded = async {
                self.reload.notified().await;
                self.connect(next_server).await
            };
            tokio::select! {
                reason = connection.closed() => return reason,
                result = reloaded => match result {
                    Ok(new) => {
                        self.monitor.set_reload_error(None);
                        connection = new;
                    }
                    Err(reason) => {
                        let problem = "cannot reconnect to NATS, keeping the connection";
                        tracing::warn!(reason, "{problem}");
                        self.monitor.set_reload_error(Some(format!("{problem}: {reason}")));
                    }
                }
            }
        }
    }

    /// Tries each server once, starting after the one that was used last.
    async fn connect(&self, next_server: &mut usize) -> Result<Arc<Connection>, String> {
        let config = self.config.clone();
        let mut servers = spawn_blocking(move || config.load().map_err(|error| error.to_string()))
            .await
            .map_err(|error| error.to_string())??;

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
}

/// Keeps the sink from appearing ready after the task has panicked or its runtime has stopped.
struct DisconnectOnDrop<'a>(&'a Connector);

impl Drop for DisconnectOnDrop<'_> {
    fn drop(&mut self) {
        let reason = "the connection task has stopped; restart this process";
        self.0.monitor.on_disconnected(reason.into());
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::common::monitor::CONNECT_GRACE;

    #[tokio::test(start_paused = true)]
    async fn stopped_task_is_an_issue() {
        let config = NatsConfig {
            url: vec!["nats://127.0.0.1:1".into()],
            ..NatsConfig::default()
        };
        let connector = Arc::new(Connector::new(config));
        connector.monitor.readiness.send_replace(true);

        assert!(connector.clone().run().now_or_never().is_none());
        assert!(!*connector.monitor.readiness.borrow());

        tokio::time::advance(CONNECT_GRACE * 2).await;
        let issue = connector.monitor.health_issue().unwrap();
        assert!(issue.reason.contains("task has stopped"), "{issue:?}");
    }
}
