//! The metrics, their labels, and the values that alerts select.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Mutex,
};

use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};
use sqlx::SqlitePool;
use test_support::{Fixture, Reply, Sidecar, TIMEOUT, eventually, store_test};
use toa_outbox::{Component, Settings, SqlOutbox};

use crate::snapshot::{assert_surface, prefixed};

/// The labels that have a fixed set of values, each with its metric.
const ENUM_LABELS: [(&str, &str); 3] = [
    ("toa_outbox_failed_total", "kind"),
    ("toa_outbox_sink_state", "state"),
    ("toa_outbox_tenants", "state"),
];

const ISSUE_SOURCE: &str = include_str!("../../crates/core/src/model/issue.rs");

/// Collects the type of each metric that is described, by name.
#[derive(Default)]
struct Catalog(Mutex<BTreeMap<String, &'static str>>);

impl Catalog {
    fn insert(&self, name: &KeyName, kind: &'static str) {
        self.0.lock().unwrap().insert(name.as_str().into(), kind);
    }
}

impl Recorder for Catalog {
    fn describe_counter(&self, name: KeyName, _: Option<Unit>, _: SharedString) {
        self.insert(&name, "counter");
    }

    fn describe_gauge(&self, name: KeyName, _: Option<Unit>, _: SharedString) {
        self.insert(&name, "gauge");
    }

    fn describe_histogram(&self, name: KeyName, _: Option<Unit>, _: SharedString) {
        self.insert(&name, "histogram");
    }

    fn register_counter(&self, _: &Key, _: &Metadata<'_>) -> Counter {
        Counter::noop()
    }

    fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::noop()
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }
}

/// Returns the type of every metric, by name. Opening an outbox describes even the unused ones.
async fn declared_metrics() -> BTreeMap<String, &'static str> {
    let dir = tempfile::tempdir().unwrap();
    let url = format!("sqlite:{}/shop.db?mode=rwc", dir.path().display());
    let pool = SqlitePool::connect(&url).await.unwrap();

    let catalog = Catalog::default();
    let _guard = metrics::set_default_local_recorder(&catalog);

    let component = Component::new("shop", "orders");
    let builder = SqlOutbox::builder(&pool, component, Settings::default()).consume(
        "billing",
        "*",
        async |_| Ok(()),
    );
    builder.open().await.unwrap().shutdown().await;

    catalog.0.lock().unwrap().clone()
}

#[store_test(sqlite, quick)]
async fn names_and_types() {
    let metrics = declared_metrics().await;
    let lines = metrics.iter().map(|(name, kind)| format!("{name} {kind}"));
    assert_surface("metrics", lines);
}

/// Returns a line of a scrape without the sample, and without the values of most labels.
fn series_shape(line: &str) -> String {
    let (series, _sample) = line.rsplit_once(' ').unwrap();
    let Some((name, labels)) = series.trim_end_matches("\"}").split_once('{') else {
        return series.to_owned();
    };

    let describe = |pair: &str| {
        let (label, value) = pair.split_once("=\"").unwrap();
        if ENUM_LABELS.contains(&(name, label)) {
            format!("{label}={value}")
        } else {
            label.to_owned()
        }
    };
    let mut labels: Vec<_> = labels.split("\",").map(describe).collect();
    labels.sort();
    format!("{name}{{{}}}", labels.join(", "))
}

/// Waits until the sidecar exports all metrics in `names`, and returns that scrape.
async fn wait_exported(sidecar: &Sidecar, names: &[&str]) -> String {
    eventually(TIMEOUT, "the metrics are exported", async || {
        let (_, scrape) = sidecar.get("/metrics").await;
        let missing: Vec<_> = names
            .iter()
            .filter(|name| !scrape.contains(&format!("# TYPE {name} ")))
            .collect();

        if missing.is_empty() {
            Ok(scrape)
        } else {
            Err(format!("this test must make the relay use {missing:?}"))
        }
    })
    .await
}

/// Some metrics exist only with a change stream, RabbitMQ, a cursor, a failing sink or tenants.
#[store_test(mongodb)]
async fn labels() {
    let declared = declared_metrics().await;
    let names = declared.keys().map(String::as_str);
    let (of_tenants, names): (Vec<_>, Vec<_>) = names.partition(|name| name.contains("tenant"));

    let mut fixture = Fixture::new().await.with_broker().await;
    fixture.add_sink("ordered", "order = 'commit'");
    fixture.hook.respond_with(|_| Reply::status(503));
    let proxy = fixture.proxy_store().await;

    let sidecar = fixture.start().ready().await;
    eventually(TIMEOUT, "the change stream is open", async || {
        fixture.write(1).await;
        let (_, scrape) = sidecar.get("/metrics").await;
        let is_count = |line: &&str| line.starts_with("toa_outbox_change_stream_rows_total");
        scrape
            .lines()
            .filter(is_count)
            .any(|line| !line.ends_with(" 0"))
    })
    .await;

    proxy.disconnect();
    wait_exported(&sidecar, &["toa_outbox_change_stream_reconnects_total"]).await;
    proxy.restore();

    let mut scrape = wait_exported(&sidecar, &names).await;
    let home = Fixture::empty().await.with_tenants().with_sink("hook", "");
    scrape += &wait_exported(&home.start().ready().await, &of_tenants).await;

    let series: BTreeSet<_> = scrape
        .lines()
        // The `process_*` metrics are a standard, and depend on the operating system.
        .filter(|line| line.starts_with("toa_"))
        .map(series_shape)
        .collect();
    assert_surface("metrics_labels", series);
}

fn snake_case(variant: &str) -> String {
    let mut name = String::new();
    for letter in variant.chars() {
        if letter.is_uppercase() && !name.is_empty() {
            name.push('_');
        }
        name.push(letter.to_ascii_lowercase());
    }
    name
}

/// Returns the serialized names of the variants of the enum `name` in [`ISSUE_SOURCE`].
fn variants(name: &str) -> Vec<String> {
    let (before, after) = ISSUE_SOURCE
        .split_once(&format!(" enum {name} {{"))
        .unwrap();
    let (_, attributes) = before.rsplit_once("\n\n").unwrap();
    let (body, _) = after.split_once("\n}").unwrap();
    assert!(
        !body.contains("#["),
        "cannot interpret attributes in {name}"
    );

    let convert = if attributes.contains(r#"rename_all = "snake_case""#) {
        snake_case
    } else {
        assert!(attributes.contains(r#"rename_all = "lowercase""#));
        str::to_lowercase
    };
    body.lines()
        .map(str::trim)
        .filter(|line| !line.is_empty() && !line.starts_with("//"))
        .map(|line| convert(line.trim_end_matches(',')))
        .collect()
}

/// No run can raise every issue, and their enum is private, so this reads its source.
#[test]
fn issue_labels() {
    let mut lines = [
        prefixed("kind", variants("IssueKind")),
        prefixed("severity", variants("Severity")),
    ]
    .concat();
    lines.sort();
    assert_surface("metrics_issues", lines);
}
