//! What becomes of a message that a sink does not take.

use std::time::Duration;

use super::{rate_limit::Safety, sink::Kind};

/// The shortest and the longest wait of [`Policy::backoff`], and after how many attempts it gives up.
const LEAST: Duration = Duration::from_secs(1);
const LONGEST: Duration = Duration::from_secs(300);
const ATTEMPTS: u32 = 300;

/// The longest wait of [`Policy::flat`] after something failed that may be taken the next time.
const LONGEST_FLAT: Duration = Duration::from_secs(30);

/// After how many attempts [`SinkOptions::ordered`] asks whether a row or the destination is to blame.
const DOUBTED: u32 = 5;

/// How many minutes [`Policy::webhook`] waits between attempts, and for how long it keeps what is dead.
const WEBHOOK: [u64; 7] = [1, 5, 30, 2 * 60, 6 * 60, 12 * 60, 24 * 60];
const WEBHOOK_KEEPS: Duration = Duration::from_secs(90 * 24 * 60 * 60);

/// What becomes of a message that a sink does not take: whether it is given up, after how many attempts, and how long is waited
/// between them.
///
/// An attempt is counted where a message failed alone, for itself; not where a whole batch failed, nor where the
/// destination was [not there](crate::Unreachable). What is [rejected](crate::Verdict::Rejected) is given up at once. What is given
/// up is a *dead letter*: its row stays in the outbox until it is replayed or discarded.
///
/// ```
/// use std::time::Duration;
/// use toa_outbox::Policy;
///
/// let thrice = Policy::backoff().attempts(3).keep(Duration::from_secs(86_400));
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Policy {
    waits: Waits,
    attempts: u32,
    kept: Option<Duration>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Waits {
    /// Nothing is ever given up.
    Flat,
    Doubling,
    Given(Vec<Duration>),
}

/// What is to be done about a message that failed alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Next {
    /// It is tried again after this long.
    Again(Duration),
    /// It is given up.
    Dead,
}

impl Policy {
    /// Nothing is ever given up: what fails is tried again after a second, then two, four and so on, up to every 30 seconds; what is
    /// rejected ever more seldom, up to every five minutes.
    pub fn flat() -> Self {
        Self {
            waits: Waits::Flat,
            attempts: u32::MAX,
            kept: None,
        }
    }

    /// After a second, then two, four and so on, at most five minutes; dead after 300 attempts, which is about a day. The default.
    pub fn backoff() -> Self {
        Self {
            waits: Waits::Doubling,
            attempts: ATTEMPTS,
            kept: None,
        }
    }

    /// After each of these waits; dead when the attempt after the last of them fails.
    pub fn schedule(waits: impl IntoIterator<Item = Duration>) -> Self {
        let waits: Vec<Duration> = waits.into_iter().collect();
        Self {
            attempts: u32::try_from(waits.len())
                .unwrap_or(u32::MAX)
                .saturating_add(1),
            waits: Waits::Given(waits),
            kept: None,
        }
    }

    /// After 1, 5 and 30 minutes, then 2, 6, 12 and 24 hours: eight attempts. What is dead is kept for 90 days.
    pub fn webhook() -> Self {
        let waits = WEBHOOK.map(|minutes| Duration::from_secs(minutes * 60));
        Self::schedule(waits).keep(WEBHOOK_KEEPS)
    }

    /// Dead after so many attempts, at least one; no meaning to [`flat`](Self::flat). More than a schedule has waits repeat its last.
    pub fn attempts(mut self, attempts: u32) -> Self {
        self.attempts = attempts.max(1);
        self
    }

    /// How long what is dead is kept, in whole seconds; as it is, until someone discards it.
    pub fn keep(mut self, kept: Duration) -> Self {
        self.kept = Some(kept);
        self
    }

    /// Whether what fails for good is given up.
    pub(crate) fn gives_up(&self) -> bool {
        self.waits != Waits::Flat
    }

    /// How long what was given up is kept; none: until someone discards it.
    pub(crate) fn kept(&self) -> Option<Duration> {
        self.kept
    }

    /// After so many attempts that failed.
    pub(crate) fn after_failure(&self, attempts: u32) -> Next {
        match self.gives_up() && attempts >= self.attempts {
            true => Next::Dead,
            false => Next::Again(self.wait(attempts)),
        }
    }

    /// After the destination said, with the last of so many attempts, that it will never take the message.
    pub(crate) fn after_rejection(&self, attempts: u32) -> Next {
        match &self.waits {
            Waits::Flat => Next::Again(doubled(attempts, LONGEST)),
            Waits::Doubling | Waits::Given(_) => Next::Dead,
        }
    }

    /// Before the attempt that comes after so many that failed.
    pub(crate) fn wait(&self, attempts: u32) -> Duration {
        match &self.waits {
            Waits::Given(waits) => {
                let before = attempts.saturating_sub(1) as usize;
                let wait = waits.get(before).or(waits.last());
                wait.copied().unwrap_or(LEAST)
            }
            Waits::Flat => doubled(attempts, LONGEST_FLAT),
            Waits::Doubling => doubled(attempts, LONGEST),
        }
    }
}

/// A second after the first, then two, four and so on. All that failed together has the same: it is written in one update.
fn doubled(attempts: u32, longest: Duration) -> Duration {
    LEAST
        .saturating_mul(1 << attempts.saturating_sub(1).min(16))
        .min(longest)
}

impl Default for Policy {
    fn default() -> Self {
        Self::backoff()
    }
}

/// How a sink is treated; see [`Builder::sink_with`](crate::Builder::sink_with).
///
/// ```
/// use toa_outbox::{Policy, SinkOptions};
///
/// let patient = SinkOptions::new().policy(Policy::backoff().attempts(20)).from_now();
/// ```
#[derive(Clone, Debug, Default)]
pub struct SinkOptions {
    pub(crate) policy: Policy,
    /// None: in no order, all replicas deliver, each in its lanes.
    pub(crate) order: Option<Order>,
    pub(crate) kind: Kind,
    pub(crate) is_from_now: bool,
    /// None: as the sink says itself. Some of none: nothing is limited.
    pub(crate) safety: Option<Option<Safety>>,
    /// How long it may take for a batch, where that is not the same for all.
    pub(crate) timeout: Option<Duration>,
}

/// How a sink is given its batches to which the order of the commits is kept: one replica delivers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Order {
    /// The most rows of one.
    pub(crate) batch: usize,
    /// The least time from one that was not full to the next.
    pub(crate) every: Duration,
    /// Whether one that fails is halved until the row that fails is alone.
    pub(crate) halves: bool,
    /// Whether a message carries the whole event, not what the label makes of it.
    pub(crate) is_whole: bool,
}

impl Order {
    pub(crate) const USUAL: Self = Self {
        batch: 128,
        every: Duration::ZERO,
        halves: true,
        is_whole: false,
    };
    pub(crate) const AUDIT: Self = Self {
        batch: 500,
        every: Duration::from_secs(5),
        halves: false,
        is_whole: true,
    };
}

impl SinkOptions {
    /// [`Policy::backoff`], and all that is unpublished when the sink is first registered.
    pub fn new() -> Self {
        Self::default()
    }

    /// Like [`new`](Self::new), with the retry schedule of [`Policy::webhook`].
    pub fn webhook() -> Self {
        Self::new().policy(Policy::webhook())
    }

    /// In the order of the commits, from the oldest row that is still in the outbox, up to 128 rows at a time; a row's labels in
    /// declared order. One replica delivers, and where it goes, another takes over from the last batch whose place was saved: what
    /// came after that is repeated. What is in the outbox at the beginning comes in the order of its ids, and what is committed
    /// meanwhile may come twice.
    ///
    /// A batch that fails is halved until the row that fails is alone, and grows again with what is taken. That row is
    /// tried again after a second, then two, four and so on, up to five minutes, and those behind it wait. After five failures, whoever
    /// delivered, its neighbour, the next row, is delivered alone: if it is taken, the row was to blame, and is given up and kept as a dead
    /// delivery; if not, the destination is down, and nothing is given up. What is [rejected](crate::Verdict::Rejected) alone, or
    /// has a label that cannot be rendered, is given up at once. With [`Policy::flat`] nothing ever is.
    ///
    /// A batch is cut to what the sink takes [at once](crate::Sink::at_once). How much it is given at a time of what is not new, and what that is here, says its
    /// [`Safety`](crate::Safety#in-the-order-of-the-commits).
    ///
    /// The order needs a replica set; opened on a standalone server, it is refused.
    pub fn ordered() -> Self {
        Self {
            policy: Policy::backoff().attempts(DOUBTED),
            order: Some(Order::USUAL),
            ..Self::default()
        }
    }

    /// As [`ordered`](Self::ordered), for a complete and strictly ordered record: a message's body is the whole event, `{ origin, state,
    /// trailers, input }`, up to 500 rows are delivered every five seconds, and on while batches are full. A batch that fails
    /// is tried again as it is, after a second, then two and so on, up to five minutes, and nothing is ever given up. Only where its
    /// [`Safety`](crate::Safety) says so goes one row first after an outage.
    pub fn audit() -> Self {
        Self {
            policy: Policy::flat(),
            order: Some(Order::AUDIT),
            ..Self::default()
        }
    }

    /// What becomes of what it does not take.
    pub fn policy(self, policy: Policy) -> Self {
        Self { policy, ..self }
    }

    /// How much it is given at a time of a backlog or of what is sent again; none: as much as there is. As the
    /// [sink](crate::Sink::safety) says, unless it is said here. Where order is kept, it limits how fast the sink
    /// [catches up](Safety#in-the-order-of-the-commits).
    pub fn safety(mut self, safety: impl Into<Option<Safety>>) -> Self {
        self.safety = Some(safety.into());
        self
    }

    /// It is given nothing that was made before it was first registered, by the clocks of the writers and of the server.
    pub fn from_now(mut self) -> Self {
        self.is_from_now = true;
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_double_up_to_five_minutes_and_end_after_a_day() {
        let policy = Policy::backoff();
        let mut waited = Duration::ZERO;
        for attempt in 1..ATTEMPTS {
            let wait = LEAST
                .saturating_mul(1 << (attempt - 1).min(16))
                .min(LONGEST);
            assert_eq!(policy.after_failure(attempt), Next::Again(wait));
            waited += wait;
        }
        assert_eq!(policy.after_failure(ATTEMPTS), Next::Dead);
        assert_eq!(waited.as_secs() / 3600, 24);
        assert_eq!(Policy::backoff().attempts(1).after_failure(1), Next::Dead);
    }

    #[test]
    fn a_schedule_ends_after_its_last_wait() {
        let policy = Policy::webhook();
        let hours = [60, 300, 1800, 7200, 21_600, 43_200, 86_400];
        for (attempt, seconds) in (1..).zip(hours) {
            assert_eq!(
                policy.after_failure(attempt),
                Next::Again(Duration::from_secs(seconds))
            );
        }
        assert_eq!(policy.after_failure(8), Next::Dead);
        assert_eq!(policy.kept(), Some(Duration::from_secs(7_776_000)));
    }

    #[test]
    fn flat_gives_nothing_up() {
        assert!(!Policy::flat().gives_up() && Policy::default().gives_up());
        let once = Policy::flat().attempts(1);
        assert_eq!(once.after_failure(1), Next::Again(LEAST));
    }
}
