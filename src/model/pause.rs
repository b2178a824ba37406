//! Whether a sink is paused: by its destination, or by an operator.

use std::time::Duration;

use serde::Serialize;
use uuid::Uuid;

use crate::model::row::{Date, now};

/// The most characters of the id of a circuit.
const LONGEST: usize = 128;

/// What is known of it in this process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Halt {
    Runs,
    /// The destination has asked for it, and nobody but this process knows.
    Asked(Pause),
    /// It is written down, for all replicas.
    Stands,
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
    pub(crate) advice_seconds: Option<u64>,
}

impl Pause {
    /// One that begins now, by the circuit that the destination gave, or one of ours where that cannot be used.
    pub(crate) fn new(circuit: Option<String>, reason: String, advice: Option<Duration>) -> Self {
        let circuit = circuit.filter(|id| is_usable(id));
        Self {
            circuit: circuit.unwrap_or_else(|| Uuid::now_v7().simple().to_string()),
            reason,
            since: Date(now()),
            advice_seconds: advice.map(|advice| advice.as_secs()),
        }
    }
}

/// Whether this can be the id of a circuit.
pub(crate) fn is_usable(id: &str) -> bool {
    let is_known = |c: char| c.is_ascii_alphanumeric() || "_-".contains(c);
    (1..=LONGEST).contains(&id.len()) && id.chars().all(is_known)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_circuit_has_the_id_it_was_given_or_one_of_ours() {
        let id = |given: &str| Pause::new(Some(given.into()), String::new(), None).circuit;
        let long = "x".repeat(128);
        for usable in ["a", "A-b_9", &long] {
            assert_eq!(id(usable), usable);
        }
        for unusable in ["", "a b", "a/b", "ü", &format!("{long}x")] {
            assert!(id(unusable) != unusable && is_usable(&id(unusable)));
        }
    }
}
