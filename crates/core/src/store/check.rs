//! What a store reports to the `check` command.

use crate::telemetry::command::CliCommand;

/// Above this skew, rows become due noticeably early or late.
const MAX_SKEW_MS: i64 = 1000;

/// What a server that responds says about itself.
#[derive(Debug)]
pub struct ServerReport {
    /// Such as `connected to a replica set`.
    pub description: &'static str,
    pub skew: ClockSkew,
    /// The query operators that the relay needs and the server refuses.
    pub missing_operators: Vec<&'static str>,
    /// The process id and the age in seconds of each transaction that holds back vacuum.
    pub old_snapshots: Vec<(i64, i64)>,
}

/// Why a server that responds cannot commit.
pub struct CommitStall {
    pub cause: String,
    pub remedy: &'static str,
}

/// The roles or accounts that can add, change or delete the events of an outbox.
pub struct Writers {
    pub names: Vec<String>,
    /// Who else can, such as `superusers`.
    pub unlisted: &'static str,
    pub exposure: Option<Exposure>,
}

/// Access to the tables of an outbox by roles or accounts that are usually open to anyone.
pub struct Exposure {
    /// Their names, separated by commas.
    pub roles: String,
    pub remedy: String,
}

/// A difference between an outbox and its expected schema.
#[derive(Debug)]
pub struct Drift {
    pub kind: DriftKind,
    pub message: String,
    pub remedy: String,
}

impl Drift {
    pub fn new(kind: DriftKind, message: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self {
            kind,
            message: message.into(),
            remedy: remedy.into(),
        }
    }

    /// Returns a difference that running `init` on `outbox` removes.
    pub fn repairable(kind: DriftKind, message: impl Into<String>, outbox: &str) -> Self {
        Self::new(kind, message, format!("run: {}", CliCommand::init(outbox)))
    }

    /// Reports key counters that are behind the rows, as after a restore of the outbox alone. A
    /// counter that is ahead only leaves a gap.
    pub fn counters_behind(kind: DriftKind, counters: &str, outbox: &str) -> Self {
        let message = format!(
            "counters in {counters} are behind the rows of their keys, so new events would repeat \
             numbers and overtake older ones"
        );
        Self::repairable(kind, message, outbox)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DriftKind {
    /// The outbox does not exist, so its rows are not checked.
    Missing,
    /// Polls are slow or incorrect, or inserts fail. This is the only kind that is an error.
    Broken,
    /// Malformed rows may be accepted.
    Validator,
    /// The validator is optional, and the clients create an outbox without it.
    NoValidator,
    /// The retention differs from the configured one.
    Retention,
    /// Derived data is outdated without affecting delivery. `init` rebuilds it.
    Stale,
    /// Something that `init` warns about but leaves unchanged.
    Unmanaged,
}

/// The texts of `check` that depend on the database.
pub struct Wording {
    /// The remedy for an unreachable server.
    pub check_connection: &'static str,
    /// The message for an outbox without findings.
    pub valid_outbox: &'static str,
    /// Returns the remedy for malformed rows in an outbox. It continues "list them with ..., ".
    pub fix_malformed: fn(&str) -> String,
}

/// The server's clock minus the local clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockSkew {
    pub offset_ms: i64,
    /// The measurement's margin of error: half the round-trip time.
    pub margin_ms: i64,
}

impl ClockSkew {
    /// Compares `server_time` with the local times around the request that read it.
    pub fn estimate(sent: i64, server_time: i64, received: i64) -> Self {
        let margin_ms = (received - sent) / 2;
        Self {
            offset_ms: server_time - sent - margin_ms,
            margin_ms,
        }
    }

    pub fn is_large(self) -> bool {
        self.offset_ms.abs() - self.margin_ms > MAX_SKEW_MS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn network_latency_is_not_skew() {
        assert!(!ClockSkew::estimate(0, 2500, 5000).is_large());
        assert!(
            !ClockSkew::estimate(0, 5000, 5000).is_large(),
            "the round-trip time explains the offset"
        );
        assert!(!ClockSkew::estimate(0, 900, 2).is_large());
        assert!(
            ClockSkew::estimate(0, 1500, 2).is_large()
                && ClockSkew::estimate(5000, 2000, 5002).is_large()
        );
        assert_eq!(
            ClockSkew::estimate(1000, 3000, 1100),
            ClockSkew {
                offset_ms: 1950,
                margin_ms: 50
            }
        );
    }
}
