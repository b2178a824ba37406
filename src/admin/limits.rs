//! How much an operator lets go at once.

use std::time::Duration;

use clap::Args;

use crate::{error::Error, store::inspect::parse};

/// The most rows that go without an approval: as many as `--limit` shows, and one can look through.
pub(crate) const APPROVAL_THRESHOLD: u64 = 100;

/// The longest id of an approval: that of a ticket, or a name.
const MAX_APPROVAL_LEN: usize = 128;

/// How long a canary may take where nothing else is said.
const CANARY_TIMEOUT: Duration = Duration::from_secs(60);

/// From one look at what became of it to the next.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// As far as nothing is said, there is no limit but [`HARD_ROWS`].
#[derive(Args, Default)]
pub(crate) struct Limits {
    /// No more than so many rows
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) max_rows: Option<u64>,
    /// No more than so many bytes, by the size of the rows
    #[arg(long, value_name = "BYTES", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) max_bytes: Option<u64>,
    /// No longer than this, such as 5m
    #[arg(long, value_name = "SPAN", value_parser = parse::duration)]
    pub(crate) max_time: Option<Duration>,
    /// Wait until one has been taken before the rest goes; it gets 60 s, or --max-time
    #[arg(long)]
    pub(crate) canary: bool,
    /// By whose leave, such as a ticket; asked for above 100 rows, and kept
    #[arg(long, value_name = "ID", value_parser = parse_approval)]
    pub(crate) approval: Option<String>,
}

impl Limits {
    /// How long a canary may take.
    pub(crate) fn canary_timeout(&self) -> Duration {
        self.max_time.unwrap_or(CANARY_TIMEOUT)
    }

    /// Refuses what is too much without an approval. `look` says how to see what would go.
    pub(crate) fn check_approval(&self, rows: u64, preview_command: &str) -> Result<(), Error> {
        if rows <= APPROVAL_THRESHOLD || self.approval.is_some() {
            return Ok(());
        }
        let expected = format!(
            "{rows} rows would go, and nothing was done: more than {APPROVAL_THRESHOLD} take an approval; look at them ({preview_command}), then \
             pass the id of a ticket, or who allows it"
        );
        Err(Error::setting("--approval", "not set", "", expected))
    }
}

pub(crate) fn parse_approval(text: &str) -> Result<String, String> {
    let is_allowed = |c: char| c.is_ascii_graphic();
    if (1..=MAX_APPROVAL_LEN).contains(&text.len()) && text.chars().all(is_allowed) {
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
