//! How much of a backlog, or of what is sent again, a destination is given at a time.
//!
//! Someone who comes back after an outage finds everything at once before the door. So there is a bound on what is sent in one
//! request and in any minute, and the first request after an outage goes alone. Bounds are those of one replica: several
//! together send as much more.

use std::{collections::VecDeque, time::Duration};

use tokio::time::Instant;

use crate::error::{Error, Result};

/// Over which requests and bytes are counted.
pub(crate) const WINDOW: Duration = Duration::from_secs(60);

const MIB: u64 = 1024 * 1024;

/// How much of a backlog or a replay one replica sends to a destination at a time: all four figures, or the default. Several
/// replicas together send as much more.
///
/// Messages that come [from their writer](crate::Message::is_live) have no limit, and go past a backlog that waits. Neither have messages a limit that
/// were committed while the sink took messages, or in the minute before, and have not failed. A message that has a limit and is larger than a
/// batch may be is rejected.
///
/// After an outage the first message of the backlog goes alone, a canary, and those that follow wait for it to be accepted. It was an outage if
/// the destination was [not there](crate::Unreachable), or if two deliveries in a row failed whose messages had not failed before. Nobody knows of one that was before this
/// process started. Where an operator is to decide, the sink is paused under a circuit that is in the log and in `outbox_sinks`, for all replicas,
/// until it is resumed.
///
/// ```
/// use toa_outbox::{Safety, SinkOptions};
///
/// # fn example() -> toa_outbox::Result<()> {
/// let slow = Safety::new(64 * 1024, 10, 256 * 1024, 1)?;
/// let watched = SinkOptions::webhook().safety(slow.confirmed());
/// # Ok(()) }
/// ```
///
/// # In the order of the commits
///
/// Where the [order](crate::SinkOptions::ordered) of the commits is kept, nothing goes past anything: what is new comes after the backlog.
///
/// One replica delivers, and another that takes over begins with an empty window and knows of no outage. A row whose labels do not fit into
/// one request goes in parts. It was an outage if the destination was not there, if it asked twice in a row to be left alone, or if a row
/// has failed alone as often as it may and its neighbour failed too; where nothing is given up, if two deliveries in a row failed. What
/// is larger than a batch may be and is not given up holds up what is behind it, and the log says so.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RateLimit {
    batch_bytes: u64,
    window_requests: u64,
    window_bytes: u64,
    canary: u64,
    needs_approval: bool,
}

/// 1 MiB a batch; 30 requests and 2 MiB in any 60 seconds; one canary.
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
    /// At most `batch_bytes` a request, and in any 60 seconds at most `window_requests` requests and `window_bytes` bytes. All are
    /// more than zero, and a batch fits into the window; counted are the payloads. `canary` is how many messages go alone after an outage, before
    /// the rest may follow: 1, or 0 if nothing of a backlog is to be sent until an operator resumes the sink.
    ///
    /// # Errors
    ///
    /// [`Error::Setting`] with the name of the figure that cannot be used.
    pub fn new(
        batch_bytes: u64,
        window_requests: u64,
        window_bytes: u64,
        canary: u64,
    ) -> Result<Self> {
        let invalid = |name: &str, value: u64, expected: &str| {
            Err(Error::setting(name, "safety", value.to_string(), expected))
        };
        for (name, value) in [
            ("batch_bytes", batch_bytes),
            ("window_requests", window_requests),
            ("window_bytes", window_bytes),
        ] {
            if value == 0 {
                return invalid(name, value, "expected a positive whole number");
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

    /// What follows the canary waits for an operator.
    #[must_use]
    pub fn require_approval(mut self) -> Self {
        self.needs_approval = true;
        self
    }

    /// The most one request carries, in bytes.
    pub fn batch_bytes(&self) -> u64 {
        self.batch_bytes
    }

    /// The most requests in any 60 seconds.
    pub fn window_requests(&self) -> u64 {
        self.window_requests
    }

    /// The most bytes in any 60 seconds.
    pub fn window_bytes(&self) -> u64 {
        self.window_bytes
    }

    /// How many requests go alone after an outage; 0: all wait for an operator.
    pub fn canary(&self) -> u64 {
        self.canary
    }

    /// Whether what follows the canary waits for an operator.
    pub fn needs_approval(&self) -> bool {
        self.needs_approval
    }
}

/// What was sent within the last 60 seconds, and whether there is room for more. It has no clock: it is told the time, which
/// must not go back.
#[derive(Clone, Debug)]
pub(crate) struct SlidingWindow {
    pub(crate) limit: RateLimit,
    /// When, and how many bytes, the oldest first: never more than `window_requests`.
    sent: VecDeque<(Instant, u64)>,
}

impl SlidingWindow {
    /// One in which nothing was sent yet.
    pub(crate) fn new(limit: RateLimit) -> Self {
        Self {
            limit,
            sent: VecDeque::new(),
        }
    }

    /// Reserves room for a request of so many bytes, no more than a batch may have, before it is sent: whatever becomes of it, it counts for 60
    /// seconds. Where there is no room, fails with when there will be, unless another request comes before.
    pub(crate) fn reserve(&mut self, now: Instant, bytes: u64) -> Result<(), Instant> {
        self.sent
            .retain(|(sent_at, _)| now.saturating_duration_since(*sent_at) < WINDOW);
        let (mut requests, mut total) = (1, bytes);
        for &(sent_at, bytes) in self.sent.iter().rev() {
            requests += 1;
            total = total.saturating_add(bytes);
            // There is room when this one is forgotten, and with it all that were sent before.
            if requests > self.limit.window_requests || total > self.limit.window_bytes {
                return Err(sent_at + WINDOW);
            }
        }
        self.sent.push_back((now, bytes));
        Ok(())
    }

    /// What was reserved last was not sent.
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
            assert!(text.starts_with(&format!("{name} ")), "{text}");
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
        /// No 60 seconds see more than they may, whoever asks whenever; and who waits as long as he is told, finds room.
        #[test]
        fn no_window_sees_more_than_it_may(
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
