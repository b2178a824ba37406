//! Throughput to RabbitMQ: against other relays, and under less favourable conditions.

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
    broker::{MAX_UNCONFIRMED, Publisher, Queue},
    debezium::{self, Debezium},
    env_text,
    meter::{Meter, Run, costs},
    progress::Progress,
    report::{Goal, Metric, Samples},
    sidecar::{Launch, Sidecar, Sink},
    store::{Db, Store},
    workload::Event,
    write::run_writers,
};

/// The proxy's timer rounds this up to about a millisecond in each direction.
const PROXY_DELAY: Duration = Duration::from_micros(1);

/// Long enough for the first rows to expire.
const STEADY_WARMUP: Duration = Duration::from_secs(2);

/// Two poll intervals, and so two deletions of expired rows.
const STEADY_DURATION: Duration = Duration::from_secs(10);

/// The size of the backlog whose messages are checked.
const VERIFIED_ROWS: usize = 2000;

enum Case<S: Store> {
    /// A sidecar drains a backlog.
    Sidecar(Launch),
    /// The same, with 2 ms of round-trip time to the database.
    Distant,
    /// A sidecar follows writers at full speed, and its rows expire after a second.
    Steady,
    Poller(<S::Db as Db>::Poller),
    Debezium(Box<Debezium<S>>),
}

/// How a case is compared with the plain drain.
enum Role {
    Plain,
    /// Another relay. The ratio is the plain rate to its rate.
    Rival(Option<f64>),
    /// Other conditions. The ratio is its rate to the plain rate.
    Variant(Option<f64>),
}

/// Runs the plain drain and the cases that `CASES` names, by default all, in the same rounds.
pub async fn run<S: Store>(size: &Scale, rows: usize) -> Vec<Metric> {
    let (store, cases) = tokio::join!(S::start(), cases::<S>());
    for (_, role, case) in &cases {
        if !matches!(role, Role::Variant(_)) {
            // This also warms up the servers.
            case.measure(&store, VERIFIED_ROWS, true).await;
        }
        if let Case::Debezium(debezium) = case {
            // A JVM reaches its full speed only after tens of thousands of rows.
            debezium.drain(2 * rows).await;
        }
    }
    let mut runs = vec![Vec::new(); cases.len()];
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

    let (mut metrics, mut peaks) = (Vec::new(), Vec::new());
    for ((name, role, case), own) in cases.iter().zip(&runs) {
        let name = format!("{}drain-{name}", S::PREFIX);
        let mut metric = match role {
            Role::Plain => Metric::from_samples(name, "events/s", rates(own).collect()),
            Role::Rival(goal) => compare(name, &runs[0], own).goal(goal.map(Goal::AtLeast)),
            Role::Variant(goal) => compare(name, own, &runs[0]).goal(goal.map(Goal::AtLeast)),
        };
        metric = metric.note(costs(own));
        // A poller shares its process with the benchmark.
        if !matches!(case, Case::Poller(_)) {
            metric = metric.note(format!("peak memory {:.0} MiB", peak_memory(own)));
        }
        if let Case::Distant = case {
            metric = metric.note(format!("round trip {:.1} ms", round_trip_ms().await));
        }
        if !matches!(role, Role::Rival(_)) {
            peaks.push(peak_memory(own));
        }
        metrics.push(metric);
    }
    let (name, peak) = (format!("{}drain-memory", S::PREFIX), Samples::from(peaks));
    metrics.push(Metric::from_samples(name, "MiB", vec![peak.max()]).goal(Goal::AtMost(100.0)));
    metrics
}

async fn cases<S: Store>() -> Vec<(&'static str, Role, Case<S>)> {
    let with = |sinks| Case::Sidecar(Launch::with_sinks(sinks));
    let ordered = |order| with(vec![Sink::OrderedAmqp(order)]);
    let sink_down = with(vec![Sink::Amqp, Sink::Hook("http://127.0.0.1:1/".into())]);
    let mut cases = vec![("plain", Role::Plain, Case::Sidecar(Launch::new()))];
    for (index, &(name, poller)) in S::Db::POLLERS.iter().enumerate() {
        let goal = (index == 0).then_some(0.9);
        cases.push((name, Role::Rival(goal), Case::Poller(poller)));
    }
    let baseline = Launch::baseline().map(Case::Sidecar);
    cases.extend(baseline.map(|case| ("baseline", Role::Rival(None), case)));
    cases.extend([
        ("sink-down", Role::Variant(Some(0.5)), sink_down),
        ("key", Role::Variant(None), ordered("key")),
        ("commit", Role::Variant(Some(0.5)), ordered("commit")),
        ("audit", Role::Variant(None), ordered("audit")),
        ("distant", Role::Variant(None), Case::Distant),
        ("steady", Role::Variant(None), Case::Steady),
    ]);

    let selection = env_text("CASES");
    let is_selected = |name: &str| {
        let lists_name = |names: &String| names.split_whitespace().any(|it| it == name);
        name == "plain" || selection.as_ref().is_none_or(lists_name)
    };
    cases.retain(|(name, ..)| is_selected(name));
    if is_selected("debezium") {
        if let Some(reason) = debezium::skip_reason() {
            println!("Debezium is skipped: {reason}");
        } else {
            let case = Case::Debezium(Box::new(Debezium::start().await));
            cases.insert(1, ("debezium", Role::Rival(Some(S::DEBEZIUM_GOAL)), case));
        }
    }
    cases
}

impl<S: Store> Case<S> {
    /// Measures once, with a backlog of `rows`. If `verifies` is set, also checks each message.
    async fn measure(&self, store: &S, rows: usize, verifies: bool) -> Run {
        let check = async |queue: &Queue| {
            let queued = queue.len().await;
            if queued > rows {
                println!("warning: {queued} messages were queued for {rows} rows");
            }
            if verifies {
                queue.verify(rows).await;
            }
        };
        let launch = match self {
            Self::Debezium(debezium) => {
                let run = debezium.drain(rows).await;
                check(debezium.db().queue()).await;
                return run;
            }
            Self::Steady => return follow_writers(store).await,
            Self::Sidecar(launch) => launch.clone(),
            Self::Distant | Self::Poller(_) => Launch::new(),
        };
        let db = store.create_db(&launch).await;
        let run = match self {
            Self::Poller(poller) => drain_with_poller(store, &db, *poller, rows).await,
            Self::Distant => {
                let proxy = delaying_proxy(store.port()).await;
                drain_with_sidecar(store, &db, &launch, &db.url_via(proxy.port()), rows).await
            }
            _ => drain_with_sidecar(store, &db, &launch, db.url(), rows).await,
        };
        check(db.queue()).await;
        db.delete().await;
        run
    }
}

/// Drains the backlog that built up while the sidecar was stopped.
async fn drain_with_sidecar<S: Store>(
    store: &S,
    db: &S::Db,
    launch: &Launch,
    url: &str,
    rows: usize,
) -> Run {
    // Register the sinks. A new ordered sink would otherwise read the backlog in another way.
    let sidecar = launch.start(db.url()).await;
    sidecar.wait_for_lanes().await;
    if matches!(launch.order(), Some("commit" | "audit")) {
        // Once a message has arrived, new rows are past the sink's initial backlog.
        for (rows, queued) in [(1, 1), (2, 3)] {
            db.seed(rows).await;
            let has_arrived = async || db.queue().len().await >= queued;
            eventually(TIMEOUT, "the sink has started", has_arrived).await;
        }
    }
    sidecar.stop().await;
    db.queue().purge().await;
    db.seed(rows).await;

    let sidecar = launch.start(url).await;
    let meter = sidecar_meter(store, db, launch, &sidecar);
    let run = meter.drain(rows).await;
    if !run.is_cut_off {
        meter.wait_for(rows).await;
    }
    run
}

fn sidecar_meter<'a, S: Store>(
    store: &'a S,
    db: &'a S::Db,
    launch: &Launch,
    sidecar: &'a Sidecar,
) -> Meter<'a, S> {
    let meter = Meter::new(store, db.queue(), sidecar.pid());
    // An ordered sink waits for its updates, so it cannot send far ahead of them.
    if launch.order().is_some() {
        meter
    } else {
        meter.marked(sidecar.completed())
    }
}

async fn drain_with_poller<S: Store>(
    store: &S,
    db: &S::Db,
    poller: <S::Db as Db>::Poller,
    rows: usize,
) -> Run {
    db.seed(rows).await;
    let (publisher, marked) = (Publisher::new(db.queue()).await, Progress::default());
    let send = async |message| publisher.publish(message).await;
    let meter = Meter::new(store, db.queue(), process::id()).marked(&marked);
    let poll = db.poll(poller, MAX_UNCONFIRMED, send, &marked);
    tokio::join!(meter.drain(rows), poll).0
}

/// The database's costs include those of the writers, who also limit the rate.
async fn follow_writers<S: Store>(store: &S) -> Run {
    let mut launch = Launch::new();
    launch.settings.push(("RETENTION", "1s".into()));
    let db = store.create_db(&launch).await;
    let sidecar = launch.start(db.url()).await;
    sidecar.wait_for_lanes().await;
    let written = Cell::new(0_usize);
    let write = async |event: Event| {
        db.write(&event).await;
        written.set(written.get() + 1);
    };
    let meter = sidecar_meter(store, &db, &launch, &sidecar);
    let measure = async {
        sleep(STEADY_WARMUP).await;
        let run = meter.during(STEADY_DURATION).await;
        let backlog = written.get().saturating_sub(db.queue().len().await);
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

fn rates(runs: &[Run]) -> impl Iterator<Item = f64> {
    runs.iter().map(|run| run.rate)
}

/// Compares the rates of runs from the same rounds.
fn compare(name: impl Into<String>, ours: &[Run], baseline: &[Run]) -> Metric {
    let pairs = Vec::from_iter(rates(ours).zip(rates(baseline)));
    Metric::from_pairs(name, "events/s", &pairs)
}

fn peak_memory(runs: &[Run]) -> f64 {
    runs.iter().map(|run| run.peak_memory).fold(0.0, f64::max)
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
    vec![metric.goal(Goal::AtLeast(0.9)).note(note)]
}
