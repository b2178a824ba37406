//! The course of a storm: the servers, the replicas, the receivers and the writers, and what must hold in the end.

use std::{collections::BTreeMap, time::Duration};

use bson::{Document, doc};
use mongodb::{Client, Collection, Database};
use serde_json::Value;
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use crate::{
    receivers::{Arrival, Files, HOOK, Message, Queue, Webhook},
    record::{LABELS, Record, counted},
    replica::{Addresses, PATIENCE, REPLICAS, Replica, Serves},
    support::{Commits, Rabbit, ReplicaSet, eventually},
    writers::{ENTITIES, ROWS, Writers},
};

/// Within which everything has arrived after the last fault.
const MINUTE: Duration = Duration::from_secs(60);

/// How many messages are told of where many are wrong.
const FEW: usize = 3;

pub fn is_long() -> bool {
    std::env::var_os("SOAK").is_some()
}

pub struct Servers {
    mongodb: ReplicaSet,
    brokers: Vec<Rabbit>,
}

impl Servers {
    pub async fn single() -> Self {
        let (mongodb, broker) = tokio::join!(ReplicaSet::start(1), Rabbit::start());
        Self {
            mongodb,
            brokers: vec![broker],
        }
    }

    pub async fn of_three() -> Self {
        let (mongodb, brokers) = tokio::join!(ReplicaSet::start(3), Rabbit::cluster(3));
        Self { mongodb, brokers }
    }
}

/// What faults can strike, and who writes down what becomes of it.
pub struct Stage {
    pub seed: u64,
    pub mongodb: ReplicaSet,
    pub brokers: Vec<Rabbit>,
    pub webhook: Webhook,
    pub replicas: Vec<Replica>,
    /// Those that lack something which others have.
    pub lesser: Vec<usize>,
    /// The labels that each knows.
    known: [&'static [&'static str]; REPLICAS],
    database: Database,
    queue: Queue,
    files: Files,
    folder: TempDir,
}

impl Stage {
    pub async fn new(servers: Servers, serve: [Serves; REPLICAS]) -> Self {
        let seed = match std::env::var("SEED") {
            Ok(seed) => seed.parse().expect("SEED is a number"),
            Err(_) => rand::random_range(0..1_000_000),
        };
        println!("SEED={seed}");
        let Servers { mongodb, brokers } = servers;
        let webhook = Webhook::start(seed).await;
        let at = Addresses {
            mongodb: mongodb.uri().replace("/?", "/storm?"),
            amqp: brokers.iter().map(Rabbit::uri).collect(),
            webhook: webhook.server.url("/"),
        };
        let client = Client::with_uri_str(&at.mongodb).await.unwrap();
        let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let replicas = ["a", "b", "c"].into_iter().zip(serve);
        let replicas =
            replicas.map(|(name, serves)| Replica::new(name, folder.path(), serves, &at));
        let replicas: Vec<Replica> = replicas.collect();
        let is_lesser = |serves: &Serves| serves.labels.len() < LABELS.len() || !serves.has_hook;
        Self {
            seed,
            mongodb,
            brokers,
            webhook,
            lesser: (0..REPLICAS)
                .filter(|&number| is_lesser(&serve[number]))
                .collect(),
            known: serve.map(|serves| serves.labels),
            database: client.database("storm"),
            queue: Queue::bind(&at.amqp, &LABELS.map(|label| format!("tea.pots.{label}"))).await,
            files: Files::follow(replicas.iter().map(Replica::file).collect()),
            replicas,
            folder,
        }
    }

    pub async fn storm(mut self) {
        for collection in [ENTITIES, ROWS] {
            self.database.create_collection(collection).await.unwrap();
        }
        self.replicas.iter_mut().for_each(Replica::start);
        for replica in &self.replicas {
            replica.owns_lanes().await;
        }
        let commits = Commits::of(&self.rows()).await;
        let writers = Writers::start(&self.database, self.seed);
        let strikes = self.strike_all(if is_long() { 10 } else { 1 }).await;
        let over = Instant::now();
        self.webhook.be_good();
        let written = writers.stop().await;
        let count = self.rows().count_documents(doc! {}).await.unwrap();
        let count = usize::try_from(count).unwrap();
        let order = commits.all(count, PATIENCE).await;
        let mut record = Record::new(written, order, strikes, self.known);
        println!("{count} rows");

        self.all_arrive(&mut record, over + MINUTE).await;
        println!(
            "all have arrived {:.1?} after the last fault",
            over.elapsed()
        );
        eventually(PATIENCE, "every row is marked", async || {
            let unpublished = doc! { "published": false };
            self.rows().count_documents(unpublished).await.unwrap() == 0
        })
        .await;
        self.only_poison_is_dead(&record).await;
        for replica in &mut self.replicas {
            replica.stop().await;
        }
        record.arrivals = self.arrivals().await;
        for (what, messages) in [
            ("never committed", record.made_up()),
            ("repeated without a fault", record.repeated()),
            ("not in the order of the commits", record.misplaced()),
        ] {
            self.none(&record, what, messages).await;
        }
    }

    fn rows(&self) -> Collection<Document> {
        self.database.collection(ROWS)
    }

    /// What the receivers have so far.
    async fn arrivals(&self) -> Vec<Arrival> {
        let mut arrivals = self.queue.read(&self.brokers[0].uri()).await;
        arrivals.extend(self.webhook.taken());
        arrivals.extend(self.files.lines());
        arrivals
    }

    async fn all_arrive(&self, record: &mut Record, until: Instant) {
        let mut told = BTreeMap::new();
        loop {
            record.arrivals = self.arrivals().await;
            let missing = record.missing();
            if missing.is_empty() {
                return;
            }
            let counts = counted(&missing);
            if counts != told {
                println!("to come: {counts:?}");
                told = counts;
            }
            if Instant::now() > until {
                self.none(record, "missing", missing).await;
            }
            // The queue is read anew each time.
            sleep(Duration::from_secs(1)).await;
        }
    }

    /// What the webhook rejects is given up, and nothing else.
    async fn only_poison_is_dead(&self, record: &Record) {
        let poison = record.rejected();
        let until = Instant::now() + PATIENCE;
        let mut dead = self.dead().await;
        while dead != poison && Instant::now() < until {
            dead = self.dead().await;
        }
        let (rejected, wrong) = dead.into_iter().partition(|one| poison.contains(one));
        self.none(record, "dead without being rejected", wrong)
            .await;
        let alive = poison.into_iter().filter(|one| !rejected.contains(one));
        self.none(record, "rejected without being dead", alive.collect())
            .await;
    }

    async fn dead(&self) -> Vec<Message> {
        let list = ["list", "--state", "dead", "--json", "--limit", "0"];
        let listed = self.replicas[0].operate(&list).await;
        let dead = listed.lines().flat_map(|line| {
            let row: Value = serde_json::from_str(line).unwrap();
            let text = |value: &Value| value.as_str().unwrap().to_owned();
            let letters = row["dead"].as_array().unwrap().iter().map(|letter| {
                assert_eq!(letter["sink"], HOOK, "{row}");
                (HOOK, text(&row["id"]), text(&letter["label"]))
            });
            letters.collect::<Vec<_>>()
        });
        let mut dead: Vec<Message> = dead.collect();
        dead.sort();
        dead
    }

    /// Panics with the stories of some of these messages, if there are any.
    async fn none(&self, record: &Record, what: &str, messages: Vec<Message>) {
        if messages.is_empty() {
            return;
        }
        let mut stories = String::new();
        for message in messages.iter().take(FEW) {
            stories += &record.story(message, &self.replicas).await;
        }
        let counts = counted(&messages);
        panic!("{what}: {counts:?}; SEED={}\n{stories}", self.seed);
    }
}

impl Drop for Stage {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.folder.disable_cleanup(true);
            println!(
                "the logs of the replicas are in {}",
                self.folder.path().display()
            );
        }
    }
}
