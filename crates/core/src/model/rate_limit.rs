//! A sliding-window limit on the requests to a sink.

use std::{collections::VecDeque, time::Duration};

use tokio::time::Instant;

pub const MAX_WINDOW: Duration = Duration::from_hours(24);

/// Limits how fast each instance sends to a sink, within any window of the given length.
///
/// The limit applies to every request: new messages, backlogs, retries, replays and probes. A
/// request is one batch, and counts whether or not it succeeds. Instances do not share the window,
/// and a restart resets it.
///
/// ```
/// use std::time::Duration;
/// use toa_outbox::{RateLimit, SinkOptions};
///
/// let limit = RateLimit::per(Duration::from_secs(60)).requests(30).bytes(2 * 1024 * 1024);
/// let options = SinkOptions::webhook().rate_limit(limit);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RateLimit {
    window: Duration,
    requests: u64,
    bytes: u64,
}

impl RateLimit {
    /// Sets the length of the window, at most 24 hours. Nothing is limited yet.
    pub fn per(window: Duration) -> Self {
        Self {
            window: window.min(MAX_WINDOW),
            requests: u64::MAX,
            bytes: u64::MAX,
        }
    }

    /// Sets the maximum number of requests per window, at least 1.
    #[must_use]
    pub fn requests(self, requests: u64) -> Self {
        let requests = requests.max(1);
        Self { requests, ..self }
    }

    /// Sets the maximum total size of the message bodies per window, in bytes.
    ///
    /// A larger message is still sent, and uses an entire window.
    #[must_use]
    pub fn bytes(self, bytes: u64) -> Self {
        Self { bytes, ..self }
    }

    #[doc(hidden)]
    pub fn max_bytes(&self) -> usize {
        usize::try_from(self.bytes).unwrap_or(usize::MAX)
    }
}

/// Tracks the requests in the current window. Callers must pass a monotonic `now`.
#[derive(Clone, Debug)]
pub struct SlidingWindow {
    limit: RateLimit,
    /// Expiry time and size of each request, oldest first.
    sent: VecDeque<(Instant, u64)>,
    /// The total size of `sent`.
    bytes: u64,
}

impl SlidingWindow {
    pub fn new(limit: RateLimit) -> Self {
        Self {
            limit,
            sent: VecDeque::new(),
            bytes: 0,
        }
    }

    /// Reserves capacity for a request. If the window is full, returns when its oldest request
    /// expires, which is the earliest time to try again.
    pub fn reserve(&mut self, now: Instant, bytes: u64) -> Result<(), Instant> {
        while let Some(&(expires_at, size)) = self.sent.front()
            && expires_at <= now
        {
            self.sent.pop_front();
            self.bytes -= size;
        }

        // An empty window admits any request, even one that is too large.
        if let Some(&(expires_at, _)) = self.sent.front() {
            let is_full = self.sent.len() as u64 >= self.limit.requests
                || self.bytes + bytes > self.limit.bytes;
            if is_full {
                return Err(expires_at);
            }
        }

        self.sent.push_back((now + self.limit.window, bytes));
        self.bytes += bytes;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    const WINDOW: Duration = Duration::from_secs(60);

    #[test]
    fn oversized_request_gets_a_window_of_its_own() {
        let mut window = SlidingWindow::new(RateLimit::per(WINDOW).bytes(10));
        let start = Instant::now();

        assert_eq!(window.reserve(start, 1), Ok(()));
        assert_eq!(window.reserve(start, 99), Err(start + WINDOW));
        assert_eq!(window.reserve(start + WINDOW, 99), Ok(()));
        assert_eq!(window.reserve(start + WINDOW, 1), Err(start + WINDOW * 2));
    }

    proptest! {
        #[test]
        fn window_admits_exactly_the_requests_that_fit(
            arrivals in vec((0u64..40_000, 1u64..=100), 1..200),
            requests in 1u64..6,
        ) {
            let limit = RateLimit::per(WINDOW).requests(requests).bytes(250);
            let mut window = SlidingWindow::new(limit);
            let mut now = Instant::now();
            let mut sent: Vec<(Instant, u64)> = Vec::new();
            for (millis, bytes) in arrivals {
                now += Duration::from_millis(millis);
                sent.retain(|(at, _)| now < *at + WINDOW);
                let total: u64 = sent.iter().map(|(_, bytes)| bytes).sum();
                let fits = (sent.len() as u64) < requests && total + bytes <= 250;
                if fits {
                    prop_assert_eq!(window.reserve(now, bytes), Ok(()));
                    sent.push((now, bytes));
                } else {
                    prop_assert_eq!(window.reserve(now, bytes), Err(sent[0].0 + WINDOW));
                }
            }
        }
    }
}
