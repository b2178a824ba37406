//! The state of a sink paused by its destination or by an operator.

use std::time::{Duration, SystemTime};

use serde::Serialize;
use uuid::Uuid;

use crate::{model::row::Date, telemetry::command::CliCommand};

const MAX_CIRCUIT_LEN: usize = 128;

/// This instance's view of whether a sink is paused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PauseState {
    Running,
    /// The destination requested a pause, which is not stored in the registry yet.
    Requested(Pause),
    /// The pause is stored in the registry and applies to all instances.
    Paused,
}

/// A pause of a sink, by an operator or at the request of its destination.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct Pause {
    /// The id used to resume the sink.
    pub circuit: String,
    /// A single line from the operator or the relay, never from the destination.
    pub reason: String,
    #[doc(hidden)]
    pub since: Date,
    /// The delay that the destination requested.
    #[doc(hidden)]
    pub retry_after_seconds: Option<u64>,
}

impl Pause {
    /// Restores a pause from its stored fields.
    #[doc(hidden)]
    pub fn stored(
        circuit: String,
        reason: String,
        since: Date,
        retry_after_seconds: Option<u64>,
    ) -> Self {
        Self {
            circuit,
            reason,
            since,
            retry_after_seconds,
        }
    }

    /// Returns the command that ends this pause of `sink`.
    #[doc(hidden)]
    pub fn resume_command(&self, sink: &str) -> CliCommand {
        CliCommand::new("sinks resume")
            .arg(sink)
            .option("--circuit", &self.circuit)
    }

    /// Returns when the sink was paused.
    pub fn since(&self) -> SystemTime {
        self.since.into()
    }

    #[doc(hidden)]
    pub fn new(circuit: Option<String>, reason: String, retry_after: Option<Duration>) -> Self {
        let circuit = circuit.filter(|id| is_valid_circuit(id));
        Self {
            circuit: circuit.unwrap_or_else(|| Uuid::now_v7().simple().to_string()),
            reason,
            since: Date::now(),
            retry_after_seconds: retry_after.map(|retry_after| retry_after.as_secs()),
        }
    }
}

/// Identifies a request for a canary, which a sink may send although it is paused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CanaryId(pub String);

/// The message that a relay has chosen as the canary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CanaryMessage {
    pub outbox: String,
    pub row: String,
    /// Empty if the row is unreadable.
    pub event_name: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CanaryState {
    /// No relay has claimed the request yet.
    Requested,
    Sending(CanaryMessage),
    Delivered,
    Failed {
        message: CanaryMessage,
        error: String,
    },
}

pub fn is_valid_circuit(id: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "_-".contains(c);
    (1..=MAX_CIRCUIT_LEN).contains(&id.len()) && id.chars().all(is_allowed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_circuit_id_is_replaced() {
        let id = |input: &str| Pause::new(Some(input.into()), String::new(), None).circuit;
        let long = "x".repeat(128);
        for valid in ["a", "A-b_9", &long] {
            assert_eq!(id(valid), valid);
        }
        for invalid in ["", "a b", "a/b", "ü", &format!("{long}x")] {
            assert!(id(invalid) != invalid && is_valid_circuit(&id(invalid)));
        }
    }
}
