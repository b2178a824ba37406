//! The clock and deadlines for leases.
//!
//! Leases use a monotonic clock that, on Linux, includes system suspend. It can miss other pauses,
//! such as a stopped VM. Those usually show up as a forward jump of the wall clock.

use std::{
    ops::Add,
    sync::{Arc, OnceLock},
    time::{Duration, UNIX_EPOCH},
};

use rustix::time::{ClockId, clock_gettime};
use tokio::{
    sync::watch,
    time::{Instant, MissedTickBehavior},
};

use super::text::plural;

const HOUR_SECS: u64 = 3600;
const DAY_SECS: u64 = 24 * HOUR_SECS;

#[cfg(target_os = "linux")]
const CLOCK: ClockId = ClockId::Boottime;
#[cfg(not(target_os = "linux"))]
const CLOCK: ClockId = ClockId::Monotonic;

/// A reading of the monotonic clock. Not comparable between machines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BootInstant(pub Duration);

impl BootInstant {
    pub fn now() -> Self {
        let now = clock_gettime(CLOCK);
        let seconds = u64::try_from(now.tv_sec).unwrap_or(0);
        let nanos = u32::try_from(now.tv_nsec).unwrap_or(0);
        Self(Duration::new(seconds, nanos))
    }

    /// Returns the time elapsed since `earlier`, saturating at zero.
    pub fn duration_since(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }
}

impl Add<Duration> for BootInstant {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(self.0 + duration)
    }
}

/// Sleeps until `deadline`, or forever if it is `None`. Not for leases: tokio's clock may stop
/// during system suspend.
pub async fn sleep_until_opt(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

/// Returns an interval that ticks immediately and does not catch up on missed ticks.
pub fn ticker(period: Duration) -> tokio::time::Interval {
    let mut ticks = tokio::time::interval(period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

/// Returns the first time after `after` that is a multiple of `period`, from a fixed origin. Tasks
/// that wait for it wake together, so a store can combine their requests.
pub fn next_tick(after: Instant, period: Duration) -> Instant {
    static ORIGIN: OnceLock<Instant> = OnceLock::new();

    let elapsed = after.duration_since(*ORIGIN.get_or_init(|| after));
    let phase = elapsed.as_nanos().checked_rem(period.as_nanos());
    after + (period - Duration::from_nanos_u128(phase.unwrap_or(0)))
}

pub fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

/// A simultaneous reading of the monotonic and wall clocks.
#[derive(Clone, Copy, Debug)]
pub struct ClockSample {
    pub now: BootInstant,
    /// Wall clock minus monotonic clock, in milliseconds. Only changes in it are meaningful.
    wall_offset: i64,
}

impl ClockSample {
    pub fn now() -> Self {
        let now = BootInstant::now();
        let wall = UNIX_EPOCH.elapsed().unwrap_or_default();
        Self {
            now,
            wall_offset: millis(wall) - millis(now.0),
        }
    }

    /// Returns `true` if the wall clock gained at least `threshold` since `earlier`.
    pub(crate) fn jumped_ahead(self, earlier: Self, threshold: Duration) -> bool {
        i128::from(self.wall_offset) - i128::from(earlier.wall_offset)
            >= threshold.as_millis() as i128
    }
}

/// How often to check a lease while waiting, because its expiry and renewal send no notification.
pub const LEASE_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// When a lease ends. Holders check it before each use, so expiry does not depend on another task.
#[derive(Clone, Debug)]
pub enum LeaseDeadline {
    Never,
    At(BootInstant),
    Shared(Arc<SharedDeadline>),
}

/// A deadline that its issuer can extend or revoke for all holders at once.
#[derive(Debug)]
pub struct SharedDeadline {
    /// A forward wall clock jump of this size invalidates the deadline.
    max_drift: Duration,
    /// The deadline, and the clocks when it was last extended.
    expiry: watch::Sender<Option<(BootInstant, ClockSample)>>,
}

impl LeaseDeadline {
    pub fn is_valid(&self) -> bool {
        match self {
            Self::Never => true,
            Self::At(end) => BootInstant::now() < *end,
            Self::Shared(deadline) => deadline.is_valid(ClockSample::now()),
        }
    }
}

impl SharedDeadline {
    pub fn new(max_drift: Duration) -> Arc<Self> {
        Arc::new(Self {
            max_drift,
            expiry: watch::Sender::default(),
        })
    }

    pub fn extend(&self, until: BootInstant, renewed: ClockSample) {
        self.expiry.send_replace(Some((until, renewed)));
    }

    pub fn revoke(&self) {
        self.expiry.send_replace(None);
    }

    pub fn is_valid(&self, sample: ClockSample) -> bool {
        self.expiry.borrow().is_some_and(|(until, renewed)| {
            sample.now < until && !sample.jumped_ahead(renewed, self.max_drift)
        })
    }
}

/// Why [`parse_duration`] has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InvalidDuration {
    Malformed,
    /// It has the unit `M`, which people type for both minutes and months.
    Ambiguous,
}

impl InvalidDuration {
    /// Returns what follows "expected" in an error, which is `usual` for a malformed duration.
    pub fn expected(self, usual: &str) -> &str {
        match self {
            Self::Malformed => usual,
            Self::Ambiguous => "`min` or `months` instead of `M`, which is ambiguous",
        }
    }
}

/// Parses a duration such as `1h 30m`, in any case.
pub fn parse_duration(text: &str) -> Result<Duration, InvalidDuration> {
    let duration = humantime::parse_duration(&text.to_lowercase());
    let duration = duration.map_err(|_| InvalidDuration::Malformed)?;

    let mut units = text.split(|c: char| !c.is_alphabetic());
    if units.any(|unit| unit == "M") {
        return Err(InvalidDuration::Ambiguous);
    }
    Ok(duration)
}

/// Formats a duration exactly, such as `7 days` or `1h 30m`. The result is valid as a setting.
pub fn format_duration(duration: Duration) -> String {
    let days = duration.as_secs() / DAY_SECS;
    let rest = duration - Duration::from_secs(days * DAY_SECS);
    let time = humantime::format_duration(rest);

    if days == 0 {
        time.to_string()
    } else if rest.is_zero() {
        plural(days, "day")
    } else {
        format!("{} {time}", plural(days, "day"))
    }
}

/// Formats a measured duration, rounded down to two units and to whole seconds, such as `2h 1m`.
pub fn format_millis(millis: i64) -> String {
    let seconds = u64::try_from(millis / 1000).unwrap_or(0);
    let precision = match seconds {
        0..HOUR_SECS => 1,
        HOUR_SECS..DAY_SECS => 60,
        _ => HOUR_SECS,
    };
    format_duration(Duration::from_secs(seconds - seconds % precision))
}

pub fn format_secs(seconds: impl TryInto<i64>) -> String {
    let seconds = seconds.try_into().unwrap_or(i64::MAX);
    format_millis(seconds.saturating_mul(1000))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEARTBEAT: Duration = Duration::from_secs(2);

    fn sample_at(seconds: u64, wall_offset: i64) -> ClockSample {
        ClockSample {
            now: BootInstant(Duration::from_secs(seconds)),
            wall_offset,
        }
    }

    #[test]
    fn deadline_ends_on_expiry_revoke_or_clock_jump() {
        let deadline = SharedDeadline::new(HEARTBEAT);
        assert!(!deadline.is_valid(sample_at(0, 0)), "not yet extended");

        deadline.extend(BootInstant(Duration::from_secs(10)), sample_at(6, 500));
        assert!(deadline.is_valid(sample_at(9, 500)));
        assert!(!deadline.is_valid(sample_at(10, 500)), "expired");
        assert!(
            deadline.is_valid(sample_at(9, -60_000)),
            "the wall clock was set back"
        );
        assert!(deadline.is_valid(sample_at(9, 2_499)));
        assert!(
            !deadline.is_valid(sample_at(9, 2_500)),
            "the wall clock jumped ahead"
        );

        deadline.revoke();
        assert!(!deadline.is_valid(sample_at(9, 500)));
    }

    #[test]
    fn clock_is_monotonic() {
        let before = BootInstant::now();
        assert!(BootInstant::now() >= before && before > BootInstant::default());
        assert!(
            LeaseDeadline::At(before + HEARTBEAT).is_valid()
                && !LeaseDeadline::At(before).is_valid()
        );
    }

    #[test]
    fn durations_show_at_most_two_units() {
        assert_eq!(format_millis(999), "0s");
        assert_eq!(format_millis(61_000), "1m 1s");
        assert_eq!(format_millis(7_260_000), "2h 1m");
        assert_eq!(format_millis(90_000_000), "1 day 1h");
        assert_eq!(format_secs(7 * DAY_SECS + 61), "7 days");
        assert_eq!(format_secs(3601), "1h");
    }

    #[test]
    fn exact_durations_are_valid_input() {
        for text in [
            "0s",
            "250ms",
            "1h 30m",
            "1 day",
            "400 days",
            "2 days 1s 5ms",
        ] {
            assert_eq!(format_duration(parse_duration(text).unwrap()), text);
        }
    }
}
