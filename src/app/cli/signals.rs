//! The signals that shut the process down or reload its credentials.

use std::{sync::Arc, time::Duration};

use futures::{
    StreamExt,
    stream::{self, BoxStream},
};
use toa_outbox_relay::pipeline::worker::Worker;
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    time::{Instant, timeout_at},
};

const SIGNAL_DEBOUNCE: Duration = Duration::from_millis(300);

/// Receives SIGHUP, which would otherwise terminate the process.
pub(super) struct SighupListener(Option<Signal>);

impl SighupListener {
    pub(super) fn new() -> Self {
        Self(signal(SignalKind::hangup()).ok())
    }

    /// Makes the sinks read their credential files again on each signal.
    pub(super) async fn reload(self, workers: Vec<Arc<Worker>>) {
        let Some(mut signal) = self.0 else { return };
        while signal.recv().await.is_some() {
            let sinks = workers.len();
            tracing::info!(sinks, "received SIGHUP, reloading credential files");
            workers.iter().for_each(|worker| worker.driver.reload());
        }
    }
}

/// Requests to shut down.
pub(super) struct Signals(pub(super) BoxStream<'static, ()>);

impl Signals {
    /// A signal whose handler cannot be installed keeps its default action.
    pub(super) fn new() -> Self {
        let streams = [SignalKind::terminate(), SignalKind::interrupt()]
            .into_iter()
            .flat_map(signal)
            .map(|mut signal| stream::poll_fn(move |cx| signal.poll_recv(cx)));
        Self(stream::select_all(streams).boxed())
    }

    /// Waits for a second signal. Debounces, because under `npx` a single Ctrl-C arrives twice.
    pub(super) async fn second(&mut self) {
        let deadline = Instant::now() + SIGNAL_DEBOUNCE;
        while timeout_at(deadline, self.next()).await.is_ok() {}
        self.next().await;
    }

    /// Waits for SIGTERM or SIGINT. Cancel safe.
    pub(super) async fn next(&mut self) {
        if self.0.next().await.is_none() {
            std::future::pending::<()>().await;
        }
    }
}
