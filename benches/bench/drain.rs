//! Backlog drain throughput and CPU cost, and how throughput scales with the backlog.

use std::time::Duration;

use bson::doc;
use test_support::eventually;

use crate::{
    Scale, debezium, env_text,
    fixture::{BenchDb, Fixture, TIMEOUT, own_cpu_time},
    raw::{self, Target},
    report::{Goal, Metric, Samples},
    sidecar::Launch,
};

/// Something that drains a backlog to RabbitMQ.
enum Relay {
    Sidecar(Launch),
    /// See [`raw::pump`].
    Pump,
    Debezium,
}

/// The result of one drain.
#[derive(Clone, Copy, Default)]
pub struct Run {
    /// Rows per second.
    pub rate: f64,
    /// CPU microseconds per row of MongoDB, the broker and the relay. Not measured for Debezium.
    pub cpu: [f64; 3],
    /// Peak memory of the relay's process in MiB.
    pub peak: f64,
}

/// Compares the sidecar with the bare pump, Debezium, `BASELINE` and each of `WINDOWS`.
pub async fn run(size: &Scale) -> Vec<Metric> {
    let mut relays = vec![
        ("ours".to_owned(), Relay::Sidecar(Launch::new().pump_only())),
        ("pump".to_owned(), Relay::Pump),
    ];
    match debezium::skip_reason() {
        Some(reason) => println!("Debezium is skipped: {reason}"),
        None => relays.push(("debezium".into(), Relay::Debezium)),
    }
    if let Some(launch) = Launch::baseline() {
        relays.push(("baseline".into(), Relay::Sidecar(launch.pump_only())));
    }
    let first_window = relays.len();
    for window in env_text("WINDOWS").unwrap_or_default().split_whitespace() {
        relays.push((window.into(), Relay::Sidecar(with_window(window))));
    }

    let (fixture, rows) = (Fixture::new().await, size.rows(60_000, 100_000));
    // Warm up the servers.
    measure(&fixture, &Relay::Pump, rows / 6).await;
    let mut runs = vec![Vec::new(); relays.len()];
    for round in 0..size.pairs() {
        // Rotate the order, to cancel its effects.
        for index in (0..relays.len()).map(|index| (index + round) % relays.len()) {
            let (name, relay) = &relays[index];
            let run = measure(&fixture, relay, rows).await;
            eprintln!("  round {round}, {name}: {:.0} rows/s", run.rate);
            runs[index].push(run);
        }
    }

    let (ours, pump) = (&runs[0], &runs[1]);
    let cpu = ours.iter().map(|run| run.cpu[2]).collect();
    let mut metrics = vec![
        compare("drain", ours, pump)
            .goal(Goal::AtLeast(0.9))
            .note(costs("ours", ours))
            .note(costs("bare pump", pump)),
        Metric::from_samples("drain-cpu", "µs/row", cpu).goal(Goal::AtMost(25.0)),
        Metric::from_samples("drain-memory", "MiB", vec![peak(ours)]),
    ];
    for (index, ((name, relay), other)) in relays.iter().zip(&runs).enumerate().skip(2) {
        let metric = format!("drain-{name}");
        metrics.push(match relay {
            Relay::Debezium => compare(&metric, ours, other).goal(Goal::AtLeast(1.2)),
            _ if index < first_window => compare(&metric, ours, other).note(costs(name, other)),
            _ => compare(&metric, other, pump).note(costs(name, other)),
        });
    }
    metrics
}

/// Parses a confirm window such as `8x50`: 8 concurrent batches of 50 messages.
fn with_window(window: &str) -> Launch {
    let (concurrency, batch_size) = window
        .split_once('x')
        .expect("WINDOWS should list CONCURRENCYxBATCH_SIZE, such as \"4x50 8x50\"");
    Launch {
        config: format!(
            "[[sink]]\nname = 'amqp'\nkind = 'amqp'\n\
             concurrency = {concurrency}\nbatch_size = {batch_size}\n"
        ),
        ..Launch::new().pump_only()
    }
}

/// Compares the rates of runs from the same rounds.
pub fn compare(name: &str, ours: &[Run], baseline: &[Run]) -> Metric {
    let pairs = ours.iter().zip(baseline).map(|(a, b)| (a.rate, b.rate));
    Metric::from_pairs(name, "rows/s", &pairs.collect::<Vec<_>>())
}

/// Formats the median CPU costs as a note.
pub fn costs(name: &str, runs: &[Run]) -> String {
    let [mongo, broker, relay] = [0, 1, 2].map(|index| {
        let samples: Vec<f64> = runs.iter().map(|run| run.cpu[index]).collect();
        Samples::from(samples).median()
    });
    format!("{name}, CPU µs per row: MongoDB {mongo:.0}, broker {broker:.0}, relay {relay:.1}")
}

pub fn peak(runs: &[Run]) -> f64 {
    runs.iter().map(|run| run.peak).fold(0.0, f64::max)
}

async fn measure(fixture: &Fixture, relay: &Relay, rows: usize) -> Run {
    let db = fixture.create_db().await;
    let run = match relay {
        Relay::Sidecar(launch) => run_sidecar(fixture, &db, launch, rows).await,
        Relay::Pump => {
            let target = Target::new(&fixture.channel, &db.exchange);
            let publish = async |id: String, body: Vec<u8>| {
                assert!(target.send(&id, &body).await.await.unwrap().is_ack());
            };
            run_pump(fixture, &db, rows, raw::MAX_UNCONFIRMED, publish).await
        }
        Relay::Debezium => Run {
            rate: debezium::snapshot(fixture, &db, rows).await,
            ..Run::default()
        },
    };
    let queued = fixture.queue_len(&db.exchange).await;
    if queued != rows {
        println!("warning: {queued} messages were queued for {rows} rows");
    }
    fixture.delete(&db.exchange).await;
    db.drop().await;
    run
}

/// Seeds `rows` rows and drains them with a new sidecar.
pub async fn run_sidecar(fixture: &Fixture, db: &BenchDb, launch: &Launch, rows: usize) -> Run {
    db.seed(rows).await;
    let before = fixture.cpu_time();
    let sidecar = launch.start(fixture, db);
    sidecar.wait_completed(rows).await;
    let cpu = cpu_per_row(fixture, before, sidecar.cpu_time(), rows);
    eventually(TIMEOUT, "every row is published", async || {
        let unpublished = db.rows().find_one(doc! { "published": false }).await;
        unpublished.unwrap().is_none()
    })
    .await;
    let updates = sidecar.completed().total();
    if updates > rows {
        println!("warning: {updates} updates for {rows} rows, so the rate is overstated");
    }
    Run {
        rate: sidecar.completed().rate(rows),
        cpu,
        peak: sidecar.peak_memory(),
    }
}

/// Seeds `rows` rows and drains them with [`raw::pump`].
pub async fn run_pump(
    fixture: &Fixture,
    db: &BenchDb,
    rows: usize,
    concurrency: usize,
    send: impl AsyncFn(String, Vec<u8>),
) -> Run {
    db.seed(rows).await;
    let (before, own_cpu) = (fixture.cpu_time(), own_cpu_time());
    let progress = raw::pump(db, concurrency, send).await;
    Run {
        rate: progress.rate(rows),
        cpu: cpu_per_row(fixture, before, own_cpu_time() - own_cpu, rows),
        ..Run::default()
    }
}

fn cpu_per_row(fixture: &Fixture, before: [Duration; 2], relay: Duration, rows: usize) -> [f64; 3] {
    let [mongo, broker] = fixture.cpu_time();
    [mongo - before[0], broker - before[1], relay].map(|cpu| cpu.as_secs_f64() * 1e6 / rows as f64)
}

/// Compares the drain rate and peak memory of a backlog with those of one a twentieth of its size.
pub async fn growth(size: &Scale) -> Vec<Metric> {
    let (fixture, rows) = (Fixture::new().await, size.rows(400_000, 1_000_000));
    let relay = Relay::Sidecar(Launch::new().pump_only());
    let (mut large, mut small) = (Vec::new(), Vec::new());
    // A round takes minutes.
    for _ in 0..size.pairs().min(3) {
        small.push(measure(&fixture, &relay, rows / 20).await);
        large.push(measure(&fixture, &relay, rows).await);
    }
    let (large_peak, small_peak) = (peak(&large), peak(&small));
    let note = format!("{rows} rows; peak memory {large_peak:.0} MiB, against {small_peak:.0} MiB");
    let metric = compare("growth", &large, &small);
    vec![metric.goal(Goal::AtLeast(0.9)).note(note)]
}
