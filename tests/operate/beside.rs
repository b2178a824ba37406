//! Beside replicas that run, one of which knows a label more.

use std::{io::Write, time::Duration};

use bson::Document;
use mongodb::Collection;
use serde_json::Value;
use tempfile::NamedTempFile;
use tokio::process::Child;

use crate::{
    stage::{Stage, owing, published, row},
    support::{Checker, eventually, state},
};

const PATIENCE: Duration = Duration::from_secs(60);

/// Pots and cups, with two replicas: one follows what there is, the other pots alone, and it boils them.
struct Beside {
    stage: Stage,
    _replicas: [Child; 2],
    _file: NamedTempFile,
}

impl Beside {
    async fn start() -> Self {
        let stage = Stage::new().await;
        for rows in [stage.rows(), cups(&stage)] {
            stage.run(&["init", rows.name()]).await.ends_with(0);
            rows.insert_one(published(row("first", 1))).await.unwrap();
        }
        let file = boiling(&stage);
        let replicas = [
            stage.replica(&[]),
            stage.replica(&["--config", file.path().to_str().unwrap()]),
        ];
        let beside = Self {
            stage,
            _replicas: replicas,
            _file: file,
        };
        eventually(PATIENCE, "both own lanes", async || {
            let [cups, pots] = beside.owners().await;
            cups == [0, 128] && pots == [64, 128]
        })
        .await;
        beside
    }

    /// How many lanes each replica has of cups, and of pots; what nobody has is left out.
    async fn owners(&self) -> [Vec<u64>; 2] {
        let states = self
            .stage
            .run(&["status", "--json"])
            .await
            .ends_with(0)
            .json();
        let lanes = |state: &Value| {
            let owners = state["owners"].as_array().unwrap().iter();
            let owners = owners.filter(|owner| owner["replica"].is_string());
            let mut lanes: Vec<u64> = owners
                .map(|owner| owner["lanes"].as_u64().unwrap())
                .collect();
            lanes.sort();
            lanes
        };
        [lanes(&states[0]), lanes(&states[1])]
    }
}

/// The settings of a replica that knows pots, and when they boil.
pub fn boiling(stage: &Stage) -> NamedTempFile {
    let mut file = NamedTempFile::new().unwrap();
    let text = format!(
        r#"
        [[component]]
        namespace = "{}"
        name = "pots"
        [[component.label]]
        name = "boiled"
        "#,
        stage.namespace
    );
    file.write_all(text.as_bytes()).unwrap();
    file
}

fn cups(stage: &Stage) -> Collection<Document> {
    let name = format!("{}_cups_outbox", stage.namespace);
    stage.database.collection(&name)
}

#[tokio::test]
async fn each_component_is_seen_as_its_replicas_see_it() {
    let beside = Beside::start().await;
    let stage = &beside.stage;
    // Bind first: the delivery that `owing` has outstanding is due at once, unlike the other rows.
    let exchange = format!("{}.pots.boiled", stage.namespace);
    let boiled = Checker::bind(&stage.amqp, &exchange).await;
    let owing = owing(row("owing", -3600), ["amqp/boiled"]);
    stage.insert([row("soon", -3600), owing]).await;
    cups(stage).insert_one(row("cup", -3600)).await.unwrap();

    let table = stage.run(&["status"]).await.ends_with(0);
    assert!(
        table.out.contains("64 to 128") && !table.out.contains("nobody"),
        "{table:?}"
    );

    let checked = stage.run(&["check"]).await.ends_with(0);
    for false_alarm in ["no member serves", "nobody here knows", "wrong"] {
        assert!(!checked.out.contains(false_alarm), "{checked:?}");
    }

    let exchange = format!("{}.cups.created", stage.namespace);
    let created = Checker::bind(&stage.amqp, &exchange).await;
    // A replay covers every label that any relay has registered.
    stage.insert([published(row("done", 1))]).await;
    let cup = published(row("done-cup", 1));
    cups(stage).insert_one(cup).await.unwrap();
    let ran = stage
        .run(&["replay", "done-cup", "done"])
        .await
        .ends_with(0);
    ran.line("replayed 2 rows");
    created.wait_for(1, PATIENCE).await;
    // One message each for `owing` and `done`.
    boiled.wait_for(2, PATIENCE).await;

    // A dead letter of another sink stays dead.
    let mut refused = row("refused", 1);
    refused.extend(state::given_up(["hook/created"]));
    stage.insert([refused]).await;
    let ran = stage
        .run(&["replay", "refused", "--sink", "amqp"])
        .await
        .ends_with(0);
    ran.line("replayed 1 rows");
    boiled.wait_for(3, PATIENCE).await;
    // The command returns before the relays have recorded the deliveries.
    eventually(PATIENCE, "the replay is recorded", async || {
        state::failed(&stage.rows())
            .await
            .iter()
            .all(|one| one.is_dead)
    })
    .await;
    let dead = state::failed(&stage.rows()).await;
    assert!(
        dead.iter().all(|one| one.is_dead) && dead.len() == 1,
        "{dead:?}"
    );
}
