//! Keeps change streams from occupying the application's connection pool.
//!
//! A `getMore` that waits for changes holds its connection, so each idle stream would take one for
//! good. The driver can neither copy a client nor reveal its options. On the application's client,
//! streams therefore wait here, without a connection, and share one budget of requests.

use std::{sync::Mutex, time::Duration};

use toa_outbox_core::util::lock::lock;
use tokio::time::{Instant, sleep, sleep_until};

/// The time between the polls of all idle streams, which limits a process to 100 per second.
const SPACING: Duration = Duration::from_millis(10);

const MAX_DELAY: Duration = Duration::from_millis(100);

/// The latest time at which an idle stream of this process has polled or will poll.
static LAST_SLOT: Mutex<Option<Instant>> = Mutex::new(None);

/// The delay before a stream's next request. It doubles while the stream is idle.
#[derive(Default)]
pub(super) struct Pacer {
    delay: Duration,
}

impl Pacer {
    /// Waits for the stream's turn. A stream that is returning events does not wait.
    pub(super) async fn wait(&self) {
        if self.delay.is_zero() {
            return;
        }

        sleep(self.delay).await;
        let slot = {
            let mut last = lock(&LAST_SLOT);
            let now = Instant::now();
            let slot = last.map_or(now, |last| now.max(last + SPACING));
            *last.insert(slot)
        };
        sleep_until(slot).await;
    }

    pub(super) fn record(&mut self, has_event: bool) {
        self.delay = if has_event {
            Duration::ZERO
        } else {
            (self.delay * 2).clamp(SPACING, MAX_DELAY)
        };
    }
}
