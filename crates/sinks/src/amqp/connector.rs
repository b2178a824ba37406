//! The background task that keeps the shared connection open.
//!
//! The `monitor` tells the senders and the health report about the state of its
//! [session](super::session). Exchanges whose messages may make the broker close a connection are
//! [isolated](super::isolation) from it.

use std::{fs, path::Path, pin::pin, sync::Arc, time::Duration};

use backon::{BackoffBuilder, ExponentialBuilder};
use futures::StreamExt;
use lapin::Event;
use toa_outbox_core::{
    error::Result, settings::Settings, telemetry::log::LogThrottle, util::text_file::read_text,
};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use super::{Shared, connection::Node, session::Session};

/// Minimum time between connections, to avoid a tight reconnect loop.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Connector {
    shared: Arc<Shared>,
    /// Holds the last URIs that were read from `amqp_file`, if that is set.
    settings: Settings,
    nodes: Vec<Node>,
    /// The contents of the URI and certificate files when they were last loaded.
    files: [Option<Vec<u8>>; 4],
}

/// Why a session ends.
enum CloseReason {
    Stopped,
    /// The connection still works, so batches in flight may finish.
    Retired(&'static str),
    Lost(String),
}

impl Connector {
    /// Validates the URIs and certificates without connecting.
    pub(super) fn new(shared: Arc<Shared>, settings: &Settings) -> Result<Self> {
        let mut settings = settings.clone();
        match settings.amqp_file.as_deref().map(read_uris) {
            Some(uris) if settings.amqp.is_empty() => settings.amqp = uris,
            // The URIs were overridden, for example by a flag.
            Some(uris) if settings.amqp != uris => settings.amqp_file = None,
            _ => {}
        }

        Ok(Self {
            shared,
            files: read_files(&settings),
            nodes: Node::from_settings(&settings)?,
            settings,
        })
    }

    /// Reconnects until `stop` is cancelled.
    pub(super) async fn run(mut self, stop: CancellationToken) {
        let shared = self.shared.clone();
        while let Some(session) = stop.run_until_cancelled(self.connect()).await {
            let session = Arc::new(session);
            let address = session.address.as_str();
            tracing::info!(address, "connected to the broker");
            shared.monitor.on_opened(session.clone());

            let reconnect_at = Instant::now() + RECONNECT_INTERVAL;
            match self.watch(&session, &stop).await {
                CloseReason::Stopped => {
                    shared.monitor.on_disconnected("shutting down".into());
                    shared.isolation.close_all();
                    session.close().await;
                }
                // The connection must be replaced but still works, so close it gracefully.
                CloseReason::Retired(reason) => {
                    tracing::info!(address, reason, "reconnecting to the broker");
                    shared.monitor.on_disconnected(reason.into());
                    shared.isolation.close_all();
                    session.close().await;
                }
                // Shut the socket down, so that nothing that is still queued is sent later. The
                // separate connections may still work, and stay open.
                CloseReason::Lost(reason) => {
                    tracing::warn!(address, reason, "lost the connection to the broker");
                    shared.monitor.on_disconnected(reason);
                    session.abort();
                }
            }

            // Avoid a tight loop if connections keep ending right after they open.
            stop.run_until_cancelled(sleep_until(reconnect_at)).await;
        }
    }

    /// Tries the nodes in turn until one connects, waiting at most two seconds between rounds.
    async fn connect(&mut self) -> Session {
        let mut backoff = ExponentialBuilder::default()
            .with_min_delay(Duration::from_millis(100))
            .with_max_delay(Duration::from_secs(1))
            .without_max_times()
            .with_jitter()
            .build();
        let mut log_throttle = LogThrottle::default();

        loop {
            self.reload();
            for node in &self.nodes {
                let error = match Session::open(node).await {
                    Ok(session) => return session,
                    Err(error) => error,
                };

                let address = node.address();
                let reason = format!("{address}: {error}");
                // Throttle per error, so that a different error is logged immediately.
                log_throttle.log(&reason, |count| {
                    tracing::warn!(address, %error, count, "cannot connect to the broker, retrying");
                });
                self.shared.monitor.on_disconnected(reason);
            }
            sleep(backoff.next().unwrap_or_default()).await;
        }
    }

    /// Reads the URI and certificate files. Returns `true` if they have changed and are valid.
    fn reload(&mut self) -> bool {
        let files = read_files(&self.settings);
        if files == self.files {
            return false;
        }
        self.files = files;

        if let Some(path) = &self.settings.amqp_file {
            self.settings.amqp = read_uris(path);
        }

        match Node::from_settings(&self.settings) {
            Ok(nodes) => {
                self.nodes = nodes;
                self.shared.monitor.set_reload_error(None);
                true
            }
            Err(error) => {
                let problem = "cannot reload the broker's URI or certificate files";
                tracing::warn!(%error, "{problem}");
                self.shared
                    .monitor
                    .set_reload_error(Some(format!("{problem}: {error}")));
                false
            }
        }
    }

    /// Follows the state of the connection until the session has to end.
    async fn watch(&mut self, session: &Session, stop: &CancellationToken) -> CloseReason {
        let shared = self.shared.clone();
        let address = session.address.as_str();
        let on_blocked = |reason: &str| {
            tracing::warn!(address, reason, "broker blocked the connection");
            shared.monitor.on_blocked(reason);
        };

        // The broker blocks publishers while it is short of memory or disk. That may have happened
        // before this listener existed.
        let mut events = pin!(session.connection.events_listener());
        if session.connection.status().blocked() {
            on_blocked("already blocked when connecting");
        }

        // lapin does not emit an event for every way a connection can end.
        let mut tick = tokio::time::interval(Duration::from_secs(1));
        loop {
            tokio::select! {
                biased;
                () = stop.cancelled() => return CloseReason::Stopped,
                () = session.aborted.cancelled() => return CloseReason::Lost(session.abort_reason()),
                event = events.next() => match event {
                    Some(Event::ConnectionBlocked(reason)) => on_blocked(&reason),
                    Some(Event::ConnectionUnblocked) => {
                        tracing::info!(address, "broker unblocked the connection");
                        shared.monitor.on_connected();
                    }
                    // Only an error that has closed the connection matters here. `fail` aborts the
                    // session, so the next iteration returns.
                    Some(Event::Error(error)) if !session.is_open() => session.fail(error),
                    Some(_) => {}
                    None => return CloseReason::Lost("the AMQP client stopped".into()),
                },
                // A sender has found that the connection can open no more channels.
                () = session.retired.cancelled() => return CloseReason::Retired("cannot open a channel"),
                // `reload` reads the files again, and returns `true` if they are changed and valid.
                () = shared.reload.notified() => if self.reload() {
                    return CloseReason::Retired("the URI or certificate files changed");
                },
                _ = tick.tick() => {
                    if !session.is_open() {
                        return CloseReason::Lost("the connection is closed".into());
                    }
                    shared.isolation.close_expired();
                }
            }
        }
    }
}

/// Keeps the sink from appearing ready after the task has panicked or its runtime has stopped.
impl Drop for Connector {
    fn drop(&mut self) {
        let reason = "the connection task has stopped";
        self.shared.monitor.on_disconnected(reason.into());
    }
}

/// Returns no URIs if the file is unreadable, which fails validation.
fn read_uris(path: &Path) -> Vec<String> {
    let text = read_text(path).unwrap_or_default();
    text.split_whitespace().map(str::to_owned).collect()
}

fn read_files(settings: &Settings) -> [Option<Vec<u8>>; 4] {
    let paths = [
        &settings.amqp_file,
        &settings.amqp_ca,
        &settings.amqp_cert,
        &settings.amqp_key,
    ];
    paths.map(|path| fs::read(path.as_ref()?).ok())
}
