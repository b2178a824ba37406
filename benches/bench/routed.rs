//! Overhead of a routing key and two headers.
//!
//! Drains a backlog of named events to a topic exchange with and without them. They also slow down
//! the broker itself, so the baseline is the same ratio for a bare publisher.

use std::{io::Write, time::Duration};

use bson::{Document, doc};
use lapin::{
    ExchangeKind,
    options::*,
    types::{AMQPValue, FieldTable},
};

use crate::{
    Scale,
    fixture::Fixture,
    raw::Target,
    report::{Goal, Metric, micros_per_row},
    sidecar::Sidecar,
    support::unique,
};

const HEADERS: [(&str, &str); 2] = [
    (
        "traceparent",
        "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
    ),
    ("tenant", "t1"),
];

pub async fn run(size: &Scale) -> Vec<Metric> {
    let fixture = Fixture::new().await;
    let rows = size.rows(50_000, 100_000);
    let (mut pairs, mut costs) = (Vec::new(), [Vec::new(), Vec::new()]);
    // Warm up the servers.
    measure_drain(&fixture, rows, true).await;
    for pair in 0..size.pairs() {
        let (mut ours, mut baseline) = ([0.0; 2], [0.0; 2]);
        // Alternate which variant runs first, to cancel ordering effects.
        let order = if pair % 2 == 0 { [0, 1] } else { [1, 0] };
        for side in order {
            let (rate, cpu) = measure_drain(&fixture, rows, side == 0).await;
            ours[side] = rate;
            costs[side].push(cpu);
        }
        for side in order {
            baseline[side] = measure_publish(&fixture, rows, side == 0).await;
        }
        pairs.push((ours[0] / ours[1], baseline[0] / baseline[1]));
    }
    let [routed, plain] = costs.map(|cpu| micros_per_row(&cpu, rows));
    let note = format!(
        "CPU µs per row: MongoDB {:.0}, broker {:.0}, sidecar {:.0}; without routing: {:.0}, {:.0}, {:.0}",
        routed[0], routed[1], routed[2], plain[0], plain[1], plain[2]
    );
    let metric = Metric::from_pairs("routed", "routed/plain rate", &pairs);
    vec![metric.goal(Goal::AtLeast(0.95)).note(note)]
}

/// Returns rows per second and the CPU time of MongoDB, the broker and the sidecar.
async fn measure_drain(fixture: &Fixture, rows: usize, is_routed: bool) -> (f64, [Duration; 3]) {
    let db = fixture.create_db().await;
    let events = format!("{}.events", db.namespace);
    bind(fixture, &events).await;
    let seed = db.seed_with(rows, |mut row| {
        let payload = doc! { "country": "de", "text": "x".repeat(1000) };
        row.insert("event", doc! { "name": "placed", "payload": payload });
        if is_routed {
            let headers = HEADERS.map(|(name, value)| (name.to_owned(), value.into()));
            row.insert("headers", Document::from_iter(headers));
        }
        row
    });
    seed.await;
    let key = if is_routed {
        "routing_key = \"orders.{payload.country}\"\n"
    } else {
        ""
    };
    let mut file = tempfile::NamedTempFile::new().unwrap();
    write!(
        file,
        "[[component]]\nnamespace = {:?}\nname = \"pots\"\nexchange = {events:?}\nexchange_type = \"topic\"\n{key}",
        db.namespace
    )
    .unwrap();
    let file = file.path().display().to_string();
    let settings = [("DEFER", "1"), ("CONFIG", &*file)];
    let before = fixture.cpu_time();
    let sidecar = Sidecar::start(fixture, &db, &settings);
    let start = sidecar.wait_for_lanes().await;
    let elapsed = sidecar.wait_completed(rows).await - start;
    let after = fixture.cpu_time();
    let cpu = [
        after[0] - before[0],
        after[1] - before[1],
        sidecar.cpu_time(),
    ];
    drop(sidecar);
    fixture.delete(&events).await;
    fixture.delete(&db.exchange).await;
    db.drop().await;
    (rows as f64 / elapsed.as_secs_f64(), cpu)
}

/// Returns the throughput of a bare publisher in messages per second.
async fn measure_publish(fixture: &Fixture, count: usize, is_routed: bool) -> f64 {
    let exchange = unique("raw");
    bind(fixture, &exchange).await;
    let mut target = Target::plain(&fixture.channel, &exchange);
    if is_routed {
        target.key = "orders.de";
        for (name, value) in HEADERS {
            let value = AMQPValue::LongString(value.into());
            target.headers.insert(name.into(), value);
        }
    }
    let elapsed = target.publish(count).await;
    fixture.delete(&exchange).await;
    count as f64 / elapsed.as_secs_f64()
}

/// Declares a topic exchange and a queue bound to every routing key.
async fn bind(fixture: &Fixture, exchange: &str) {
    let (no_args, channel) = (FieldTable::default, &fixture.channel);
    let exchange_options = ExchangeDeclareOptions {
        durable: true,
        ..Default::default()
    };
    let topic = ExchangeKind::Topic;
    let request = channel.exchange_declare(exchange.into(), topic, exchange_options, no_args());
    request.await.unwrap();
    let queue_options = QueueDeclareOptions {
        durable: true,
        ..Default::default()
    };
    let request = channel.queue_declare(exchange.into(), queue_options, no_args());
    request.await.unwrap();
    let options = QueueBindOptions::default();
    let request = channel.queue_bind(
        exchange.into(),
        exchange.into(),
        "#".into(),
        options,
        no_args(),
    );
    request.await.unwrap();
}
