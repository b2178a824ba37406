//! A sink that records its messages, and fails on demand.

use std::{
    collections::BTreeSet,
    ops::Deref,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
};
use test_support::features::ordering::long_timeout;

use toa_outbox::{BatchError, Message, Outcome, Sink};
use tokio::sync::watch;

/// Records every delivered message. Clones share the records; the number identifies the instance.
#[derive(Clone, Default)]
pub struct RecordingSink(pub Arc<Inner>, pub usize);

#[derive(Default)]
pub struct Inner {
    messages: watch::Sender<Vec<Message>>,
    pub is_down: AtomicBool,
    pub failing: Mutex<BTreeSet<String>>,
    /// The row id and attempt number of each failed single-message batch.
    pub single_failures: Mutex<Vec<(String, u32)>>,
    pub rejected: Mutex<BTreeSet<String>>,
    pub calls: AtomicUsize,
    /// The number of the instance that called the sink most recently.
    pub last_caller: AtomicUsize,
    /// The number of concurrent `send` calls.
    in_flight: AtomicUsize,
    pub max_in_flight: AtomicUsize,
}

impl Deref for RecordingSink {
    type Target = Inner;

    fn deref(&self) -> &Inner {
        &self.0
    }
}

impl Sink for RecordingSink {
    async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BatchError> {
        self.calls.fetch_add(1, Relaxed);
        self.last_caller.store(self.1, Relaxed);
        let guard = InFlightGuard::new(self);
        tokio::task::yield_now().await;
        drop(guard);
        let is_failing = |it: &Message| self.failing.lock().unwrap().contains(it.row_id());
        if self.is_down.load(Relaxed) || batch.iter().any(is_failing) {
            if let [message] = batch {
                let attempt = (message.row_id().to_owned(), message.attempt());
                self.single_failures.lock().unwrap().push(attempt);
            }
            return Err(BatchError::failed("injected failure"));
        }
        let rejected = self.rejected.lock().unwrap();
        let respond = |message: &Message| {
            if rejected.contains(message.row_id()) {
                return Outcome::Reject("injected rejection".into());
            }
            self.messages.send_modify(|all| all.push(message.clone()));
            Outcome::Delivered
        };
        Ok(batch.iter().map(respond).collect())
    }
}

/// Counts a `send` call as in flight until it returns or is cancelled.
struct InFlightGuard<'a>(&'a Inner);

impl<'a> InFlightGuard<'a> {
    fn new(inner: &'a Inner) -> Self {
        let in_flight = inner.in_flight.fetch_add(1, Relaxed) + 1;
        inner.max_in_flight.fetch_max(in_flight, Relaxed);
        Self(inner)
    }
}

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        self.0.in_flight.fetch_sub(1, Relaxed);
    }
}

impl RecordingSink {
    pub fn messages(&self) -> Vec<Message> {
        self.messages.borrow().clone()
    }

    pub fn rows(&self) -> Vec<String> {
        let messages = self.messages.borrow();
        messages.iter().map(|it| it.row_id().to_owned()).collect()
    }

    pub fn distinct(&self) -> BTreeSet<String> {
        self.rows().into_iter().collect()
    }

    /// Each new row restarts the timeout, so this fails on a stall, and not on a slow machine.
    pub async fn wait_for(&self, rows: usize) {
        let count = |all: &[Message]| BTreeSet::from_iter(all.iter().map(Message::row_id)).len();
        let (mut messages, mut found) = (self.messages.subscribe(), 0);
        while found < rows {
            let wait = messages.wait_for(|all| count(all) > found);
            let Ok(Ok(all)) = tokio::time::timeout(long_timeout(), wait).await else {
                panic!("{found} of {rows} rows");
            };
            found = count(&all);
        }
    }
}
