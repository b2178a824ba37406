//! What the tests of the broker put on it, and what they measure meanwhile.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use bson::{Document, doc};
use toa_outbox::Outbox;
use tokio::{sync::OnceCell, task::JoinHandle};

use crate::{
    fixture::{Fixture, is_soak},
    support::{Proxy, Rabbit},
};

/// The first in a normal run, the second in a long one.
pub fn soak_or<T>(normal: T, extended: T) -> T {
    if is_soak() { extended } else { normal }
}

/// Held by tests that measure time or memory, so that they do not measure each other.
pub async fn measurement_lock() -> tokio::sync::MutexGuard<'static, ()> {
    static LOCK: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    LOCK.lock().await
}

/// Whether this is a process that runs only this test, whose memory is therefore its own. If not, starts
/// one and sees it through.
pub fn run_isolated(test: &str) -> bool {
    const ISOLATED_ENV: &str = "TEST_IS_ALONE";
    if std::env::var_os(ISOLATED_ENV).is_some() {
        return true;
    }
    let mut command = std::process::Command::new(std::env::current_exe().unwrap());
    command
        .args([test, "--exact", "--nocapture"])
        .env(ISOLATED_ENV, "1");
    assert!(command.status().unwrap().success());
    false
}

/// A broker that tests may break, one after the other: whoever has it is the only one.
pub async fn exclusive_broker() -> tokio::sync::MutexGuard<'static, Rabbit> {
    static BROKER: OnceCell<tokio::sync::Mutex<Rabbit>> = OnceCell::const_new();
    let start = || async { tokio::sync::Mutex::new(Rabbit::start().await) };
    BROKER.get_or_init(start).await.lock().await
}

/// So many rows as a writer that died left them, due at once.
pub async fn seed(fixture: &Fixture, count: usize, state: impl Fn(usize) -> Document) {
    fixture
        .seed(count as i64, |row, index| {
            let event = row.get_document_mut("event").unwrap();
            event.insert("state", state(index as usize));
        })
        .await;
}

/// Where a cable begins, as a URI.
pub fn proxy_uri(proxy: &Proxy) -> String {
    format!("amqp://guest:guest@127.0.0.1:{}/%2f", proxy.port())
}

/// A state of about this many bytes.
pub fn padded(bytes: usize) -> Document {
    doc! { "pad": "x".repeat(bytes) }
}

/// Commits so many entities from several tasks; how long each commit took.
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

/// The median.
pub fn p50(mut latencies: Vec<Duration>) -> Duration {
    latencies.sort();
    latencies[latencies.len() / 2]
}

/// A task that beats on the runtime of the test, and the longest it was ever kept from it; beside it a
/// thread that does the same, and is only kept by the machine.
pub struct StallMonitor {
    runtime: Arc<AtomicU64>,
    thread: Arc<AtomicU64>,
    task: JoinHandle<()>,
}

const TICK: Duration = Duration::from_millis(10);

impl StallMonitor {
    pub fn start() -> Self {
        let (runtime, thread) = (Arc::<AtomicU64>::default(), Arc::<AtomicU64>::default());
        // How late a beat comes is what is measured: time is the subject of both.
        let max_stall = Arc::downgrade(&thread);
        std::thread::spawn(move || {
            while let Some(max_stall) = max_stall.upgrade() {
                let started = Instant::now();
                // How late a timer is: time is the subject, here and below.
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

    /// Of the runtime, and of the machine alone.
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
