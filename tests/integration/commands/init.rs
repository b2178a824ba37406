//! `init`: which collections it accepts.

use bson::doc;
use toa_outbox::{Component, Outbox, Settings};

use crate::commands::fixture::{Fixture, row};

#[tokio::test]
async fn init_without_outbox_suggests_a_name() {
    let fixture = Fixture::new().await;
    let output = fixture.run(&["init"]).await.assert_code(1);
    assert!(
        output
            .stderr
            .contains("pass a name such as tea_pots_outbox"),
        "{output:?}"
    );
    fixture.insert([row("x", 0)]).await;
    let output = fixture
        .run(&["init", "--component", "tea.cups"])
        .await
        .assert_code(2);
    assert!(output.stderr.contains(&fixture.component()), "{output:?}");
    fixture
        .database
        .run_command(doc! { "dropDatabase": 1 })
        .await
        .unwrap();
}

#[tokio::test]
async fn init_rejects_non_outbox_collection() {
    let fixture = Fixture::new().await;
    let entities = format!("{}_pots", fixture.namespace);
    let collection = fixture.database.collection(&entities);
    collection.insert_one(doc! { "_id": 1 }).await.unwrap();
    let output = fixture
        .run(&["init", &fixture.outbox(), &entities])
        .await
        .assert_code(2);
    let hint = format!("did you mean {}?", fixture.outbox());
    assert!(output.stderr.contains(&hint), "{output:?}");
    let names = fixture.database.list_collection_names().await.unwrap();
    assert_eq!(names, std::slice::from_ref(&entities));
    collection.insert_one(doc! { "_id": 2 }).await.unwrap();

    let output = fixture
        .run(&["init", "mongodb://me:hunter2@db/tea"])
        .await
        .assert_code(2);
    assert!(
        output.stderr.contains("OUTBOX") && !output.stderr.contains("hunter2"),
        "{output:?}"
    );
}

#[tokio::test]
async fn declared_outbox_can_have_any_name() {
    let fixture = Fixture::new().await;
    let file = crate::commands::cluster::boiled_config(&fixture);
    let toml = std::fs::read_to_string(file.path()).unwrap();
    let toml = toml.replace("name = \"pots\"", "name = \"pots\"\noutbox = \"letters\"");
    std::fs::write(file.path(), toml).unwrap();
    let config = ["--config", file.path().to_str().unwrap()];
    let init = async |name: &str| fixture.run(&[&["init", name][..], &config].concat()).await;
    init("letters").await.assert_code(0).line("letters: ready");
    let output = init(&fixture.component()).await.assert_code(2);
    assert!(
        output.stderr.contains("did you mean letters?"),
        "{output:?}"
    );
}

#[tokio::test]
async fn different_index_under_our_name_is_refused() {
    let fixture = Fixture::new().await;
    fixture.insert([row("x", 1)]).await;
    let index = doc! {
        "name": "toa_outbox_due",
        "key": { "lane": 1, "pending": 1 },
        "partialFilterExpression": { "lane": 0 },
    };
    let rows = fixture.rows();
    let database = rows.client().database(&rows.namespace().db);
    let command = doc! { "createIndexes": rows.name(), "indexes": [index] };
    database.run_command(command).await.unwrap();

    let remedy = r#"dropIndex("toa_outbox_due")"#;
    fixture.run(&["check"]).await.assert_code(1).line(remedy);
    let output = fixture.run(&["init"]).await.assert_code(1);
    assert!(output.stderr.contains(remedy), "{output:?}");

    for auto_migrate in [false, true] {
        let settings = Settings {
            amqp: vec![fixture.amqp.clone()],
            auto_migrate,
            ..Settings::default()
        };
        let component = Component::new(database.name(), "pots");
        let error = Outbox::open(&database, component, settings).await.err();
        let error = error.expect("the outbox opened").to_string();
        assert!(error.contains(remedy), "{error}");
    }
}
