//! A service that writes and relays with the library. It runs in a copy of the test binary, so that
//! it can be killed.
//!
//! It stops writing at the first line on its stdin, and exits when stdin is closed. It appends the
//! outcome of each transaction to a journal that outlives it: `committed JOB` or `rolled-back JOB`.
//! A job without an entry may or may not have committed.

use std::{
    env,
    fs::{self, File},
    io::{self, Write},
    os::unix::process::ExitStatusExt,
    path::Path,
    process::Stdio,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
    time::Duration,
};

use bson::doc;
use mongodb::{Client, options::ReturnDocument};
use rand::{Rng, SeedableRng, rngs::StdRng};
use rustix::process::Signal;
use test_support::{TIMEOUT, child_test, eventually, unique};
use toa_outbox::{Error, Event, Outbox, Transaction};
use tokio::{
    io::AsyncWriteExt,
    process::{Child, Command},
    runtime::Runtime,
    time::sleep,
};

use crate::sharding::app::{self, App, Hook};

/// The outbox of `pots` is sharded, and that of `cups` is not.
pub const HOOKS: [Hook; 3] = [
    Hook::new("unordered", "pots", "none"),
    Hook::new("key", "pots", "key"),
    Hook::new("commit", "cups", "commit"),
];

const WRITERS: u64 = 3;
const KEYS: u32 = 24;

pub struct Service(Child);

impl Service {
    pub fn spawn(app: &App, journal: &Path, seed: u64) -> Self {
        let mut command = Command::from(child_test("sharding::service::child_process"));
        command
            .env("SERVICE_MONGODB", &app.url)
            .env("SERVICE_WEBHOOK", app.hook.url(""))
            .env("SERVICE_JOURNAL", journal)
            .env("SEED", seed.to_string())
            .env("NO_PROXY", "127.0.0.1")
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .kill_on_drop(true);
        Self(command.spawn().unwrap())
    }

    /// Sends SIGKILL, and asserts that the service was still running.
    pub async fn kill(&mut self) {
        self.0.start_kill().unwrap();
        let status = self.0.wait().await.unwrap();
        assert_eq!(status.signal(), Some(Signal::KILL.as_raw()));
    }

    /// Waits until the last transaction has ended. The relay keeps running.
    pub async fn stop_writing(&mut self, journal: &Path) {
        let stdin = self.0.stdin.as_mut().unwrap();
        stdin.write_all(b"stop\n").await.unwrap();
        eventually(TIMEOUT * 2, "the writers stop", async || {
            !jobs(journal, "stopped").is_empty()
        })
        .await;
    }
}

/// Returns the jobs that have `outcome` in the journal.
pub fn jobs(journal: &Path, outcome: &str) -> Vec<String> {
    let text = fs::read_to_string(journal).unwrap();
    let jobs = text.lines().filter_map(|line| line.strip_prefix(outcome));
    jobs.map(|job| job.trim().to_owned()).collect()
}

#[test]
#[ignore = "the entry point of a child process"]
fn child_process() {
    let uri = env::var("SERVICE_MONGODB").unwrap();
    let url = env::var("SERVICE_WEBHOOK").unwrap();
    let path = env::var("SERVICE_JOURNAL").unwrap();
    let journal = File::options().append(true).open(path).unwrap();
    // One write per line keeps the lines of concurrent writers apart.
    let record = &|line: String| (&journal).write_all(line.as_bytes()).unwrap();

    static IS_STOPPING: AtomicBool = AtomicBool::new(false);
    let stdin = thread::spawn(|| {
        for _ in io::stdin().lines() {
            IS_STOPPING.store(true, Relaxed);
        }
        std::process::exit(0);
    });

    let runtime = &Runtime::new().unwrap();
    let (pots, cups) = &runtime.block_on(async {
        let client = Client::with_uri_str(&uri).await.unwrap();
        let database = client.default_database().unwrap();
        let pots = app::open(&database, "pots", &HOOKS, &url).await;
        let cups = app::open(&database, "cups", &HOOKS, &url).await;
        (pots.unwrap(), cups.unwrap())
    });
    thread::scope(|scope| {
        for writer in 0..WRITERS {
            let mut rng = StdRng::seed_from_u64(test_support::seed() * WRITERS + writer);
            scope.spawn(move || {
                while !IS_STOPPING.load(Relaxed) {
                    if let Some(entry) = runtime.block_on(run_job(pots, cups, &mut rng)) {
                        record(entry);
                    }
                }
            });
        }
    });
    record("stopped\n".to_owned());
    stdin.join().unwrap();
}

/// Runs one transaction, and returns its journal entry if the outcome is known.
///
/// The entity's version gives each event of `pots` a `position` in the commit order of its key,
/// independently of the outbox's sequence numbers.
async fn run_job(pots: &Outbox, cups: &Outbox, rng: &mut StdRng) -> Option<String> {
    let job = unique("job");
    let key = format!("pot{}", rng.random_range(0..KEYS));
    let should_roll_back = rng.random_ratio(1, 5);
    // Limits the load, and varies how the writers interleave.
    sleep(Duration::from_millis(rng.random_range(0..200))).await;

    let (name, cups) = (job.clone(), cups.clone());
    let body = async move |tx: &mut Transaction| -> Result<(), Error> {
        let entities = tx.entities();
        let pot = entities
            .find_one_and_update(doc! { "_id": &key }, doc! { "$inc": { "version": 1_i64 } })
            .upsert(true)
            .return_document(ReturnDocument::After)
            .session(tx.session())
            .await?;
        let version = pot.unwrap().get_i64("version").unwrap();
        for position in [version * 2, version * 2 + 1] {
            let payload = doc! { "job": &name, "position": position };
            tx.emit(Event::named("filled", payload).key(key.as_str()))
                .await?;
        }
        let poured = Event::named("poured", doc! { "job": &name });
        tx.emit_to(&cups, poured).await?;
        if should_roll_back {
            return Err(Error::abort("rollback"));
        }
        Ok(())
    };
    match pots.transaction(body).await {
        Ok(()) => Some(format!("committed {job}\n")),
        Err(_) if should_roll_back => Some(format!("rolled-back {job}\n")),
        Err(error) => {
            eprintln!("{job} failed: {error}");
            None
        }
    }
}
