//! Safety limits for `replay` and `sinks resume`.

use std::time::Duration;

use toa_outbox_core::{
    error::{Error, Result},
    model::retry::APPROVAL_THRESHOLD,
    util::text::at_least,
};

use super::invalid_arg;

pub const MAX_APPROVAL_CHARS: usize = 128;

/// Applies unless `max_time` is set.
const CANARY_TIMEOUT: Duration = Duration::from_secs(60);

/// How often a command polls the database while it waits for deliveries.
pub const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Safeguards for a [replay](super::Action::limits) or a [resume](super::Admin::resume). None is
/// set by default.
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct ActionLimits {
    #[doc(hidden)]
    pub max_rows: Option<u64>,
    #[doc(hidden)]
    pub max_bytes: Option<u64>,
    #[doc(hidden)]
    pub max_time: Option<Duration>,
    #[doc(hidden)]
    pub canary: bool,
    #[doc(hidden)]
    pub approval: Option<String>,
}

/// The number of rows that an action would send.
#[derive(Clone, Copy)]
pub(super) enum RowCount {
    Exact(u64),
    /// Counting stopped here.
    AtLeast(u64),
}

impl ActionLimits {
    /// Creates limits of which none is set.
    pub fn new() -> Self {
        Self::default()
    }

    /// Stops an action after this many rows, and refuses a resume with a larger backlog. A backlog
    /// of 10,000 rows or more always counts as larger.
    pub fn max_rows(mut self, rows: u64) -> Self {
        self.max_rows = Some(rows);
        self
    }

    /// Like [`max_rows`](Self::max_rows), for the total stored size of the rows in bytes.
    pub fn max_bytes(mut self, bytes: u64) -> Self {
        self.max_bytes = Some(bytes);
        self
    }

    /// Stops an action after this time. A resume waits this long for the backlog to drain, and
    /// otherwise pauses the sink again.
    pub fn max_time(mut self, time: Duration) -> Self {
        // Keeps a deadline from overflowing.
        self.max_time = Some(time.min(Duration::from_secs(u32::MAX.into())));
        self
    }

    /// Fails unless a first row is delivered within [`max_time`](Self::max_time), or else 60
    /// seconds. A replay changes no other row before that, and a resume lifts the pause for that
    /// one message alone.
    pub fn canary(mut self, canary: bool) -> Self {
        self.canary = canary;
        self
    }

    /// Records an approval, such as a ticket id or a name, which is required to send more than 100
    /// rows. It must be one line of 1 to 128 characters.
    pub fn approval(mut self, id: impl Into<String>) -> Self {
        self.approval = Some(id.into());
        self
    }

    pub(super) fn canary_timeout(&self) -> Duration {
        self.max_time.unwrap_or(CANARY_TIMEOUT)
    }

    /// Returns `true` if sending this many `rows` takes an approval.
    #[doc(hidden)]
    pub fn needs_approval(rows: u64) -> bool {
        rows > APPROVAL_THRESHOLD
    }

    /// Fails if the approval is invalid, or if `rows` needs one and none was given. The error names
    /// the `option` that sets it, and suggests `preview_command`.
    pub(super) fn check_approval(
        &self,
        rows: RowCount,
        option: &str,
        preview_command: &str,
    ) -> Result<()> {
        if let Some(approval) = &self.approval {
            let result = parse_approval(approval).map(drop);
            return result.map_err(|expected| invalid_arg(option, approval, expected));
        }

        let (RowCount::Exact(count) | RowCount::AtLeast(count)) = rows;
        if !Self::needs_approval(count) {
            return Ok(());
        }

        let rows = at_least(count, matches!(rows, RowCount::AtLeast(_)));
        let expected = format!(
            "sending {rows} rows requires approval (more than {APPROVAL_THRESHOLD}), so nothing was changed; \
             review them with `{preview_command}`, then pass a ticket id or the approver's name"
        );
        Err(Error::setting(option, "not set", "", expected))
    }
}

pub fn parse_approval(text: &str) -> Result<String, String> {
    let text = text.trim();
    if (1..=MAX_APPROVAL_CHARS).contains(&text.chars().count()) && !text.contains(char::is_control)
    {
        Ok(text.to_owned())
    } else {
        Err(format!(
            "expected a ticket id or a name, as one line of 1 to {MAX_APPROVAL_CHARS} characters"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn approval_is_required_above_threshold() {
        let mut limits = ActionLimits::default();
        assert!(
            limits
                .check_approval(RowCount::Exact(APPROVAL_THRESHOLD), "approval", "list")
                .is_ok()
        );

        let too_many = RowCount::Exact(APPROVAL_THRESHOLD + 1);
        let error = limits
            .check_approval(too_many, "approval", "list")
            .unwrap_err()
            .to_string();
        assert!(error.contains("101 rows"), "{error}");

        limits.approval = Some("OPS-1".into());
        assert!(limits.check_approval(too_many, "approval", "list").is_ok());
    }

    #[test]
    fn approval_is_any_short_line() {
        for valid in [
            "OPS-17",
            "https://tickets/7",
            "Jürgen Müller",
            &"李".repeat(128),
        ] {
            assert!(parse_approval(valid).is_ok(), "{valid}");
        }
        for invalid in ["", " ", "a\nb", &"x".repeat(129)] {
            assert!(parse_approval(invalid).is_err(), "{invalid:?}");
        }
    }
}
