//! Load generation and measurement helpers for the broker tests.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use bson::{Document, doc};
use test_support::{Proxy, Rabbit};
use toa_outbox::Outbox;
use tokio::{sync::OnceCell, task::JoinHandle};

use crate::library::fixture::{Fixture, is_soak};

/// Returns `extended` in a soak run, and `normal` otherwise.
pub fn soak_or<T>(normal: T, extended: T) -> T {
    if is_soak() { extended } else { normal }
}

/// Serializes tests that measure time or memory, so that they do not skew each other.
pub async fn measurement_lock() -> tokio::sync::MutexGuard<'static, ()> {
    static LOCK: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    LOCK.lock().await
}

/// Locks the broker reserved for tests that stop, block or otherwise disrupt it.
pub async fn exclusive_broker() -> tokio::sync::MutexGuard<'static, Rabbit> {
    static BROKER: OnceCell<tokio::sync::Mutex<Rabbit>> = OnceCell::const_new();
    let start = || async { tokio::sync::Mutex::new(Rabbit::start().await) };
    BROKER.get_or_init(start).await.lock().await
}

/// Inserts `count` due rows with the given states, bypassing the commit hook.
pub async fn seed(fixture: &Fixture, count: usize, state: impl Fn(usize) -> Document) {
    fixture
        .seed(count as i64, |row, index| {
            let event = row.get_document_mut("event").unwrap();
            event.insert("state", state(index as usize));
        })
        .await;
}

/// Returns the AMQP URI that connects through `proxy`.
pub fn proxy_uri(proxy: &Proxy) -> String {
    format!("amqp://guest:guest@127.0.0.1:{}/%2f", proxy.port())
}

/// Returns an entity state of about `bytes` bytes.
pub fn padded(bytes: usize) -> Document {
    doc! { "pad": "x".repeat(bytes) }
}

/// Creates `count` entities, eight at a time, and returns the latency of each commit.
pub async fn commit(
    outbox: &Outbox,
    count: usize,
    state: impl Fn(usize) -> Document,
) -> Vec<Duration> {
    use futures::{StreamExt, stream};
    stream::iter((0..count).map(|index| (index, state(index))))
        .map(|(_, state)| async move {
            let started = Instant::now();
            outbox.create(state, doc! {}).await.unwrap();
            started.elapsed()
        })
        .buffer_unordered(8)
        .collect()
        .await
}

pub fn p50(mut latencies: Vec<Duration>) -> Duration {
    latencies.sort();
    latencies[latencies.len() / 2]
}

/// Measures the longest timer delay on the test's runtime. An OS thread measures the same as a
/// baseline, to tell a blocked runtime from a busy machine.
pub struct StallMonitor {
    runtime: Arc<AtomicU64>,
    thread: Arc<AtomicU64>,
    task: JoinHandle<()>,
}

const TICK: Duration = Duration::from_millis(10);

impl StallMonitor {
    pub fn start() -> Self {
        let (runtime, thread) = (Arc::<AtomicU64>::default(), Arc::<AtomicU64>::default());
        let max_stall = Arc::downgrade(&thread);
        std::thread::spawn(move || {
            while let Some(max_stall) = max_stall.upgrade() {
                let started = Instant::now();
                std::thread::sleep(TICK);
                max_stall.fetch_max(lag_millis(started), Relaxed);
            }
        });
        let max_stall = runtime.clone();
        let task = tokio::spawn(async move {
            loop {
                let started = Instant::now();
                tokio::time::sleep(TICK).await;
                max_stall.fetch_max(lag_millis(started), Relaxed);
            }
        });
        Self {
            runtime,
            thread,
            task,
        }
    }

    /// Returns the longest stalls of the runtime and of the baseline thread.
    pub fn max_stalls(&self) -> (Duration, Duration) {
        let millis = |stall: &AtomicU64| Duration::from_millis(stall.load(Relaxed));
        (millis(&self.runtime), millis(&self.thread))
    }
}

fn lag_millis(started: Instant) -> u64 {
    started.elapsed().saturating_sub(TICK).as_millis() as u64
}

impl Drop for StallMonitor {
    fn drop(&mut self) {
        self.task.abort();
    }
}
