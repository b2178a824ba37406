//! Separate connections for batches that may make the broker close the connection.
//!
//! The broker does not say which message caused a connection error, such as a publish to a lost
//! stream. Every exchange that had a batch in flight is therefore temporarily isolated: it sends
//! one batch at a time on a connection of its own. Another error then belongs to that batch, which
//! the driver bisects, and interrupts no other exchange. Retries are always sent this way.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use toa_outbox_core::util::{lock::lock, task::spawn};

use super::{connection::Node, session::Session};
use crate::common::connect::ConnectFailure;

/// How long an exchange stays isolated after an error, and an unused connection stays open.
/// Outlasts the driver's longest deferral, so an exchange that keeps failing stays isolated.
const ISOLATION_TIME: Duration = Duration::from_secs(120);

#[derive(Default)]
pub(super) struct Isolation(Mutex<HashMap<String, Entry>>);

struct Entry {
    connection: Arc<IsolatedConnection>,
    used_at: Instant,
    failed_at: Option<Instant>,
}

/// The connection of one exchange, which is opened on demand.
#[derive(Default)]
pub(super) struct IsolatedConnection {
    /// Held by the batch that uses the connection.
    pub(super) in_use: tokio::sync::Mutex<()>,
    session: Mutex<Option<Arc<Session>>>,
}

impl Isolation {
    /// Sends the following batches of `exchange` on its own connection.
    pub(super) fn isolate(&self, exchange: &str) {
        touch(&mut lock(&self.0), exchange).failed_at = Some(Instant::now());
    }

    /// Returns the own connection of `exchange`, or `None` if it may use the shared one.
    pub(super) fn connection_if_isolated(&self, exchange: &str) -> Option<Arc<IsolatedConnection>> {
        let mut entries = lock(&self.0);
        let failed_at = entries.get(exchange).and_then(|entry| entry.failed_at);
        let is_isolated = failed_at.is_some_and(|at| at.elapsed() < ISOLATION_TIME);
        is_isolated.then(|| touch(&mut entries, exchange).connection.clone())
    }

    /// Returns the own connection of `exchange`, whether or not it is isolated.
    pub(super) fn connection(&self, exchange: &str) -> Arc<IsolatedConnection> {
        touch(&mut lock(&self.0), exchange).connection.clone()
    }

    pub(super) fn abort(&self) {
        for entry in lock(&self.0).values() {
            if let Some(session) = lock(&entry.connection.session).take() {
                session.abort();
            }
        }
    }

    pub(super) fn close_all(&self) {
        for entry in lock(&self.0).values() {
            entry.connection.close();
        }
    }

    pub(super) fn close_expired(&self) {
        lock(&self.0).retain(|_, entry| {
            let is_in_use = Arc::strong_count(&entry.connection) > 1;
            let is_needed = is_in_use || entry.used_at.elapsed() < ISOLATION_TIME;
            if !is_needed {
                entry.connection.close();
            }
            is_needed
        });
    }
}

fn touch<'a>(entries: &'a mut HashMap<String, Entry>, exchange: &str) -> &'a mut Entry {
    let entry = entries.entry(exchange.to_owned()).or_insert_with(|| Entry {
        connection: Arc::default(),
        used_at: Instant::now(),
        failed_at: None,
    });
    entry.used_at = Instant::now();
    entry
}

impl IsolatedConnection {
    /// Returns the session, connecting to `node` if needed. Requires [`in_use`](Self::in_use).
    pub(super) async fn session(&self, node: &Node) -> Result<Arc<Session>, ConnectFailure> {
        let current = lock(&self.session).clone();
        if let Some(session) =
            current.filter(|session| session.is_open() && !session.retired.is_cancelled())
        {
            return Ok(session);
        }

        let session = Arc::new(Session::open(node).await?);
        *lock(&self.session) = Some(session.clone());
        Ok(session)
    }

    /// Closes the connection in the background. An abort still reaches it meanwhile.
    fn close(&self) {
        if let Some(session) = lock(&self.session).clone() {
            spawn(async move { session.close().await });
        }
    }
}
