//! Whether a sink is paused: by its destination, or by an operator.

use std::time::Duration;

use serde::Serialize;
use uuid::Uuid;

use crate::model::row::{Date, now_millis};

/// The most characters of the id of a circuit.
const MAX_CIRCUIT_LEN: usize = 128;

/// What is known of it in this process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PauseState {
    Running,
    /// The destination has asked for it, and nobody but this process knows.
    Requested(Pause),
    /// It is written down, for all replicas.
    Paused,
}

/// Why a sink is given nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Pause {
    /// By which it is resumed.
    pub(crate) circuit: String,
    /// Why, in one line of ours.
    pub(crate) reason: String,
    pub(crate) since: Date,
    /// For how long its destination asked to be left alone.
    pub(crate) retry_after_seconds: Option<u64>,
}

impl Pause {
    /// One that begins now, by the circuit that the destination gave, or one of ours where that cannot be used.
    pub(crate) fn new(
        circuit: Option<String>,
        reason: String,
        retry_after: Option<Duration>,
    ) -> Self {
        let circuit = circuit.filter(|id| is_valid_circuit(id));
        Self {
            circuit: circuit.unwrap_or_else(|| Uuid::now_v7().simple().to_string()),
            reason,
            since: Date(now_millis()),
            retry_after_seconds: retry_after.map(|retry_after| retry_after.as_secs()),
        }
    }
}

/// Whether this can be the id of a circuit.
pub(crate) fn is_valid_circuit(id: &str) -> bool {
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
