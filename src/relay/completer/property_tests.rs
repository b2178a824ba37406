//! Replicas that settle the same rows at random, with the real settler and a real server.
//!
//! Their updates arrive late, some long after the registry was read, and some twice. Sinks accept, fail and reject; operators replay
//! and discard; a sink is registered while rows are written. At the end each row is held against what the sinks were really given.
//!
//! `STORM=60 SEED=7 cargo test --lib storm -- --nocapture` runs for a minute, with another order of things.

use std::{
    collections::{HashMap, HashSet},
    sync::{
        Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
};

use bson::{Bson, Document, doc};
use futures::{TryStreamExt, future::join_all};
use mongodb::{Collection, Database};
use rand::{Rng, SeedableRng, rngs::StdRng, seq::IndexedRandom};

use super::*;
use crate::{
    model::{retry::SinkOptions, row::Row},
    relay::in_flight::BroughtBy,
    routing::{component::Component, label::Label},
    store::{
        Attempt, Dead, FRESH, Owes,
        registry::{GRACE, Registry},
        state::{self, Transition},
    },
    support::{ReplicaSet, unique},
};

const ROWS: &str = "pots_outbox";
const REPLICAS: u64 = 5;

/// What is wrong on purpose, to see that the test finds it.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Defect {
    None,
    /// The server does not ask when the registry was read.
    NoTimeCheck,
    /// A failure counts whatever attempt the route is at.
    NoAttempts,
}

/// What happened, by the sinks and operators themselves.
#[derive(Default)]
struct Records {
    accepted: HashSet<(String, RouteId)>,
    discarded: HashSet<(String, RouteId)>,
    /// When each attempt began.
    began: HashMap<u64, Instant>,
    /// When each row and route was replayed last.
    replayed: HashMap<(String, RouteId), Instant>,
    /// When each row was written.
    made: Vec<(String, Instant)>,
    /// From when on every row owes the new route.
    is_registered: Option<Instant>,
    wrong: HashMap<&'static str, Vec<String>>,
}

impl Records {
    fn wrong(&mut self, what: &'static str, example: impl ToString) {
        self.wrong
            .entry(what)
            .or_default()
            .push(example.to_string());
    }
}

struct Stage {
    database: Database,
    records: Mutex<Records>,
    attempts: AtomicU64,
    stop: AtomicBool,
    is_frozen: AtomicBool,
    defect: Defect,
}

/// What carries updates to the server: late, and some of them once more.
fn network(defect: Defect, rows: Collection<Document>, seed: u64) -> crate::store::Carry {
    let rng = Arc::new(Mutex::new(StdRng::seed_from_u64(seed)));
    Arc::new(move |transition: Transition| {
        let (rows, rng) = (rows.clone(), rng.clone());
        Box::pin(async move {
            let transition = spoiled(transition, defect);
            let (delay, copy) = {
                let mut rng = rng.lock().unwrap();
                let is_frozen = rng.random_bool(0.03);
                let longest = if is_frozen { 4.0 } else { 0.05 };
                let copy = rng.random_bool(0.15).then(|| rng.random_range(0.0..2.0));
                (FRESH.mul_f64(rng.random_range(0.0..longest)), copy)
            };
            if let Some(late) = copy {
                let copy = transition.clone();
                tokio::spawn(async move {
                    tokio::time::sleep(FRESH.mul_f64(late)).await;
                    let _ = copy.on(&rows).await;
                });
            }
            tokio::time::sleep(delay).await;
            transition
        })
    })
}

fn spoiled(mut transition: Transition, defect: Defect) -> Transition {
    match defect {
        Defect::None => {}
        Defect::NoTimeCheck => drop(transition.filter_mut().remove("$expr")),
        Defect::NoAttempts => transition.update_mut().iter_mut().for_each(|stage| {
            let loose = loosened(Bson::from(stage.clone()));
            *stage = loose.as_document().cloned().unwrap_or_default();
        }),
    }
    transition
}

/// Every comparison of `replays` and `attempts` holds.
fn loosened(value: Bson) -> Bson {
    let is_number = |compared: &Bson| {
        let first = compared.as_array().and_then(|both| both.first());
        first.is_some_and(|first| {
            first.to_string().contains("$$this.replays")
                || first.to_string().contains("$$this.attempts")
        })
    };
    match value {
        Bson::Document(document) if document.get("$eq").is_some_and(is_number) => true.into(),
        Bson::Document(document) => {
            let fields = document
                .into_iter()
                .map(|(key, value)| (key, loosened(value)));
            Bson::Document(fields.collect())
        }
        Bson::Array(values) => values.into_iter().map(loosened).collect::<Vec<_>>().into(),
        other => other,
    }
}

fn routes(sinks: &[&str]) -> Routes {
    let pots = Component::new("storm", "pots").labels([Label::created(), Label::sync()]);
    let mut routes = pots.routes(Some(&[])).unwrap();
    for sink in sinks {
        let all = pots.routes_to(&(*sink).into(), &["*".into()]);
        routes.all.extend(all);
    }
    routes
}

/// Settles rows as the workers of one replica would have them settled.
async fn replica(stage: Arc<Stage>, number: u64, seed: u64, sinks: &[&str]) {
    let mut rng = StdRng::seed_from_u64(seed * 100 + number);
    let rows: Collection<Document> = stage.database.collection(ROWS);
    let store = Store::new(&stage.database, ROWS).carried_by(network(
        stage.defect,
        rows.clone(),
        seed * 1000 + number,
    ));
    let routes = Arc::new(routes(sinks));
    let registry = Registry::new(&stage.database);
    for sink in sinks {
        let own = routes.ids(routes.to(sink));
        registry
            .register(ROWS, sink, &SinkOptions::new(), None, GRACE, &own)
            .await
            .unwrap();
    }
    if sinks.contains(&"new") {
        stage.records.lock().unwrap().is_registered = Some(Instant::now() + FRESH * 5 / 4);
    }
    let in_flight = InFlight::new(1000);
    let (answers, inbox) = mpsc::unbounded_channel();
    let cache = RegistryCache::open(registry).await.unwrap();
    let settler = Settler {
        store: store.clone(),
        routes: routes.clone(),
        registry: cache.clone(),
        in_flight: in_flight.clone(),
        linger: Duration::from_millis(20),
        is_hurried: watch::channel(false).1,
        timer: Arc::default(),
        sinks: Vec::new(),
        errors: Default::default(),
    };
    let over = CancellationToken::new();
    let settling = tokio::spawn(settler.run(inbox, over.clone()));
    let mut old = cache.known();
    while !stage.stop.load(Relaxed) {
        tokio::time::sleep(Duration::from_millis(rng.random_range(0..4))).await;
        // While a sink is registered, all act on what they knew now and then, as one does that was frozen. Always would be too much: an update
        // that the server refuses is repeated until the registry was read anew.
        match stage.is_frozen.load(Relaxed) {
            true if rng.random_bool(0.1) => cache.act_once_on(old.clone()),
            true => {}
            false => old = cache.known(),
        }
        let made = {
            let records = stage.records.lock().unwrap();
            let last = records.made.len().saturating_sub(100);
            records.made[last..]
                .choose(&mut rng)
                .map(|(id, _)| id.clone())
        };
        let Some(id) = made else { continue };
        let read = in_flight.read();
        let found = rows.clone_with_type::<bson::RawDocumentBuf>();
        let found = found
            .find_one(doc! { "_id": &id, "published": false })
            .await
            .unwrap();
        let Some((row, owes)) = found.map(|raw| store.decode(&raw).unwrap()) else {
            continue;
        };
        let mut wanted = Attempts::default();
        match owes {
            Owes::Everything => wanted = Attempts::first(routes.concerning(&row.event)),
            Owes::These(owed) => owed.iter().for_each(|owed| {
                if let Some(route) = routes.find(&owed.route) {
                    wanted.add(route, owed.attempt);
                }
            }),
        }
        // The defects are seen best by rows that are done at once, or by those that fail.
        let is_well = rng.random_bool(match stage.defect {
            Defect::NoTimeCheck => 0.6,
            Defect::None | Defect::NoAttempts => 0.4,
        });
        let taken = in_flight.take(&row.id, &wanted, BroughtBy::Read(&read), true, |free| free);
        let mut answered = Answered::new(&row.id, wanted.only(taken));
        answered.outcome.event = Some(Subject::of(&row.event));
        for route in taken.iter() {
            let fate = stage.deliver(
                &id,
                &routes.all[route].id,
                wanted.of(route),
                is_well,
                &mut rng,
            );
            answered.add(route, fate);
        }
        if !taken.is_empty() {
            answers.send(answered).unwrap();
        }
    }
    over.cancel();
    settling.await.unwrap();
}

impl Stage {
    /// What one sink makes of one message; none: it was not tried.
    fn deliver(
        &self,
        id: &str,
        route: &RouteId,
        attempt: Attempt,
        is_well: bool,
        rng: &mut StdRng,
    ) -> Option<Fate> {
        if !is_well && rng.random_bool(0.3) {
            return None;
        }
        let number = self.attempts.fetch_add(1, Relaxed);
        let error: Arc<str> = number.to_string().into();
        let mut records = self.records.lock().unwrap();
        records.began.insert(number, Instant::now());
        match rng.random_range(0.0..1.0) {
            chance if is_well || chance < 0.55 => {
                records.accepted.insert((id.to_owned(), route.clone()));
                Some(Fate::Done)
            }
            chance if chance < 0.75 => {
                let after = Duration::from_millis(5);
                Some(Fate::Failed {
                    attempt,
                    after,
                    error,
                })
            }
            chance if chance < 0.8 => {
                let after = Duration::from_millis(30);
                Some(Fate::Postponed {
                    attempt,
                    after,
                    error,
                })
            }
            _ => Some(Fate::Dead { attempt, error }),
        }
    }

    async fn write(&self) {
        let rows: Collection<Document> = self.database.collection(ROWS);
        let mut number = 0;
        while !self.stop.load(Relaxed) {
            number += 1;
            let (id, pending) = (
                format!("{number}"),
                bson::DateTime::now().timestamp_millis(),
            );
            let began = Instant::now();
            let event = match number % 3 {
                0 => doc! { "name": "boiled", "payload": number },
                _ => doc! { "state": { "_id": number } },
            };
            let row = doc! { "_id": &id, "lane": number % 128, "pending": pending, "published": false, "event": event };
            rows.insert_one(row).await.unwrap();
            self.records.lock().unwrap().made.push((id, began));
            tokio::time::sleep(Duration::from_millis(12)).await;
        }
    }

    /// Replays some dead letters, and discards others.
    async fn operate(&self, seed: u64) {
        let mut rng = StdRng::seed_from_u64(seed);
        let store = Store::new(&self.database, ROWS);
        let rows = self.database.collection::<bson::RawDocumentBuf>(ROWS);
        while !self.stop.load(Relaxed) {
            let dead = rows
                .find(doc! { "dead": { "$exists": true } })
                .limit(60)
                .await
                .unwrap();
            let dead: Vec<bson::RawDocumentBuf> = dead.try_collect().await.unwrap();
            for row in dead {
                let id = row.get_str("_id").unwrap().to_owned();
                let letters = state::dead(&row);
                let letter: &Dead = letters.choose(&mut rng).unwrap();
                let key = (id.clone(), letter.route.clone());
                self.is_undone(&key, letter);
                let (asked, id) = (Instant::now(), Bson::from(id));
                if rng.random_bool(0.6) {
                    if replay(&store, &id, letter).await.unwrap() {
                        self.records.lock().unwrap().replayed.insert(key, asked);
                    }
                } else if rng.random_bool(0.3) && discard(&store, &id, letter).await.unwrap() {
                    self.records.lock().unwrap().discarded.insert(key);
                }
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// A dead letter says which attempt was the last. One from before it was replayed must not have undone that.
    fn is_undone(&self, key: &(String, RouteId), letter: &Dead) {
        let mut records = self.records.lock().unwrap();
        let began = letter
            .error
            .parse()
            .ok()
            .and_then(|number: u64| records.began.get(&number).copied());
        let replayed = records.replayed.get(key).copied();
        if let (Some(began), Some(replayed)) = (began, replayed)
            && began < replayed
        {
            records.wrong(
                "a replay was undone by an attempt from before it",
                format!("{key:?}"),
            );
        }
    }

    /// Holds every row against what the sinks accepted.
    async fn judge(&self) -> HashMap<&'static str, Vec<String>> {
        let rows = self.database.collection::<bson::RawDocumentBuf>(ROWS);
        let all: Vec<bson::RawDocumentBuf> = rows
            .find(doc! {})
            .await
            .unwrap()
            .try_collect()
            .await
            .unwrap();
        let all: HashMap<String, bson::RawDocumentBuf> = all
            .into_iter()
            .map(|row| (row.get_str("_id").unwrap().to_owned(), row))
            .collect();
        let store = Store::new(&self.database, ROWS);
        let (base, new) = (routes(&["hook", "ware", "amqp2"]), routes(&["new"]));
        let mut records = self.records.lock().unwrap();
        for (id, made) in std::mem::take(&mut records.made) {
            let row = &all[&id];
            let (Row { event, .. }, owes) = store.decode(row).unwrap();
            let is_published = row.get_bool("published").unwrap();
            let owes = match is_published {
                true => Owes::These(Vec::new()),
                false => owes,
            };
            let dead = state::dead(row);
            let is_done = is_published && dead.is_empty();
            if is_done != row.get_datetime("publishedAt").is_ok() {
                records.wrong("publishedAt does not say whether all is done", &id);
            }
            if !is_published && owes == Owes::These(Vec::new()) {
                records.wrong("nobody finds the row", &id);
            }
            let is_late = records.is_registered.is_some_and(|since| made > since);
            let expected = base.all.iter().chain(new.all.iter().filter(|_| is_late));
            for route in expected.filter(|route| route.id.kind() == event.kind()) {
                let key = (id.clone(), route.id.clone());
                let is_accepted = records.accepted.contains(&key);
                let is_dead = dead.iter().any(|dead| dead.route == route.id);
                let is_owed = owes.has(&route.id);
                if is_accepted && (is_dead || is_owed && owes != Owes::Everything) {
                    records.wrong("accepted, and still owed or dead", format!("{key:?}"));
                }
                if !is_accepted && !is_owed && !is_dead && !records.discarded.contains(&key) {
                    records.wrong("lost", format!("{key:?}"));
                }
            }
        }
        std::mem::take(&mut records.wrong)
    }
}

async fn storm(seconds: f64, seed: u64, defect: Defect) -> HashMap<&'static str, Vec<String>> {
    static SERVER: tokio::sync::OnceCell<ReplicaSet> = tokio::sync::OnceCell::const_new();
    let server = SERVER.get_or_init(|| ReplicaSet::start(1)).await;
    let database = server.client().await.database(&unique("storm"));
    crate::store::init(&database, ROWS, None).await.unwrap();
    let stage = Arc::new(Stage {
        database,
        records: Mutex::default(),
        attempts: AtomicU64::new(0),
        stop: AtomicBool::new(false),
        is_frozen: AtomicBool::new(false),
        defect,
    });
    let base = ["hook", "ware", "amqp2"];
    // Registered before any row is written.
    let registry = Registry::new(&stage.database);
    for sink in base {
        let own = routes(&[sink]).ids(RouteSet::every());
        registry
            .register(ROWS, sink, &SinkOptions::new(), None, GRACE, &own)
            .await
            .unwrap();
    }
    let length = Duration::from_secs_f64(seconds);
    let replicas = (0..REPLICAS).map(|number| replica(stage.clone(), number, seed, &base));
    let late = async {
        tokio::time::sleep(length / 5).await;
        stage.is_frozen.store(true, Relaxed);
        tokio::time::sleep(FRESH / 10).await;
        replica(stage.clone(), REPLICAS, seed, &["new"]).await;
    };
    let wake = async {
        tokio::time::sleep(length * 9 / 10).await;
        stage.is_frozen.store(false, Relaxed);
    };
    let end = async {
        tokio::time::sleep(length).await;
        stage.stop.store(true, Relaxed);
    };
    tokio::join!(
        join_all(replicas),
        late,
        wake,
        stage.write(),
        stage.operate(seed),
        end
    );
    // Copies that are still on their way.
    tokio::time::sleep(FRESH * 3).await;
    let attempts = stage.attempts.load(Relaxed);
    let wrong = stage.judge().await;
    let told: Vec<_> = wrong
        .iter()
        .map(|(what, which)| (what, which.len(), which.first()))
        .collect();
    println!("{defect:?}, seed {seed}: {attempts} attempts; wrong: {told:?}");
    wrong
}

fn asked<T: std::str::FromStr>(name: &str, default: T) -> T {
    std::env::var(name)
        .ok()
        .and_then(|value| value.parse().ok())
        .unwrap_or(default)
}

#[tokio::test(flavor = "multi_thread")]
async fn whoever_settles_what_and_when_no_row_loses_a_sink() {
    let wrong = storm(asked("STORM", 6.0), asked("SEED", 1), Defect::None).await;
    assert!(wrong.is_empty(), "{wrong:?}");
}

/// The test would find it, were one of the two rules missing.
#[tokio::test(flavor = "multi_thread")]
async fn without_the_time_check_or_the_attempts_it_is_noticed() {
    for (defect, expected) in [
        (Defect::NoTimeCheck, "lost"),
        (
            Defect::NoAttempts,
            "a replay was undone by an attempt from before it",
        ),
    ] {
        let mut seeds = 1..=5;
        let is_found = async |seed| storm(6.0, seed, defect).await.contains_key(expected);
        let mut found = false;
        while let (false, Some(seed)) = (found, seeds.next()) {
            found = is_found(seed).await;
        }
        assert!(found, "{defect:?} was not noticed");
    }
}
