//! Port allocation for test servers.

use std::{
    net::TcpListener,
    sync::{
        LazyLock,
        atomic::{AtomicU16, Ordering},
    },
};

use uuid::Uuid;

/// Below the ephemeral range, so that outgoing connections cannot take a stopped server's port.
const MIN_PORT: u16 = 20_000;
const MAX_PORT: u16 = 32_000;

/// Returns the first of `count` consecutive free ports that this process has not used yet.
pub fn allocate(count: u16) -> u16 {
    // A random offset keeps concurrent test processes apart.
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
