//! An unrelated application on the same server and pooler, which the relays must not harm.
//!
//! Each of its workers keeps one note in a table of its own. In every round it checks that the
//! table holds exactly that note and that its session settings are those from before the relays
//! started, and then replaces the note. Every few rounds it opens a new connection. An error fails
//! the test, unless the round overlaps an [outage](Bystander::excuse) of the database.

mod mongo;
mod sql;

use std::{
    collections::BTreeSet,
    error::Error,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};

use test_support::sql::TestDatabase;
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

/// On a SQL store, each of up to two workers opens its next connection before it closes the last.
pub const MAX_CONNECTIONS: usize = 4;

const INTERVAL: Duration = Duration::from_millis(200);
const ROUNDS_PER_CONNECTION: usize = 5;

/// Well above the time for which a frozen relay holds SQLite's write lock.
const ROUND_TIMEOUT: Duration = Duration::from_secs(30);

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

/// Session settings, as `name=value`.
type Settings = BTreeSet<String>;

/// What a worker finds at the start of a round.
struct Observation {
    settings: Settings,
    notes: Vec<String>,
}

/// One worker's access to its table or collection.
trait Account: Send + Sync + 'static {
    type Session: Send;

    fn name(&self) -> &str;

    fn connect(&self) -> impl Future<Output = Result<Self::Session>> + Send;

    /// Reads the settings and the notes, and then replaces the notes with `note`.
    fn exchange(
        &self,
        session: &mut Self::Session,
        note: &str,
    ) -> impl Future<Output = Result<Observation>> + Send;

    fn close(session: Self::Session) -> impl Future<Output = Result<()>> + Send;
}

#[derive(Default)]
pub struct Bystander {
    /// The URLs with which the workers connect to a SQL store.
    pub urls: Vec<String>,
    /// Incremented at the start and at the end of each outage, so it is odd during one.
    epoch: Arc<AtomicU64>,
    stop: CancellationToken,
    workers: JoinSet<()>,
}

impl Bystander {
    /// Starts on a MongoDB without authentication, where it has its own database but no role.
    pub async fn mongo(uri: String) -> Self {
        let mut bystander = Self::default();
        bystander.spawn(mongo::Login { uri }).await;
        bystander
    }

    /// Creates its tables and role in `database`, and connects to it at the address of `url`.
    pub async fn sql(database: &TestDatabase, url: &str) -> Self {
        let mut bystander = Self::default();
        for login in sql::install(database, url).await {
            bystander.urls.push(login.url.clone());
            bystander.spawn(login).await;
        }
        bystander
    }

    async fn spawn(&mut self, account: impl Account) {
        let worker = Worker::start(account).await;
        self.workers
            .spawn(worker.run(self.epoch.clone(), self.stop.clone()));
    }

    /// Tolerates errors while `outage` runs. Wrong data or settings are never tolerated.
    pub async fn excuse<T>(&self, outage: impl Future<Output = T>) -> T {
        self.epoch.fetch_add(1, SeqCst);
        let output = outage.await;
        self.epoch.fetch_add(1, SeqCst);
        output
    }

    /// Panics if a worker has been harmed.
    pub fn assert_unharmed(&mut self) {
        if let Some(result) = self.workers.try_join_next() {
            result.expect("the bystander should be unharmed");
        }
    }

    /// Runs a last round, and panics if a worker has been harmed.
    pub async fn stop(&mut self) {
        self.stop.cancel();
        while let Some(result) = self.workers.join_next().await {
            result.expect("the bystander should be unharmed");
        }
    }
}

struct Worker<A: Account> {
    account: A,
    session: Option<A::Session>,
    settings: Settings,
    /// The last acknowledged note, followed by the later ones whose outcome is unknown.
    candidates: Vec<String>,
}

impl<A: Account> Worker<A> {
    /// Writes the first note and records the settings.
    async fn start(account: A) -> Self {
        let mut session = account.connect().await.unwrap();
        let first = account.exchange(&mut session, &note(0)).await.unwrap();
        Self {
            account,
            session: Some(session),
            settings: first.settings,
            candidates: vec![note(0)],
        }
    }

    async fn run(mut self, epoch: Arc<AtomicU64>, stop: CancellationToken) {
        let name = self.account.name().to_owned();
        let (mut previous_epoch, mut excused) = (0, 0);
        for round in 1.. {
            let (is_last, start_epoch) = (stop.is_cancelled(), epoch.load(SeqCst));
            if start_epoch != previous_epoch {
                // The connection may be dead, or lead to a former primary.
                self.session = None;
                previous_epoch = start_epoch;
            }
            let result = timeout(ROUND_TIMEOUT, self.round(round)).await;
            if let Err(error) = result.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                let is_outage = !start_epoch.is_multiple_of(2) || epoch.load(SeqCst) != start_epoch;
                assert!(is_outage, "{name} failed while the server was up: {error}");
                self.session = None;
                excused += 1;
            }
            if is_last {
                return println!("{name}: {round} rounds, of which {excused} failed in an outage");
            }
            // Limits the load.
            sleep(INTERVAL).await;
        }
    }

    async fn round(&mut self, round: usize) -> Result<()> {
        let session = match self.session.take() {
            Some(session) if !round.is_multiple_of(ROUNDS_PER_CONNECTION) => session,
            old => {
                let new = self.account.connect().await?;
                if let Some(old) = old {
                    A::close(old).await?;
                }
                new
            }
        };
        let (session, note) = (self.session.insert(session), note(round));
        self.candidates.push(note.clone());
        let Observation { settings, notes } = self.account.exchange(session, &note).await?;

        let name = self.account.name();
        let changed = Vec::from_iter(settings.symmetric_difference(&self.settings));
        assert!(changed.is_empty(), "{name} has new settings: {changed:?}");
        self.candidates.pop();
        assert!(
            matches!(&notes[..], [only] if self.candidates.contains(only)),
            "{name} found {notes:?} instead of one of {:?}",
            self.candidates
        );
        self.candidates = vec![note];
        Ok(())
    }
}

/// Returns a text that only a Unicode connection preserves.
fn note(round: usize) -> String {
    format!("thé 🫖 {round}")
}
