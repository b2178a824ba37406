//! Port allocation for test servers.

use std::{env, fs::File, net::TcpListener, os::unix::fs::FileExt};

use rustix::process::getuid;

/// Below the ephemeral range, so that outgoing connections cannot take a stopped server's port.
const MIN_PORT: u16 = 20_000;
const MAX_PORT: u16 = 32_000;

/// Returns the first of `count` consecutive free ports.
///
/// All test processes of a user share a counter file, and cycle through the range. A port is only
/// reused after all the others, so the caller can bind it later.
pub fn allocate(count: u16) -> u16 {
    let path = env::temp_dir().join(format!("toa-outbox-test-ports-{}", getuid().as_raw()));
    let counter = File::options()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(path)
        .expect("the port counter");
    counter.lock().expect("a lock");

    let mut bytes = [0; 2];
    let mut next = match counter.read_exact_at(&mut bytes, 0) {
        Ok(()) => u16::from_ne_bytes(bytes),
        Err(_) => rand::random_range(MIN_PORT..MAX_PORT),
    };

    for _ in MIN_PORT..MAX_PORT {
        let is_in_range = (MIN_PORT..=MAX_PORT - count).contains(&next);
        let first = if is_in_range { next } else { MIN_PORT };
        next = first + count;

        if (first..next).all(|port| TcpListener::bind(("127.0.0.1", port)).is_ok()) {
            let result = counter.write_all_at(&next.to_ne_bytes(), 0);
            result.expect("a writable port counter");
            return first;
        }
    }

    panic!("no {count} free ports between {MIN_PORT} and {MAX_PORT}");
}
