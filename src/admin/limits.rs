//! Safety limits for `replay` and `sinks resume`.

use std::time::Duration;

use clap::Args;

use crate::{app::parse, error::Error, model::retry::APPROVAL_THRESHOLD};

const MAX_APPROVAL_LEN: usize = 128;

/// Applies unless `--max-time` is set.
const CANARY_TIMEOUT: Duration = Duration::from_secs(60);

/// How often a command polls the database while it waits for deliveries.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Args, Default)]
pub(crate) struct Limits {
    /// Maximum number of rows to send
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) max_rows: Option<u64>,
    /// Maximum total size of the rows to send, in bytes
    #[arg(long, value_name = "BYTES", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) max_bytes: Option<u64>,
    /// Time limit, such as 5m
    #[arg(long, value_name = "DURATION", value_parser = parse::duration)]
    pub(crate) max_time: Option<Duration>,
    /// Fail unless a first row is delivered within 60s, or within --max-time
    #[arg(long)]
    pub(crate) canary: bool,
    /// Approval to record, such as a ticket id; required for more than 100 rows
    #[arg(long, value_name = "ID", value_parser = parse_approval)]
    pub(crate) approval: Option<String>,
}

impl Limits {
    pub(crate) fn canary_timeout(&self) -> Duration {
        self.max_time.unwrap_or(CANARY_TIMEOUT)
    }

    /// Fails if `rows` needs an approval and none was given. The error suggests `preview_command`.
    pub(crate) fn check_approval(&self, rows: u64, preview_command: &str) -> Result<(), Error> {
        if rows <= APPROVAL_THRESHOLD || self.approval.is_some() {
            return Ok(());
        }
        let expected = format!(
            "sending {rows} rows requires approval (more than {APPROVAL_THRESHOLD}), so nothing was changed; \
             review them with `{preview_command}`, then pass a ticket id or the approver's name"
        );
        Err(Error::setting("--approval", "not set", "", expected))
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
        assert!(limits.check_approval(APPROVAL_THRESHOLD, "list").is_ok());
        let error = limits
            .check_approval(APPROVAL_THRESHOLD + 1, "list")
            .unwrap_err()
            .to_string();
        assert!(error.contains("101 rows"), "{error}");
        limits.approval = Some("OPS-1".into());
        assert!(
            limits
                .check_approval(APPROVAL_THRESHOLD + 1, "list")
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
