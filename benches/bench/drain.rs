//! Throughput to a destination: against handwritten pollers, and under less favourable conditions.

use std::{
    cell::Cell,
    process,
    time::{Duration, Instant},
};

use test_support::{Proxy, eventually};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    time::sleep,
};

use crate::{
    Scale, TIMEOUT,
    broker::Queue,
    destination::Destination,
    env_text,
    meter::{Meter, Run, costs, memory},
    progress::Progress,
    report::{Metric, Samples},
    sidecar::{Launch, Sidecar, Sink},
    store::{Db, Store},
    workload::{Event, Keys},
    write::run_writers,
};

/// The proxy's timer rounds this up to about a millisecond in each direction.
const PROXY_DELAY: Duration = Duration::from_micros(1);

/// Long enough for the first rows to expire.
const STEADY_WARMUP: Duration = Duration::from_secs(2);

/// Two poll intervals, and so two deletions of expired rows.
const STEADY_DURATION: Duration = Duration::from_secs(10);

/// The size of the backlog whose messages are checked.
pub const VERIFIED_ROWS: usize = 2000;

const KEY_CASES: [(&str, Keys); 4] = [
    ("key", Keys::Standard),
    ("key-1", Keys::Uniform(1)),
    ("key-100", Keys::Uniform(100)),
    ("key-zipf", Keys::Zipf(10_000)),
];

/// The options of a sink that evaluates an expression for each event. The filter accepts all.
const EXPRESSION_CASES: [(&str, &str); 2] = [
    ("filter", "filter = 'payload.total > 0'"),
    (
        "template",
        "headers = { country = '{payload.customer.address.country}' }",
    ),
];

/// What a drain to one kind of destination measures.
pub struct Plan {
    /// Follows the store's prefix in the names of the results.
    pub name: &'static str,
    /// The cases to measure besides the pollers, key order and the expressions.
    pub extras: &'static [&'static str],
}

enum Case<S: Store, D: Destination> {
    /// A sidecar drains a backlog.
    Sidecar(Launch),
    /// The same, in key order.
    KeyOrder(Keys),
    /// The plain drain, with 2 ms of round-trip time to the database.
    Distant,
    /// A sidecar follows writers at full speed, and its rows expire after a second.
    Steady,
    Poller(<S::Db<D> as Db>::Poller),
}

/// How a case is compared with the plain drain.
enum Role {
    Plain,
    /// Another relay. The ratio is the plain rate to its rate.
    Rival,
    /// Other conditions. The ratio is its rate to the plain rate.
    Variant,
}

pub async fn rabbitmq<S: Store>(size: &Scale, rows: usize) -> Vec<Metric> {
    let plan = Plan {
        name: "drain",
        extras: &["sink-down", "commit", "audit", "distant", "steady"],
    };
    run::<S, Queue>(&plan, size, rows).await
}

/// Runs the plain drain and the cases that `CASES` names, by default all, in the same rounds.
pub async fn run<S: Store, D: Destination>(plan: &Plan, size: &Scale, rows: usize) -> Vec<Metric> {
    let (store, cases) = tokio::join!(S::start(), cases::<S, D>(plan));
    for (_, role, case) in &cases {
        if !matches!(role, Role::Variant) {
            // This also warms up the servers.
            case.measure(&store, VERIFIED_ROWS, true).await;
        }
    }
    let mut runs = vec![Vec::<Run>::new(); cases.len()];
    for round in 0..size.pairs() {
        // Rotate the order, to cancel its effects.
        for index in (0..cases.len()).map(|index| (index + round) % cases.len()) {
            let ((name, _, case), start) = (&cases[index], Instant::now());
            let run = case.measure(&store, rows, false).await;
            let (rate, elapsed) = (run.rate, start.elapsed());
            eprintln!("  round {round}, {name}: {rate:.0} events/s, took {elapsed:.1?}");
            runs[index].push(run);
        }
    }

    let prefix = format!("{}{}", S::PREFIX, plan.name);
    let mut metrics = Vec::new();
    for ((name, role, case), own) in cases.iter().zip(&runs) {
        let name = format!("{prefix}-{name}");
        let mut metric = match role {
            Role::Plain => Metric::from_samples(name, "events/s", rates(own).collect()),
            Role::Rival => compare(name, &runs[0], own),
            Role::Variant => compare(name, own, &runs[0]),
        };
        metric = metric.figures(costs(own));
        // A poller shares its process with the benchmark.
        if !matches!(case, Case::Poller(_)) {
            metric = metric.figures([memory(own)]);
        }
        if let Case::Distant = case {
            metric = metric.figures([("round_trip_ms", round_trip_ms().await)]);
        }
        metrics.push(metric);
    }

    if let Some(pump) = cases.iter().position(|(name, ..)| *name == "pump") {
        let pairs: Vec<_> = runs[0]
            .iter()
            .zip(&runs[pump])
            .map(|(ours, pump)| (ours.relay_cpu, pump.relay_cpu))
            .collect();
        let name = format!("{prefix}-cpu");
        metrics.push(Metric::from_pairs(name, "µs per event", &pairs));
    }
    metrics
}

/// Returns `true` if `CASES` names the case or is unset.
pub fn is_selected(case: &str) -> bool {
    env_text("CASES").is_none_or(|names| names.split_whitespace().any(|it| it == case))
}

async fn cases<S: Store, D: Destination>(plan: &Plan) -> Vec<(&'static str, Role, Case<S, D>)> {
    let with = |sinks| Case::Sidecar(Launch::with_sinks(sinks));
    let ordered = async |order| with(vec![D::sink(Some(order)).await]);
    let sink = D::sink(None).await;
    let sink_down = with(vec![sink.clone(), Sink::Hook("http://127.0.0.1:1/".into())]);
    let mut cases = vec![("plain", Role::Plain, with(vec![sink.clone()]))];
    for (name, sink_options) in EXPRESSION_CASES {
        let launch = Launch {
            sink_options,
            ..Launch::with_sinks(vec![sink.clone()])
        };
        cases.push((name, Role::Variant, Case::Sidecar(launch)));
    }
    for &(name, poller) in <S::Db<D> as Db>::POLLERS {
        cases.push((name, Role::Rival, Case::Poller(poller)));
    }
    for (name, keys) in KEY_CASES {
        cases.push((name, Role::Variant, Case::KeyOrder(keys)));
    }
    let variants = [
        ("sink-down", Role::Variant, sink_down),
        ("commit", Role::Variant, ordered("commit").await),
        ("audit", Role::Variant, ordered("audit").await),
        ("distant", Role::Variant, Case::Distant),
        ("steady", Role::Variant, Case::Steady),
    ];
    let variants = variants.into_iter();
    cases.extend(variants.filter(|(name, ..)| plan.extras.contains(name)));

    cases.retain(|(name, ..)| *name == "plain" || is_selected(name));
    cases
}

/// Returns the binary under test with the default sink for `D`.
async fn plain_launch<D: Destination>() -> Launch {
    Launch::with_sinks(vec![D::sink(None).await])
}

impl<S: Store, D: Destination> Case<S, D> {
    /// Measures once, with a backlog of `rows`. If `verifies` is set, also checks each message.
    async fn measure(&self, store: &S, rows: usize, verifies: bool) -> Run {
        let (launch, keys) = match self {
            Self::Steady => return follow_writers::<S, D>(store).await,
            Self::Sidecar(launch) => (launch.clone(), Keys::Standard),
            Self::KeyOrder(keys) => (Launch::with_sinks(vec![D::sink(Some("key")).await]), *keys),
            Self::Distant | Self::Poller(_) => (plain_launch::<D>().await, Keys::Standard),
        };
        let db = store.create_db_for::<D>(&launch).await;
        let run = match self {
            Self::Poller(poller) => drain_with_poller::<S, D>(store, &db, *poller, rows).await,
            Self::Distant => {
                let proxy = delaying_proxy(store.port()).await;
                let url = db.url_via(proxy.port());
                drain_with_sidecar::<S, D>(store, &db, &launch, &url, rows, keys).await
            }
            _ => drain_with_sidecar::<S, D>(store, &db, &launch, db.url(), rows, keys).await,
        };
        check(db.destination(), rows, verifies).await;
        db.delete().await;
        run
    }
}

/// Warns of duplicates. If `verifies` is set, also checks each message.
pub async fn check(destination: &impl Destination, rows: usize, verifies: bool) {
    let queued = destination.len().await;
    if queued > rows {
        println!("warning: {queued} messages were queued for {rows} rows");
    }
    if verifies {
        destination.verify(rows).await;
    }
}

/// Builds up a backlog while a sidecar that has run before is stopped.
pub async fn prepare_backlog(db: &impl Db, launch: &Launch, rows: usize, keys: Keys) {
    // Register the sinks. A new ordered sink would otherwise read the backlog in another way.
    let sidecar = launch.start(db.url()).await;
    sidecar.wait_for_lanes().await;
    if launch.is_commit_ordered() {
        // Once a message has arrived, new rows are past the sink's initial backlog.
        for (rows, queued) in [(1, 1), (2, 3)] {
            db.seed(rows).await;
            let has_arrived = async || db.destination().len().await >= queued;
            eventually(TIMEOUT, "the sink has started", has_arrived).await;
        }
    }
    sidecar.stop().await;
    db.destination().purge().await;
    db.seed_keys(rows, keys).await;
}

/// Drains a backlog of `rows`, connected to `url`.
pub async fn drain_with_sidecar<S: Store, D: Destination>(
    store: &S,
    db: &S::Db<D>,
    launch: &Launch,
    url: &str,
    rows: usize,
    keys: Keys,
) -> Run {
    prepare_backlog(db, launch, rows, keys).await;

    let sidecar = launch.start(url).await;
    sidecar.wait_for_lanes().await;
    let meter = sidecar_meter::<S, D>(store, db, launch, &sidecar);
    meter.drain(rows).await
}

fn sidecar_meter<'a, S: Store, D: Destination>(
    store: &'a S,
    db: &'a S::Db<D>,
    launch: &Launch,
    sidecar: &'a Sidecar,
) -> Meter<'a, S, D> {
    let meter = Meter::new(store, db.destination(), sidecar.pid());
    // Such a sink waits for its updates, so it cannot send far ahead of them.
    if launch.is_commit_ordered() {
        meter
    } else {
        meter.marked(sidecar.completed())
    }
}

async fn drain_with_poller<S: Store, D: Destination>(
    store: &S,
    db: &S::Db<D>,
    poller: <S::Db<D> as Db>::Poller,
    rows: usize,
) -> Run {
    db.seed(rows).await;
    let (send, marked) = (db.destination().sender().await, Progress::default());
    let meter = Meter::new(store, db.destination(), process::id()).marked(&marked);
    let poll = db.poll(poller, D::WINDOW, send, &marked);
    tokio::join!(meter.drain(rows), poll).0
}

/// The database's costs include those of the writers, who also limit the rate.
async fn follow_writers<S: Store, D: Destination>(store: &S) -> Run {
    let mut launch = plain_launch::<D>().await;
    launch.settings.push(("RETENTION", "1s".into()));
    let db = store.create_db_for::<D>(&launch).await;
    let sidecar = launch.start(db.url()).await;
    sidecar.wait_for_lanes().await;
    let written = Cell::new(0_usize);
    let write = async |event: Event| {
        db.write(&event).await;
        written.set(written.get() + 1);
    };
    let meter = sidecar_meter::<S, D>(store, &db, &launch, &sidecar);
    let measure = async {
        sleep(STEADY_WARMUP).await;
        let run = meter.during(STEADY_DURATION).await;
        let backlog = written.get().saturating_sub(db.destination().len().await);
        if backlog as f64 > run.rate {
            println!("warning: the sidecar is {backlog} events behind the writers");
        }
        run
    };
    let (run, _) = tokio::join!(measure, run_writers(STEADY_WARMUP + STEADY_DURATION, write));
    drop(sidecar);
    db.delete().await;
    run
}

async fn delaying_proxy(port: u16) -> Proxy {
    let proxy = Proxy::start(port).await;
    proxy.delay(PROXY_DELAY);
    proxy
}

/// Returns the median round-trip time through a [`delaying_proxy`].
async fn round_trip_ms() -> f64 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let proxy = delaying_proxy(listener.local_addr().unwrap().port()).await;
    let client = TcpStream::connect(("127.0.0.1", proxy.port())).await;
    let (mut client, (mut server, _)) = (client.unwrap(), listener.accept().await.unwrap());
    let mut samples = Vec::new();
    for _ in 0..100 {
        let start = Instant::now();
        client.write_u8(0).await.unwrap();
        let byte = server.read_u8().await.unwrap();
        server.write_u8(byte).await.unwrap();
        client.read_u8().await.unwrap();
        samples.push(start.elapsed().as_secs_f64() * 1000.0);
    }
    Samples::from(samples).median()
}

pub fn rates(runs: &[Run]) -> impl Iterator<Item = f64> {
    runs.iter().map(|run| run.rate)
}

/// Compares the rates of runs from the same rounds.
pub fn compare(name: impl Into<String>, ours: &[Run], baseline: &[Run]) -> Metric {
    let pairs = Vec::from_iter(rates(ours).zip(rates(baseline)));
    Metric::from_pairs(name, "events/s", &pairs)
}

/// Compares the drain rate and peak memory of a backlog with those of one a twentieth of its size.
pub async fn growth<S: Store>(size: &Scale) -> Vec<Metric> {
    let (store, rows) = (S::start().await, size.rows(400_000, 1_000_000));
    let (mut pairs, mut peaks) = (Vec::new(), [0.0; 2]);
    // A round takes minutes.
    for _ in 0..size.pairs().min(3) {
        let mut rates = [0.0; 2];
        for (side, rows) in [rows, rows / 20].into_iter().enumerate() {
            let db = store.create_db(&Launch::new()).await;
            db.seed(rows).await;
            let sidecar = Launch::new().start(db.url()).await;
            sidecar.wait_completed(rows).await;
            rates[side] = sidecar.completed().rate(rows);
            peaks[side] = sidecar.peak_memory().max(peaks[side]);
            drop(sidecar);
            db.delete().await;
        }
        pairs.push((rates[0], rates[1]));
    }
    let [large, small] = peaks;
    let note = format!("{rows} rows; peak memory {large:.0} MiB, against {small:.0} MiB");
    let metric = Metric::from_pairs(format!("{}growth", S::PREFIX), "events/s", &pairs);
    vec![metric.note(note)]
}
