//! Detects messages that do not move although `status` finds no fault with their sink.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use serde_json::Value;

use crate::lifecycle::{cli::text, receiver::MessageKey};

pub const MAX_STALL: Duration = Duration::from_secs(90);

/// Since when each message has been waiting for a healthy sink.
#[derive(Default)]
pub struct Stalls(HashMap<MessageKey, Instant>);

impl Stalls {
    /// Takes every message that is due and undelivered, with its sink's line of `status`.
    pub fn observe<'a>(
        &mut self,
        due: impl IntoIterator<Item = (&'a MessageKey, &'a Value)>,
        now: Instant,
    ) {
        // A lagging sink is one that has a backlog but no failure, so it must make progress too.
        let is_healthy = |line| matches!(text(line, "state"), "healthy" | "idle" | "lagging");
        let waiting = due.into_iter().filter(|(_, line)| is_healthy(line));
        let since = |key| self.0.get(key).copied().unwrap_or(now);
        self.0 = waiting.map(|(key, _)| (key.clone(), since(key))).collect();
    }

    pub fn is_stalled(&self, key: &MessageKey, now: Instant) -> bool {
        let since = self.0.get(key);
        since.is_some_and(|&since| now >= since + MAX_STALL)
    }

    /// Returns `true` if a message may still turn out to be stalled.
    pub fn is_undecided(&self, now: Instant) -> bool {
        self.0.keys().any(|key| !self.is_stalled(key, now))
    }
}

mod tests {
    use serde_json::json;

    use super::*;

    /// Returns the stalled events after these observations of seconds, sink state and due events.
    fn stalled(observations: &[(u64, &str, &[usize])]) -> Vec<usize> {
        let key = |serial| ("hook".to_owned(), serial, "placed".to_owned());
        let (mut stalls, started) = (Stalls::default(), Instant::now());
        let mut now = started;
        for &(secs, state, serials) in observations {
            let keys = Vec::from_iter(serials.iter().copied().map(key));
            let line = json!({ "state": state });
            now = started + Duration::from_secs(secs);
            stalls.observe(keys.iter().map(|key| (key, &line)), now);
        }
        Vec::from_iter((0..10).filter(|&serial| stalls.is_stalled(&key(serial), now)))
    }

    #[test]
    fn message_stalls_after_90_seconds() {
        let after = |secs, state| stalled(&[(0, "healthy", &[1]), (secs, state, &[1])]);
        assert!(after(89, "healthy").is_empty());
        assert_eq!(after(90, "healthy"), [1]);
        assert_eq!(after(90, "lagging"), [1]);
    }

    #[test]
    fn progress_of_other_messages_hides_no_stall() {
        let observations = [(0, "healthy", &[1, 2][..]), (90, "healthy", &[1, 3])];
        assert_eq!(stalled(&observations), [1]);
    }

    #[test]
    fn reported_fault_restarts_the_clock() {
        for state in ["degraded", "down", "paused"] {
            let observations = [
                (0, "healthy"),
                (45, state),
                (50, "healthy"),
                (90, "healthy"),
            ];
            assert!(stalled(&observations.map(|(secs, it)| (secs, it, &[1][..]))).is_empty());
        }
    }
}
