//! Safety limits for `replay` and `sinks resume`.

use std::time::Duration;

use super::invalid_arg;
use crate::{
    error::{Error, Result},
    model::retry::APPROVAL_THRESHOLD,
};

const MAX_APPROVAL_LEN: usize = 128;

/// Applies unless `max_time` is set.
const CANARY_TIMEOUT: Duration = Duration::from_secs(60);

/// How often a command polls the database while it waits for deliveries.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Default)]
pub(crate) struct Limits {
    pub(crate) max_rows: Option<u64>,
    pub(crate) max_bytes: Option<u64>,
    pub(crate) max_time: Option<Duration>,
    pub(crate) canary: bool,
    pub(crate) approval: Option<String>,
}

impl Limits {
    pub(super) fn canary_timeout(&self) -> Duration {
        self.max_time.unwrap_or(CANARY_TIMEOUT)
    }

    /// Fails if the approval is invalid, or if `rows` needs one and none was given. The error names
    /// the `option` that sets it, and suggests `preview_command`.
    pub(super) fn check_approval(
        &self,
        rows: u64,
        option: &str,
        preview_command: &str,
    ) -> Result<()> {
        if let Some(approval) = &self.approval {
            let result = parse_approval(approval).map(drop);
            return result.map_err(|expected| invalid_arg(option, approval, expected));
        }
        if rows <= APPROVAL_THRESHOLD {
            return Ok(());
        }
        let expected = format!(
            "sending {rows} rows requires approval (more than {APPROVAL_THRESHOLD}), so nothing was changed; \
             review them with `{preview_command}`, then pass a ticket id or the approver's name"
        );
        Err(Error::setting(option, "not set", "", expected))
    }
}

pub(crate) fn parse_approval(text: &str) -> Result<String, String> {
    if (1..=MAX_APPROVAL_LEN).contains(&text.len()) && text.chars().all(|c| c.is_ascii_graphic()) {
        Ok(text.to_owned())
    } else {
        Err(format!(
            "expected 1 to {MAX_APPROVAL_LEN} letters, digits or punctuation marks"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn approval_is_required_above_threshold() {
        let mut limits = Limits::default();
        assert!(
            limits
                .check_approval(APPROVAL_THRESHOLD, "approval", "list")
                .is_ok()
        );
        let error = limits
            .check_approval(APPROVAL_THRESHOLD + 1, "approval", "list")
            .unwrap_err()
            .to_string();
        assert!(error.contains("101 rows"), "{error}");
        limits.approval = Some("OPS-1".into());
        assert!(
            limits
                .check_approval(APPROVAL_THRESHOLD + 1, "approval", "list")
                .is_ok()
        );
    }

    #[test]
    fn approval_id_is_a_single_word() {
        for valid in ["OPS-17", "https://tickets/7", "anna"] {
            assert!(parse_approval(valid).is_ok(), "{valid}");
        }
        for invalid in ["", "a b", "a\n", &"x".repeat(129)] {
            assert!(parse_approval(invalid).is_err(), "{invalid:?}");
        }
    }
}
