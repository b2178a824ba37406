//! Decides when failures disable an endpoint. Performs no I/O.
//!
//! Only an endpoint that is failing has a standing. It ends with a delivery, and does not apply to
//! a record that the application has saved since.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use toa_outbox_core::util::clock::{format_duration, millis};

/// How often a run of failures is written.
const REFRESH: Duration = Duration::from_hours(1);

/// Failures that are further apart are no run. The retry schedule has gaps of up to a day.
const MAX_GAP: Duration = Duration::from_hours(48);

/// The stored form. Times are Unix milliseconds.
#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Standing {
    /// That of the record which has failed.
    pub(super) fingerprint: String,
    pub(super) failing_since: i64,
    failed_at: i64,
    /// Why the endpoint is disabled, if it is.
    pub(super) disabled: Option<String>,
}

/// What a request says about its endpoint.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Evidence {
    Accepted,
    Failed,
    /// HTTP 410.
    Gone,
}

/// Returns the standing after `evidence`, which usually equals the `current` one.
pub(super) fn advance(
    current: Option<&Standing>,
    evidence: Evidence,
    fingerprint: &str,
    now: i64,
    disable_after: Duration,
) -> Option<Standing> {
    if evidence == Evidence::Accepted {
        return None;
    }

    let continues = |standing: &&Standing| {
        standing.fingerprint == fingerprint
            && (standing.disabled.is_some() || now - standing.failed_at <= millis(MAX_GAP))
    };
    let mut next = current.filter(continues).cloned().unwrap_or(Standing {
        fingerprint: fingerprint.to_owned(),
        failing_since: now,
        failed_at: now,
        disabled: None,
    });
    if next.disabled.is_some() {
        return Some(next);
    }

    if evidence == Evidence::Gone {
        next.disabled = Some("it returned HTTP 410".into());
    } else if now - next.failing_since >= millis(disable_after) {
        let period = format_duration(disable_after);
        next.disabled = Some(format!("it has failed for {period}"));
    } else if now - next.failed_at >= millis(REFRESH) {
        next.failed_at = now;
    }
    Some(next)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600_000;

    /// Returns the standing after a failure at each of these hours.
    fn fail_at(hours: impl IntoIterator<Item = i64>) -> Option<Standing> {
        hours.into_iter().fold(None, |standing, hour| {
            after(&standing, Evidence::Failed, "a", hour * HOUR)
        })
    }

    fn after(
        standing: &Option<Standing>,
        evidence: Evidence,
        fingerprint: &str,
        now: i64,
    ) -> Option<Standing> {
        let limit = Duration::from_hours(120);
        advance(standing.as_ref(), evidence, fingerprint, now, limit)
    }

    #[test]
    fn only_an_unbroken_run_of_failures_disables() {
        let is_disabled = |standing: Option<Standing>| standing.unwrap().disabled.is_some();
        assert!(!is_disabled(fail_at(0..120)));
        assert!(is_disabled(fail_at((0..=120).step_by(24))));
        assert!(!is_disabled(fail_at([0, 200])));
        assert!(is_disabled(after(&None, Evidence::Gone, "a", 0)));
    }

    #[test]
    fn frequent_failures_change_nothing() {
        let first = fail_at([0]);
        assert_eq!(after(&first, Evidence::Failed, "a", HOUR - 1), first);
    }

    #[test]
    fn delivery_or_new_record_ends_the_standing() {
        let disabled = fail_at(0..=120);
        assert_eq!(
            after(&disabled, Evidence::Failed, "a", 999 * HOUR),
            disabled
        );
        assert_eq!(after(&disabled, Evidence::Accepted, "a", 121 * HOUR), None);

        let saved = after(&disabled, Evidence::Failed, "b", 121 * HOUR).unwrap();
        assert_eq!((saved.failing_since, saved.disabled), (121 * HOUR, None));
    }
}
