//! Rate limits that protect a recovering destination from backlogs and replays.

use std::{collections::VecDeque, time::Duration};

use tokio::time::Instant;

use crate::error::{Error, Result};

pub(crate) const WINDOW: Duration = Duration::from_secs(60);

const MIB: u64 = 1024 * 1024;

/// Limits how fast each instance sends a backlog or a replay to a destination.
///
/// [Live](crate::Message::is_live) messages are exempt and overtake the backlog. So are first
/// attempts of messages committed while the sink was available, or up to a minute earlier. A
/// rate-limited message larger than [`batch_bytes`](Self::batch_bytes) is rejected.
///
/// After an outage, one message is sent as a canary, and the backlog waits until it succeeds. An
/// outage is an [`Unavailable`](crate::Unavailable) error or two consecutive failed first attempts;
/// it is not remembered across restarts. If approval is required, the sink pauses on all instances
/// until an operator resumes it. The circuit id is logged and stored in `outbox_sinks`.
///
/// ```
/// use toa_outbox::{RateLimit, SinkOptions};
///
/// # fn example() -> toa_outbox::Result<()> {
/// let limit = RateLimit::new(64 * 1024, 10, 256 * 1024, 1)?;
/// let options = SinkOptions::webhook().rate_limit(limit.require_approval());
/// # Ok(()) }
/// ```
///
/// # Ordered sinks
///
/// In [commit order](crate::SinkOptions::commit_order), new messages wait behind the backlog. A
/// failover resets the window and the outage state. A row that exceeds one request is split by
/// label. An oversized message that is not dead-lettered blocks later rows and is logged.
///
/// Here, an outage is an `Unavailable` error, two consecutive throttled responses, or a row that
/// exhausts its attempts while the next row also fails. If the policy never dead-letters, two
/// consecutive failures count as an outage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RateLimit {
    batch_bytes: u64,
    window_requests: u64,
    window_bytes: u64,
    canary: u64,
    needs_approval: bool,
}

/// 1 MiB per batch, 30 requests and 2 MiB per 60 seconds, and one canary.
impl Default for RateLimit {
    fn default() -> Self {
        Self {
            batch_bytes: MIB,
            window_requests: 30,
            window_bytes: 2 * MIB,
            canary: 1,
            needs_approval: false,
        }
    }
}

impl RateLimit {
    /// Creates a limit per request (`batch_bytes`) and per sliding 60-second window.
    ///
    /// Sizes count payload bytes. `canary` is 1 to send a canary after an outage, or 0 to hold the
    /// whole backlog until an operator resumes the sink.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Setting`] if a limit is zero, `batch_bytes > window_bytes` or `canary > 1`.
    pub fn new(
        batch_bytes: u64,
        window_requests: u64,
        window_bytes: u64,
        canary: u64,
    ) -> Result<Self> {
        let invalid = |name: &str, value: u64, expected: &str| {
            let value = value.to_string();
            Err(Error::setting(name, "rate_limit", value, expected))
        };
        for (name, value) in [
            ("batch_bytes", batch_bytes),
            ("window_requests", window_requests),
            ("window_bytes", window_bytes),
        ] {
            if value == 0 {
                return invalid(name, value, "expected a positive integer");
            }
        }
        if batch_bytes > window_bytes {
            let expected = format!("expected at most window_bytes, which is {window_bytes}");
            return invalid("batch_bytes", batch_bytes, &expected);
        }
        if canary > 1 {
            return invalid("canary", canary, "expected 1 or 0");
        }
        Ok(Self {
            batch_bytes,
            window_requests,
            window_bytes,
            canary,
            needs_approval: false,
        })
    }

    /// Pauses the sink after the canary until an operator resumes it.
    #[must_use]
    pub fn require_approval(mut self) -> Self {
        self.needs_approval = true;
        self
    }

    /// Returns the maximum payload bytes per request.
    pub fn batch_bytes(&self) -> u64 {
        self.batch_bytes
    }

    /// Returns the maximum requests in any 60 seconds.
    pub fn window_requests(&self) -> u64 {
        self.window_requests
    }

    /// Returns the maximum payload bytes in any 60 seconds.
    pub fn window_bytes(&self) -> u64 {
        self.window_bytes
    }

    /// Returns the number of canaries after an outage. If 0, the backlog waits for an operator.
    pub fn canary(&self) -> u64 {
        self.canary
    }

    /// Returns `true` if the sink waits for an operator after the canary.
    pub fn needs_approval(&self) -> bool {
        self.needs_approval
    }
}

/// Tracks the requests of the last 60 seconds. Callers must pass a monotonic `now`.
#[derive(Clone, Debug)]
pub(crate) struct SlidingWindow {
    pub(crate) limit: RateLimit,
    /// Send time and size, oldest first. Holds at most `window_requests` entries.
    sent: VecDeque<(Instant, u64)>,
}

impl SlidingWindow {
    pub(crate) fn new(limit: RateLimit) -> Self {
        Self {
            limit,
            sent: VecDeque::new(),
        }
    }

    /// Reserves capacity for a request of at most `batch_bytes`, which counts whether or not it
    /// succeeds. If the window is full, returns the earliest time to retry.
    pub(crate) fn reserve(&mut self, now: Instant, bytes: u64) -> Result<(), Instant> {
        self.sent
            .retain(|(sent_at, _)| now.saturating_duration_since(*sent_at) < WINDOW);
        let (mut requests, mut total) = (1, bytes);
        for &(sent_at, bytes) in self.sent.iter().rev() {
            requests += 1;
            total = total.saturating_add(bytes);
            // The request fits once this entry and all older ones expire.
            if requests > self.limit.window_requests || total > self.limit.window_bytes {
                return Err(sent_at + WINDOW);
            }
        }
        self.sent.push_back((now, bytes));
        Ok(())
    }

    pub(crate) fn release_last(&mut self) {
        self.sent.pop_back();
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    #[test]
    fn invalid_limit_error_names_the_field() {
        for (args, name) in [
            ((0, 1, 1, 1), "batch_bytes"),
            ((1, 0, 1, 1), "window_requests"),
            ((1, 1, 0, 1), "window_bytes"),
            ((2, 1, 1, 1), "batch_bytes"),
            ((1, 1, 1, 2), "canary"),
        ] {
            let result = RateLimit::new(args.0, args.1, args.2, args.3);
            let text = result.unwrap_err().to_string();
            assert!(text.contains(&format!("for `{name}` ")), "{text}");
        }
        let default = RateLimit::default();
        assert_eq!(RateLimit::new(MIB, 30, 2 * MIB, 1).unwrap(), default);
        assert!(RateLimit::new(u64::MAX, u64::MAX, u64::MAX, 0).is_ok());
    }

    #[test]
    fn full_window_waits_for_oldest_request() {
        let (mut window, start) = (SlidingWindow::new(RateLimit::default()), Instant::now());
        for second in 0..30 {
            let now = start + Duration::from_secs(second);
            assert_eq!(window.reserve(now, 1), Ok(()));
        }
        let now = start + Duration::from_secs(30);
        assert_eq!(window.reserve(now, 1), Err(start + WINDOW));
        assert_eq!(window.reserve(start + WINDOW, 1), Ok(()));
    }

    proptest! {
        #[test]
        fn window_enforces_limit_and_reports_exact_retry_time(
            arrivals in vec((0u64..40_000, 1u64..=100), 1..200),
            requests in 1u64..6,
        ) {
            let limit = RateLimit::new(100, requests, 250, 1).unwrap();
            let mut window = SlidingWindow::new(limit);
            let start = Instant::now();
            let mut now = start;
            let mut sent: Vec<(Instant, u64)> = Vec::new();
            for (millis, bytes) in arrivals {
                now += Duration::from_millis(millis);
                match window.reserve(now, bytes) {
                    Ok(()) => sent.push((now, bytes)),
                    Err(retry_at) => {
                        prop_assert!(retry_at > now && retry_at <= now + WINDOW);
                        let early = window.clone().reserve(retry_at - Duration::from_nanos(1), bytes);
                        prop_assert_eq!(early, Err(retry_at));
                        prop_assert_eq!(window.clone().reserve(retry_at, bytes), Ok(()));
                    }
                }
            }
            for &(first, _) in &sent {
                let within = sent.iter().filter(|(at, _)| *at >= first && *at < first + WINDOW);
                let (count, bytes) = within.fold((0, 0), |(count, sum), (_, bytes)| (count + 1, sum + bytes));
                prop_assert!(count <= requests && bytes <= 250);
            }
        }
    }
}
