//! Ports for private servers.

use std::net::TcpListener;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU16, Ordering};

use uuid::Uuid;

/// Below the range that outgoing connections take theirs from: a server that is down for a while
/// must find its port free when it comes back.
const MIN_PORT: u16 = 20_000;
const MAX_PORT: u16 = 32_000;

/// The first of `count` free ports in a row. None is given out twice by one process.
pub fn allocate(count: u16) -> u16 {
    // Processes that start together begin at different places.
    static NEXT: LazyLock<AtomicU16> = LazyLock::new(|| {
        let random = Uuid::now_v7().as_u128() % u128::from(MAX_PORT - MIN_PORT);
        AtomicU16::new(random as u16)
    });

    for _ in MIN_PORT..MAX_PORT {
        let first =
            MIN_PORT + NEXT.fetch_add(count, Ordering::Relaxed) % (MAX_PORT - MIN_PORT - count);
        if (first..first + count).all(|port| TcpListener::bind(("127.0.0.1", port)).is_ok()) {
            return first;
        }
    }
    panic!("no {count} free ports between {MIN_PORT} and {MAX_PORT}");
}
