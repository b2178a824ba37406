//! Port allocation for test servers.

use std::{
    net::TcpListener,
    sync::{LazyLock, Mutex},
};

use uuid::Uuid;

/// Below the ephemeral range, so that outgoing connections cannot take a stopped server's port.
const MIN_PORT: u16 = 20_000;
const MAX_PORT: u16 = 32_000;

/// Returns the first of `count` consecutive free ports.
///
/// This process hands out a port again only after it has gone through the whole range, so the
/// caller can bind it later.
pub fn allocate(count: u16) -> u16 {
    // A random offset keeps concurrent test processes apart.
    static NEXT: LazyLock<Mutex<u16>> = LazyLock::new(|| {
        let offset = Uuid::now_v7().as_u128() % u128::from(MAX_PORT - MIN_PORT);
        Mutex::new(MIN_PORT + offset as u16)
    });

    let mut next = NEXT.lock().expect("no panic during an earlier allocation");
    for _ in MIN_PORT..MAX_PORT {
        if *next + count > MAX_PORT {
            *next = MIN_PORT;
        }
        let first = *next;
        *next += count;
        if (first..*next).all(|port| TcpListener::bind(("127.0.0.1", port)).is_ok()) {
            return first;
        }
    }
    panic!("no {count} free ports between {MIN_PORT} and {MAX_PORT}");
}
