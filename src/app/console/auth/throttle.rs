//! Limits the number of wrong tokens that a client address can try.

use std::{
    collections::{HashMap, HashSet},
    hash::{BuildHasher, RandomState},
    net::{IpAddr, Ipv6Addr},
    time::{Duration, Instant},
};

pub(super) const WINDOW: Duration = Duration::from_secs(60);

/// The number of distinct wrong tokens per client and window. Repeats are not guesses, so a script
/// with an outdated token does not block the other users of its address.
const MAX_FAILURES: usize = 10;

/// Bounds the table. Further failing clients share one limit.
const MAX_CLIENTS: usize = 1024;

#[derive(Default)]
pub(super) struct Throttle {
    window_start: Option<Instant>,
    /// Hashes of the wrong tokens in this window. `None` is the key of the shared limit.
    failures: HashMap<Option<IpAddr>, HashSet<u64>>,
    hasher: RandomState,
}

impl Throttle {
    pub(super) fn is_blocked(&mut self, client: IpAddr, now: Instant) -> bool {
        if self.window_start.is_none_or(|start| now >= start + WINDOW) {
            self.failures.clear();
            self.window_start = None;
        }

        let failures = self.failures.get(&self.key(client));
        failures.is_some_and(|failures| failures.len() >= MAX_FAILURES)
    }

    /// Counts a wrong token. Returns `false` if it is a repeat or the client is already blocked.
    pub(super) fn record_failure(&mut self, client: IpAddr, token: &str, now: Instant) -> bool {
        if self.is_blocked(client, now) {
            return false;
        }

        self.window_start.get_or_insert(now);
        let key = self.key(client);
        let hash = self.hasher.hash_one(token);
        self.failures.entry(key).or_default().insert(hash)
    }

    /// Returns the key under which the failures of `client` count.
    fn key(&self, client: IpAddr) -> Option<IpAddr> {
        let network = match client.to_canonical() {
            // One host usually controls a whole /64.
            IpAddr::V6(ip) => IpAddr::V6(Ipv6Addr::from_bits(ip.to_bits() & (u128::MAX << 64))),
            ip @ IpAddr::V4(_) => ip,
        };

        let is_tracked = self.failures.contains_key(&Some(network));
        (is_tracked || self.failures.len() < MAX_CLIENTS).then_some(network)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distinct_failures_block_one_network_for_one_window() {
        let mut throttle = Throttle::default();
        let now = Instant::now();
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let client = ip("2001:db8::1");

        for attempt in 0..100 {
            assert_eq!(throttle.record_failure(client, "old", now), attempt == 0);
        }
        for guess in 1..MAX_FAILURES {
            assert!(throttle.record_failure(client, &guess.to_string(), now));
        }

        assert!(throttle.is_blocked(ip("2001:db8::2"), now));
        assert!(!throttle.is_blocked(ip("2001:db8:0:1::1"), now));
        assert!(!throttle.is_blocked(client, now + WINDOW));
    }

    #[test]
    fn memory_is_bounded() {
        let mut throttle = Throttle::default();
        let now = Instant::now();

        for number in 0..3000_u32 {
            let client = IpAddr::from(number.to_be_bytes());
            throttle.record_failure(client, &number.to_string(), now);
        }

        assert_eq!(throttle.failures.len(), MAX_CLIENTS + 1);
        assert!(throttle.is_blocked(IpAddr::from([203, 0, 113, 7]), now));
    }
}
