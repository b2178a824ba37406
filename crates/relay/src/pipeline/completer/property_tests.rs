//! Randomized test of several completers that update the same rows on a real server.
//!
//! Updates are delayed and duplicated, sinks fail, operators replay and discard, and a new sink
//! registers midway. Each row is then compared with what the sinks accepted.
//!
//! To test for longer: `STORM=60 SEED=7 cargo test --lib concurrent_completions -- --ignored`.

use std::{
    collections::{HashMap, HashSet},
    sync::{
        Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
};

use bson::{Bson, Document, doc};
use futures::{TryStreamExt, future::join_all};
use mongodb::{Collection, Database, options::UpdateModifications};
use rand::{Rng, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use test_support::{ReplicaSet, unique};
use toa_outbox_core::{
    model::{
        row::RowId,
        transition::{Attempt, DeadDelivery},
    },
    routing::{
        component::Component,
        label::Label,
        selector::{Selector, build_routes},
    },
    store::{DEFAULT_RETENTION, RemainingRoutes, Schema, Store, state},
};
use toa_outbox_mongodb::{MongoDatabase, MongoStore, codec, rows::update::RowUpdate};

use super::*;
use crate::{
    pipeline::in_flight::{Claimant, Source},
    registry::{RegistrationId, RegistrationRequest, Registry, snapshot::REGISTRY_MAX_AGE},
};

const OUTBOX: &str = "pots_outbox";
const INSTANCES: u64 = 5;

/// A deliberately injected bug that the simulation must detect.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Mutation {
    None,
    /// The server does not check the age of the registry snapshot.
    NoTimeCheck,
    /// A failure is recorded even if it belongs to an earlier attempt.
    NoAttempts,
}

/// The ground truth, as recorded by the sinks and operators.
#[derive(Default)]
struct History {
    accepted: HashSet<(String, RouteId)>,
    discarded: HashSet<(String, RouteId)>,
    /// The start time of each attempt, by attempt number.
    started: HashMap<u64, Instant>,
    replayed: HashMap<(String, RouteId), Instant>,
    inserted: Vec<(String, Instant)>,
    /// Rows inserted after this time must reach the new sink.
    registered_at: Option<Instant>,
    violations: HashMap<&'static str, Vec<String>>,
}

impl History {
    fn violation(&mut self, kind: &'static str, example: impl ToString) {
        self.violations
            .entry(kind)
            .or_default()
            .push(example.to_string());
    }
}

struct Simulation {
    database: Database,
    history: Mutex<History>,
    attempts: AtomicU64,
    stop: AtomicBool,
    is_frozen: AtomicBool,
    mutation: Mutation,
}

/// Delays every update and duplicates some.
fn flaky_network(
    mutation: Mutation,
    rows: Collection<Document>,
    seed: u64,
) -> toa_outbox_mongodb::Interceptor {
    let rng = Arc::new(Mutex::new(StdRng::seed_from_u64(seed)));
    Arc::new(move |transition: RowUpdate| {
        let rows = rows.clone();
        let rng = rng.clone();
        Box::pin(async move {
            let transition = mutate(transition, mutation);
            let (delay, duplicate) = {
                let mut rng = rng.lock().unwrap();
                let is_frozen = rng.random_bool(0.03);
                let max_delay = if is_frozen { 4.0 } else { 0.05 };
                let duplicate = rng.random_bool(0.15).then(|| rng.random_range(0.0..2.0));
                (
                    REGISTRY_MAX_AGE.mul_f64(rng.random_range(0.0..max_delay)),
                    duplicate,
                )
            };

            if let Some(lag) = duplicate {
                let duplicate = transition.clone();
                tokio::spawn(async move {
                    tokio::time::sleep(REGISTRY_MAX_AGE.mul_f64(lag)).await;
                    let _ = rows.update_many(duplicate.filter, duplicate.update).await;
                });
            }

            tokio::time::sleep(delay).await;
            transition
        })
    })
}

fn mutate(mut transition: RowUpdate, mutation: Mutation) -> RowUpdate {
    match mutation {
        Mutation::None => {}
        Mutation::NoTimeCheck => drop(transition.filter.remove("$expr")),
        Mutation::NoAttempts => {
            if let UpdateModifications::Pipeline(stages) = &mut transition.update {
                for stage in stages {
                    let stripped = strip_checks(Bson::from(stage.clone()));
                    *stage = stripped.as_document().cloned().unwrap_or_default();
                }
            }
        }
    }
    transition
}

/// Replaces every comparison of `replays` or `attempts` with `true`.
fn strip_checks(value: Bson) -> Bson {
    let is_attempt_check = |operands: &Bson| {
        let first = operands.as_array().and_then(|pair| pair.first());
        first.is_some_and(|first| {
            first.to_string().contains("$$this.replays")
                || first.to_string().contains("$$this.attempts")
        })
    };

    match value {
        Bson::Document(document) if document.get("$eq").is_some_and(is_attempt_check) => {
            true.into()
        }
        Bson::Document(document) => {
            let fields = document
                .into_iter()
                .map(|(key, value)| (key, strip_checks(value)));
            Bson::Document(fields.collect())
        }
        Bson::Array(values) => values
            .into_iter()
            .map(strip_checks)
            .collect::<Vec<_>>()
            .into(),
        other => other,
    }
}

async fn register(registry: &Registry, sink: &str, routes: Vec<RouteId>) {
    let request = RegistrationRequest {
        id: RegistrationId::new(Some(OUTBOX), sink),
        kind: Default::default(),
        order: Default::default(),
        grace: None,
        routes,
        starts_now: false,
        mandatory: None,
    };
    registry
        .register(&request, &Default::default())
        .await
        .unwrap();
}

fn routes(sinks: &[&str]) -> Routes {
    let pots = Component::new("storm", "pots").labels([Label::created(), Label::sync()]);
    let all = Selector::all();
    build_routes(&pots, sinks.iter().map(|&sink| (sink, &all))).unwrap()
}

/// Simulates the workers of one instance, feeding a real completer.
async fn run_instance(sim: Arc<Simulation>, number: u64, seed: u64, sinks: &[&str]) {
    let mut rng = StdRng::seed_from_u64(seed * 100 + number);
    let rows: Collection<Document> = sim.database.collection(OUTBOX);
    let store = MongoStore::new(&sim.database, OUTBOX).with_interceptor(flaky_network(
        sim.mutation,
        rows.clone(),
        seed * 1000 + number,
    ));

    let routes = Arc::new(routes(sinks));
    let registry = Registry::new(&MongoDatabase::shared(&sim.database));
    for sink in sinks {
        let route_ids = routes.ids_for_sink(sink);
        register(&registry, sink, route_ids).await;
    }
    if sinks.contains(&"new") {
        sim.history.lock().unwrap().registered_at = Some(Instant::now() + REGISTRY_MAX_AGE * 5 / 4);
    }

    let in_flight = InFlight::new(1000);
    let (sender, receiver) = mpsc::unbounded_channel();
    let cache = RegistryCache::open(registry).await.unwrap();
    let completer = Completer {
        store: Arc::new(store.clone()),
        routes: routes.clone(),
        registry: cache.clone(),
        in_flight: in_flight.clone(),
        linger: Duration::from_millis(20),
        sparse_linger: None,
        flush_rx: watch::channel(false).1,
        timer: Arc::default(),
        sinks: Vec::new(),
        operation: Default::default(),
        rejections: Default::default(),
    };
    let drained = CancellationToken::new();
    let task = tokio::spawn(completer.run(receiver, drained.clone()));

    let mut stale = cache.snapshot();
    while !sim.stop.load(Relaxed) {
        tokio::time::sleep(Duration::from_millis(rng.random_range(0..4))).await;

        // Sometimes use a stale snapshot while the new sink registers, like a frozen process.
        // Always doing so would livelock, since a refused update is retried until it is fresh.
        match sim.is_frozen.load(Relaxed) {
            true if rng.random_bool(0.1) => cache.inject_stale(stale.clone()),
            true => {}
            false => stale = cache.snapshot(),
        }

        let candidate = {
            let history = sim.history.lock().unwrap();
            let start = history.inserted.len().saturating_sub(100);
            history.inserted[start..]
                .choose(&mut rng)
                .map(|(id, _)| id.clone())
        };
        let Some(id) = candidate else { continue };

        let read = in_flight.begin_read();
        let found = rows
            .clone_with_type::<bson::RawDocumentBuf>()
            .find_one(doc! { "_id": &id, "published": false })
            .await
            .unwrap();
        let Some((row, remaining)) =
            found.map(|raw| codec::decode(&raw, &Default::default()).unwrap())
        else {
            continue;
        };

        let mut attempts = Attempts::default();
        match remaining {
            RemainingRoutes::All => attempts = Attempts::first(routes.candidates(&row.event)),
            RemainingRoutes::Only(deliveries) => deliveries.iter().for_each(|deliveries| {
                if let Some(route) = routes.index_of(&deliveries.route) {
                    attempts.add(route, deliveries.attempt);
                }
            }),
        }

        // `NoTimeCheck` shows on rows that succeed at once, `NoAttempts` on rows that fail.
        let succeeds = rng.random_bool(match sim.mutation {
            Mutation::NoTimeCheck => 0.6,
            Mutation::None | Mutation::NoAttempts => 0.4,
        });
        let claimed = in_flight.lock().claim(
            &row.to_ref(),
            &attempts,
            Source::Pump(&read),
            Claimant::LaneOwner,
            |free| free,
        );

        let mut completion = Completion::new(row.to_ref(), attempts.restrict(claimed));
        completion.outcome.event = Some(EventKey::new(&row.event));
        for route in claimed.iter() {
            let update = sim.send(
                &id,
                &routes.list[route].id,
                attempts.get(route),
                succeeds,
                &mut rng,
            );
            completion.record(route, update);
        }
        if !claimed.is_empty() {
            sender.send(vec![completion]).unwrap();
        }
    }

    drained.cancel();
    task.await.unwrap();
}

impl Simulation {
    /// Simulates one send. Returns `None` if it was not attempted.
    fn send(
        &self,
        id: &str,
        route: &RouteId,
        attempt: Attempt,
        succeeds: bool,
        rng: &mut StdRng,
    ) -> Option<DeliveryUpdate> {
        if !succeeds && rng.random_bool(0.3) {
            return None;
        }

        let number = self.attempts.fetch_add(1, Relaxed);
        let error = number.to_string().into();
        let mut history = self.history.lock().unwrap();
        history.started.insert(number, Instant::now());

        match rng.random_range(0.0..1.0) {
            chance if succeeds || chance < 0.55 => {
                history.accepted.insert((id.to_owned(), route.clone()));
                Some(DeliveryUpdate::Delivered)
            }
            chance if chance < 0.75 => {
                let after = Duration::from_millis(5);
                Some(DeliveryUpdate::Failed {
                    attempt,
                    delay: after,
                    error,
                })
            }
            chance if chance < 0.8 => {
                let after = Duration::from_millis(30);
                Some(DeliveryUpdate::Postponed {
                    attempt,
                    delay: after,
                    error,
                    is_sent: true,
                })
            }
            _ => Some(DeliveryUpdate::Dead { attempt, error }),
        }
    }

    async fn run_writer(&self) {
        let rows: Collection<Document> = self.database.collection(OUTBOX);
        let mut number = 0;
        while !self.stop.load(Relaxed) {
            number += 1;
            let id = format!("{number}");
            let pending = bson::DateTime::now().timestamp_millis();
            let started = Instant::now();
            let event = match number % 3 {
                0 => doc! { "name": "boiled", "payload": number },
                _ => doc! { "state": { "_id": number } },
            };
            let row = doc! { "_id": &id, "lane": number % 128, "pending": pending, "published": false, "event": event };

            rows.insert_one(row).await.unwrap();
            self.history.lock().unwrap().inserted.push((id, started));
            tokio::time::sleep(Duration::from_millis(12)).await;
        }
    }

    async fn run_operator(&self, seed: u64) {
        let mut rng = StdRng::seed_from_u64(seed);
        let store: &dyn Store = &MongoStore::new(&self.database, OUTBOX);
        let rows = self.database.collection::<bson::RawDocumentBuf>(OUTBOX);
        while !self.stop.load(Relaxed) {
            let dead: Vec<bson::RawDocumentBuf> = rows
                .find(doc! { "dead": { "$exists": true } })
                .limit(60)
                .await
                .unwrap()
                .try_collect()
                .await
                .unwrap();

            for row in dead {
                let id = row.get_str("_id").unwrap().to_owned();
                let letters = state::parse_dead(&row);
                let letter: &DeadDelivery = letters.choose(&mut rng).unwrap();
                let key = (id.clone(), letter.route.clone());
                self.check_replay(&key, letter);

                let requested_at = Instant::now();
                let id = [RowRef::any(RowId::Text(id))];
                let times = [letter.at];
                let apply = async |transition| store.apply(&id, &transition).await.unwrap() > 0;
                if rng.random_bool(0.6) {
                    if apply(Transition::Replay(&letter.route, &times)).await {
                        self.history
                            .lock()
                            .unwrap()
                            .replayed
                            .insert(key, requested_at);
                    }
                } else if rng.random_bool(0.3)
                    && apply(Transition::Discard(&letter.route, &times)).await
                {
                    self.history.lock().unwrap().discarded.insert(key);
                }
            }

            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Checks that an attempt from before a replay did not dead-letter the delivery again.
    fn check_replay(&self, key: &(String, RouteId), letter: &DeadDelivery) {
        let mut history = self.history.lock().unwrap();
        let started = letter
            .error
            .parse()
            .ok()
            .and_then(|number: u64| history.started.get(&number).copied());
        let replayed = history.replayed.get(key).copied();

        if let (Some(started), Some(replayed)) = (started, replayed)
            && started < replayed
        {
            history.violation("replay undone by an earlier attempt", format!("{key:?}"));
        }
    }

    /// Compares every row with the history and returns the violations.
    async fn verify(&self) -> HashMap<&'static str, Vec<String>> {
        let rows = self.database.collection::<bson::RawDocumentBuf>(OUTBOX);
        let documents: Vec<bson::RawDocumentBuf> = rows
            .find(doc! {})
            .await
            .unwrap()
            .try_collect()
            .await
            .unwrap();
        let documents: HashMap<String, bson::RawDocumentBuf> = documents
            .into_iter()
            .map(|row| (row.get_str("_id").unwrap().to_owned(), row))
            .collect();

        let base = routes(&["hook", "ware", "amqp2"]);
        let new = routes(&["new"]);
        let mut history = self.history.lock().unwrap();

        for (id, inserted_at) in std::mem::take(&mut history.inserted) {
            let row = &documents[&id];
            let (decoded, remaining) = codec::decode(row, &Default::default()).unwrap();
            let event = &decoded.event;
            let is_published = row.get_bool("published").unwrap();
            let remaining = if is_published {
                RemainingRoutes::Only(Vec::new())
            } else {
                remaining
            };

            let dead = state::parse_dead(row);
            let is_done = is_published && dead.is_empty();
            if is_done != row.get_datetime("publishedAt").is_ok() {
                history.violation("publishedAt disagrees with the delivery state", &id);
            }
            if !is_published && remaining == RemainingRoutes::Only(Vec::new()) {
                history.violation("unpublished row has no deliveries", &id);
            }

            let is_late = history
                .registered_at
                .is_some_and(|since| inserted_at > since);
            let expected = base.list.iter().chain(new.list.iter().filter(|_| is_late));
            for route in expected.filter(|route| route.id.kind() == event.kind()) {
                let key = (id.clone(), route.id.clone());
                let is_accepted = history.accepted.contains(&key);
                let is_dead = dead.iter().any(|dead| dead.route == route.id);
                let is_outstanding = remaining.contains(&route.id);

                let is_listed = is_outstanding && remaining != RemainingRoutes::All;
                if is_accepted && (is_dead || is_listed) {
                    history.violation("accepted but still outstanding or dead", format!("{key:?}"));
                }
                if !is_accepted && !is_outstanding && !is_dead && !history.discarded.contains(&key)
                {
                    history.violation("lost", format!("{key:?}"));
                }
            }
        }
        std::mem::take(&mut history.violations)
    }
}

async fn simulate(
    seconds: f64,
    seed: u64,
    mutation: Mutation,
) -> HashMap<&'static str, Vec<String>> {
    static SERVER: tokio::sync::OnceCell<ReplicaSet> = tokio::sync::OnceCell::const_new();
    let server = SERVER.get_or_init(|| ReplicaSet::start(1)).await;
    let database = server.client().await.database(&unique("storm"));
    let store = MongoStore::new(&database, OUTBOX);
    store.create().await.unwrap();
    store.set_retention(DEFAULT_RETENTION).await.unwrap();

    let sim = Arc::new(Simulation {
        database,
        history: Mutex::default(),
        attempts: AtomicU64::new(0),
        stop: AtomicBool::new(false),
        is_frozen: AtomicBool::new(false),
        mutation,
    });

    let base = ["hook", "ware", "amqp2"];
    // Register the sinks before any row is written.
    let registry = Registry::new(&MongoDatabase::shared(&sim.database));
    for sink in base {
        let route_ids = routes(&[sink]).ids(RouteSet::all());
        register(&registry, sink, route_ids).await;
    }

    let duration = Duration::from_secs_f64(seconds);
    let instances = (0..INSTANCES).map(|number| run_instance(sim.clone(), number, seed, &base));
    let late_joiner = async {
        tokio::time::sleep(duration / 5).await;
        sim.is_frozen.store(true, Relaxed);
        tokio::time::sleep(REGISTRY_MAX_AGE / 10).await;
        run_instance(sim.clone(), INSTANCES, seed, &["new"]).await;
    };
    let unfreeze = async {
        tokio::time::sleep(duration * 9 / 10).await;
        sim.is_frozen.store(false, Relaxed);
    };
    let stop = async {
        tokio::time::sleep(duration).await;
        sim.stop.store(true, Relaxed);
    };

    tokio::join!(
        join_all(instances),
        late_joiner,
        unfreeze,
        sim.run_writer(),
        sim.run_operator(seed),
        stop
    );

    // Wait for delayed duplicate updates.
    tokio::time::sleep(REGISTRY_MAX_AGE * 3).await;

    let attempts = sim.attempts.load(Relaxed);
    let violations = sim.verify().await;
    let summary: Vec<_> = violations
        .iter()
        .map(|(kind, examples)| (kind, examples.len(), examples.first()))
        .collect();
    println!("{mutation:?}, seed {seed}: {attempts} attempts; violations: {summary:?}");
    violations
}

fn env_or<T: std::str::FromStr>(name: &str, default: T) -> T {
    std::env::var(name)
        .ok()
        .and_then(|value| value.parse().ok())
        .unwrap_or(default)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs MongoDB"]
async fn concurrent_completions_lose_no_delivery() {
    let violations = simulate(env_or("STORM", 6.0), env_or("SEED", 1), Mutation::None).await;
    assert!(violations.is_empty(), "{violations:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs MongoDB"]
async fn simulation_detects_mutations() {
    for (mutation, expected) in [
        (Mutation::NoTimeCheck, "lost"),
        (Mutation::NoAttempts, "replay undone by an earlier attempt"),
    ] {
        // Each simulation has a fixed duration, so a busy machine needs more seeds.
        let mut seeds = 1..=30;
        let detects = async |seed| simulate(6.0, seed, mutation).await.contains_key(expected);
        let mut found = false;
        while let (false, Some(seed)) = (found, seeds.next()) {
            found = detects(seed).await;
        }
        assert!(found, "{mutation:?} was not detected");
    }
}
