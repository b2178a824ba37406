//! Commands against running instances that have different labels configured.

use std::{io::Write, time::Duration};

use bson::Document;
use mongodb::Collection;
use serde_json::Value;
use tempfile::NamedTempFile;
use test_support::{TestConsumer, eventually, state};
use tokio::process::Child;

use crate::commands::fixture::{Fixture, outstanding_for, published, row};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Two outboxes, pots and cups, and two instances. One instance declares both outboxes. The other
/// declares only pots, with the extra label `boiled`.
struct Cluster {
    fixture: Fixture,
    _relays: [Child; 2],
    _files: [NamedTempFile; 2],
}

impl Cluster {
    async fn start() -> Self {
        let fixture = Fixture::new().await;
        for rows in [fixture.rows(), cups(&fixture)] {
            fixture.run(&["init", rows.name()]).await.assert_code(0);
            rows.insert_one(published(row("first", 1))).await.unwrap();
        }
        state::create_groups(&fixture.database, ["amqp"]).await;
        let files = [default_config(&fixture), boiled_config(&fixture)];
        let relays = files
            .each_ref()
            .map(|file| fixture.spawn_relay(&["--config", file.path().to_str().unwrap()]));
        let cluster = Self {
            fixture,
            _relays: relays,
            _files: files,
        };
        eventually(TIMEOUT, "both instances own lanes", async || {
            let [cups, pots] = cluster.lane_counts().await;
            cups == [128] && pots == [64, 128]
        })
        .await;
        cluster
    }

    /// Returns the sorted lane counts per instance for cups and for pots, without unassigned lanes.
    async fn lane_counts(&self) -> [Vec<u64>; 2] {
        let statuses = self
            .fixture
            .run(&["status", "--json"])
            .await
            .assert_code(0)
            .json();
        let lanes = |status: &Value| {
            let owners = status["owners"].as_array().unwrap().iter();
            let owners = owners.filter(|owner| owner["instance"].is_string());
            let mut lanes: Vec<u64> = owners
                .map(|owner| owner["lanes"].as_u64().unwrap())
                .collect();
            lanes.sort();
            lanes
        };
        [lanes(&statuses[0]), lanes(&statuses[1])]
    }
}

/// Writes a config file that declares pots and cups with the default labels.
fn default_config(fixture: &Fixture) -> NamedTempFile {
    let mut file = NamedTempFile::new().unwrap();
    let namespace = &fixture.namespace;
    for name in ["pots", "cups"] {
        writeln!(
            file,
            "[[component]]\nnamespace = {namespace:?}\nname = {name:?}"
        )
        .unwrap();
    }
    file
}

/// Writes a config file that declares the pots component with the extra label `boiled`.
pub fn boiled_config(fixture: &Fixture) -> NamedTempFile {
    let mut file = NamedTempFile::new().unwrap();
    let toml = format!(
        r#"
        [[component]]
        namespace = "{}"
        name = "pots"
        [[component.label]]
        name = "boiled"
        "#,
        fixture.namespace
    );
    file.write_all(toml.as_bytes()).unwrap();
    file
}

fn cups(fixture: &Fixture) -> Collection<Document> {
    let name = format!("{}_cups_outbox", fixture.namespace);
    fixture.database.collection(&name)
}

#[tokio::test]
async fn commands_use_labels_registered_by_instances() {
    let cluster = Cluster::start().await;
    let fixture = &cluster.fixture;
    // Bind first: unlike the other rows, `partial` has a delivery that is due immediately.
    let exchange = format!("{}.pots.boiled", fixture.namespace);
    let boiled = TestConsumer::bind(&fixture.amqp, &exchange).await;
    let partial = outstanding_for(row("partial", -3600), ["amqp/boiled"]);
    fixture.insert([row("soon", -3600), partial]).await;
    cups(fixture).insert_one(row("cup", -3600)).await.unwrap();

    let table = fixture.run(&["status"]).await.assert_code(0);
    assert!(
        table.stdout.contains("64 to 128") && !table.stdout.contains("unassigned"),
        "{table:?}"
    );
    let has_no_instances = |line: &str| line.trim_end().ends_with("none");
    assert!(!table.stdout.lines().any(has_no_instances), "{table:?}");

    let check = fixture.run(&["check"]).await.assert_code(0);
    for false_alarm in ["no instance serves", "unknown route", "error:"] {
        assert!(!check.stdout.contains(false_alarm), "{check:?}");
    }

    let exchange = format!("{}.cups.created", fixture.namespace);
    let created = TestConsumer::bind(&fixture.amqp, &exchange).await;
    // A replay covers every label that any relay has registered.
    fixture.insert([published(row("done", 1))]).await;
    let cup = published(row("done-cup", 1));
    cups(fixture).insert_one(cup).await.unwrap();
    let output = fixture
        .run(&["replay", "done-cup", "done"])
        .await
        .assert_code(0);
    output.line("replayed 2 rows");
    created.wait_for(1, TIMEOUT).await;
    // One message each for `partial` and `done`.
    boiled.wait_for(2, TIMEOUT).await;

    // A dead letter of another sink stays dead.
    let mut dead_row = row("rejected", 1);
    dead_row.extend(state::dead_fields(["hook/created"]));
    fixture.insert([dead_row]).await;
    let output = fixture
        .run(&["replay", "rejected", "--sink", "amqp"])
        .await
        .assert_code(0);
    output.line("replayed 1 rows");
    boiled.wait_for(3, TIMEOUT).await;
    // The command returns before the relays have recorded the deliveries.
    eventually(TIMEOUT, "the replay is recorded", async || {
        state::failed(&fixture.rows())
            .await
            .iter()
            .all(|delivery| delivery.is_dead)
    })
    .await;
    let dead = state::failed(&fixture.rows()).await;
    assert!(
        dead.iter().all(|delivery| delivery.is_dead) && dead.len() == 1,
        "{dead:?}"
    );
}
