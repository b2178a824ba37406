//! Says something the first time, and counts it after that.

use std::collections::{BTreeMap, HashMap};

use tokio::sync::watch;

use crate::error::Error;

/// How many subjects are remembered. Past it, all are forgotten and may be said once more.
const MAX_KEYS: usize = 1000;

/// What has been reported already.
#[derive(Default)]
pub(crate) struct LogThrottle {
    counts: HashMap<String, u64>,
}

impl LogThrottle {
    /// As [`first`](Self::first), of what a server, a driver or a sink says: such texts are compared without what is another each time.
    pub(crate) fn log_similar(&mut self, message: &str, emit: impl FnOnce(u64)) {
        self.log(&fingerprint(message), emit);
    }

    /// Calls `say` if `subject` is new, or for each time it has come up ten times as often as when it
    /// was last said, with how often that was.
    pub(crate) fn log(&mut self, key: &str, emit: impl FnOnce(u64)) {
        if self.counts.len() >= MAX_KEYS && !self.counts.contains_key(key) {
            self.counts.clear();
        }
        let count = self.counts.entry(key.to_owned()).or_default();
        *count += 1;
        if *count == 10_u64.pow(count.ilog10()) {
            emit(*count);
        }
    }
}

/// The latest error of each relay task that is currently failing. Any entry fails readiness.
#[derive(Clone, Default)]
pub(crate) struct TaskErrors(watch::Sender<BTreeMap<String, String>>);

impl TaskErrors {
    /// Sets the error of `task`, or clears it if `error` is `None`.
    pub(crate) fn set(&self, task: &str, error: Option<&Error>) {
        self.0.send_if_modified(|errors| match error {
            Some(error) => {
                errors.insert(task.to_owned(), error.to_string());
                true
            }
            None => errors.remove(task).is_some(),
        });
    }

    #[cfg(feature = "sidecar")]
    pub(crate) fn subscribe(&self) -> watch::Receiver<BTreeMap<String, String>> {
        self.0.subscribe()
    }
}

/// What of a text is the same each time that it is said: without numbers, ids, and what stands in braces, such as a command that the
/// server quotes with its time.
fn fingerprint(text: &str) -> String {
    let mut depth = 0_usize;
    let stripped = text.chars().filter(|&c| {
        match c {
            '{' => depth += 1,
            '}' => depth = depth.saturating_sub(1),
            _ => return depth == 0,
        }
        false
    });
    let stripped: String = stripped.collect();
    let words = stripped.split(|c: char| !c.is_alphanumeric() && !"-_".contains(c));
    let stable: Vec<&str> = words.filter(|word| !is_number(word)).collect();
    stable.join(" ")
}

/// Decimal with or without a unit, hexadecimal, or an id made of that.
fn is_number(word: &str) -> bool {
    let is_hex = |c: char| c.is_ascii_hexdigit() || c == '-';
    let has_digit = word.contains(|c: char| c.is_ascii_digit());
    word.starts_with(|c: char| c.is_ascii_digit()) || has_digit && word.chars().all(is_hex)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logs_at_powers_of_ten() {
        let mut throttle = LogThrottle::default();
        let mut logged = Vec::new();
        for _ in 0..1000 {
            throttle.log("x", |count| logged.push(count));
        }
        assert_eq!(logged, [1, 10, 100, 1000]);
    }

    #[test]
    fn fingerprint_ignores_variable_parts() {
        let error = |time: u32, id: &str| {
            format!(
                "on tea.pots_1: code 13 (Unauthorized): not authorized to execute command {{ update: {{ $set: {{}} }}, \
                 $clusterTime: {{ clusterTime: Timestamp({time}, 4), hash: BinData(0, {id}) }} }}, for {id} after {time}ms"
            )
        };
        let first = fingerprint(&error(1_797_499_241, "a07c7a5d-f449-4897"));
        assert_eq!(first, fingerprint(&error(1_797_499_242, "018431db-65d0")));
        assert!(first.contains("pots_1") && first.contains("not authorized"));
        assert_ne!(first, fingerprint("on tea.pots_2: code 13 (Unauthorized)"));
        assert_eq!(fingerprint("a list {that never ends"), "a list ");
    }

    #[test]
    fn key_count_is_bounded() {
        let mut throttle = LogThrottle::default();
        for key in 0..5000 {
            throttle.log(&key.to_string(), |_| {});
        }
        assert!(throttle.counts.len() <= MAX_KEYS);
    }
}
