//! A declared sink takes precedence over a discovering sink of the same name, per outbox.

use std::fs;

use bson::{DateTime, doc};
use test_support::{Sidecar, TIMEOUT, TestConsumer, eventually, state, unique};

use crate::sidecar::{fixture::row, fleet::ALL, webhook::WebhookFixture};

/// An outbox whose declaration publishes to another exchange than discovery would.
struct Exchanges {
    fixture: WebhookFixture,
    declaration: String,
    declared: TestConsumer,
    default: TestConsumer,
}

impl Exchanges {
    async fn new(fixture: WebhookFixture) -> Self {
        let exchange = unique("shop");
        Self {
            declaration: declaration(&fixture, &exchange),
            declared: TestConsumer::bind(&fixture.base.amqp, &exchange).await,
            default: fixture.base.consumer().await,
            fixture,
        }
    }

    async fn start_declared(&self) -> Sidecar {
        let toml = &self.declaration;
        self.fixture.start_ready_with_broker(toml).await
    }

    /// Starts a discovering sidecar, and waits until it has relayed a row of another outbox.
    async fn start_discovering(&self, toml: &str) -> Sidecar {
        let other = self.fixture.base.sibling();
        other.write(1).await;
        let sidecar = self.fixture.start_ready_with_broker(toml).await;
        other.wait_published().await;
        sidecar
    }

    /// Writes `count` rows and waits until they are published.
    async fn publish(&self, count: usize) -> Vec<String> {
        let ids = self.fixture.base.write(count).await;
        self.fixture.base.wait_published().await;
        ids
    }

    /// Asserts that all of `ids` reach the declared exchange, and none the default one.
    async fn assert_declaration_is_followed(&self, ids: &[String]) {
        let counts = || [&self.declared, &self.default].map(|queue| count_received(queue, ids));
        eventually(TIMEOUT, "every row reaches an exchange", async || {
            counts().iter().sum::<usize>() >= ids.len()
        })
        .await;
        assert_eq!(counts(), [ids.len(), 0], "[declared, default]");
    }
}

fn declaration(fixture: &WebhookFixture, exchange: &str) -> String {
    let component = fixture.component("\"created\"", "");
    let sink = format!("[[sink]]\nname = 'amqp'\nkind = 'amqp'\nexchange = {exchange:?}\n");
    format!("mandatory = true\n{component}{sink}")
}

fn count_received(consumer: &TestConsumer, ids: &[String]) -> usize {
    let received = consumer.received();
    let is_received = |id: &&String| received.iter().any(|message| message.message_id == **id);
    ids.iter().filter(is_received).count()
}

#[tokio::test]
async fn discovering_sidecar_leaves_declared_outbox_alone() {
    let exchanges = Exchanges::new(WebhookFixture::with_default_timers().await).await;
    let _declared = exchanges.start_declared().await;
    exchanges.publish(1).await;
    let _discovering = exchanges.start_discovering("").await;

    let ids = exchanges.publish(60).await;
    exchanges.assert_declaration_is_followed(&ids).await;
}

#[tokio::test]
async fn declaration_takes_outbox_from_running_sidecar() {
    let exchanges = Exchanges::new(WebhookFixture::with_default_timers().await).await;
    let _discovering = exchanges.start_discovering("").await;
    exchanges.publish(1).await;
    exchanges.default.wait_for(1, TIMEOUT).await;
    let _declared = exchanges.start_declared().await;

    // Until the discovering sidecar sees the declaration it may send duplicates, but it must not
    // complete a row.
    let first = exchanges.publish(60).await;
    let second = exchanges.publish(60).await;
    exchanges.assert_declaration_is_followed(&second).await;
    eventually(TIMEOUT, "the first rows follow it too", async || {
        count_received(&exchanges.declared, &first) == 60
    })
    .await;
}

/// The discovering sidecar still serves its other sink there, which shows that it saw the rows.
#[tokio::test]
async fn stopped_declaration_keeps_its_outbox() {
    let exchanges = Exchanges::new(WebhookFixture::with_default_timers().await).await;
    let (fixture, base) = (&exchanges.fixture, &exchanges.fixture.base);
    let declared = exchanges.start_declared().await;
    exchanges.publish(1).await;
    assert!(declared.stop().await.success());
    let hook = fixture.sink_for("hook", ALL, "");
    let _discovering = exchanges.start_discovering(&hook).await;

    let ids = base.write(20).await;
    base.wait_recorded("hook").await;
    assert_eq!(fixture.count_received("hook", &ids), 20);
    assert_eq!(base.unpublished().await, 20);

    let _declared = exchanges.start_declared().await;
    base.wait_published().await;
    exchanges.assert_declaration_is_followed(&ids).await;
}

#[tokio::test]
async fn discovering_sidecar_takes_over_removed_declaration() {
    let exchanges = Exchanges::new(WebhookFixture::new().await).await;
    let declared = exchanges.start_declared().await;
    exchanges.publish(1).await;
    let _discovering = exchanges.start_discovering("").await;
    assert!(declared.stop().await.success());

    let rows = exchanges.fixture.base.rows();
    let args = ["amqp", "--outbox", rows.name()];
    exchanges.fixture.remove_sink(&args).await;
    let ids = exchanges.publish(20).await;
    exchanges.default.wait_for(20, TIMEOUT).await;
    assert_eq!(count_received(&exchanges.default, &ids), 20);
    assert_eq!(count_received(&exchanges.declared, &ids), 0);
}

#[tokio::test]
async fn different_live_declarations_are_reported() {
    let fixture = WebhookFixture::new().await;
    let wait_for_report = async |expected: bool| {
        for command in ["status", "check"] {
            let description = format!("`{command}` reports different declarations: {expected}");
            eventually(TIMEOUT, &description, async || {
                let output = fixture.base.cli(&[command], &[]).await;
                output.contains(fixture.base.rows().name())
                    && output.contains("different declarations") == expected
            })
            .await;
        }
    };
    fixture.base.write(1).await;
    let [old, new] = ["old", "new"].map(|name| declaration(&fixture, &unique(name)));
    let old_sidecar = fixture.start_ready_with_broker(&old).await;
    let _first = fixture.start_ready_with_broker(&new).await;
    let second = fixture.start_ready_with_broker(&new).await;
    fixture.base.wait_for_lanes(&second).await;
    wait_for_report(true).await;

    // The two that remain have the same declaration.
    assert!(old_sidecar.stop().await.success());
    wait_for_report(false).await;
}

#[tokio::test]
async fn different_filters_of_discovering_sidecars_are_reported() {
    let fixture = WebhookFixture::new().await;
    fixture.base.write(1).await;
    let sink = |filter| fixture.sink("hook", &format!("filter = {filter:?}"));
    let _first = fixture.start_ready(&sink("has(payload.a)")).await;
    let _second = fixture.start_ready(&sink("has(payload.b)")).await;
    eventually(TIMEOUT, "`status` reports the conflict", async || {
        let output = fixture.base.cli(&["status"], &[]).await;
        output.contains("different declarations")
    })
    .await;
}

#[tokio::test]
async fn narrower_declaration_dead_letters_the_backlog_it_displaces() {
    let fixture = WebhookFixture::new().await;
    let base = &fixture.base;
    let declare = |labels| {
        let component = fixture.component("\"created\", \"updated\"", "");
        format!("{component}{}", fixture.sink_for("hook", labels, ""))
    };
    let run = async |toml: &str| assert!(fixture.start_ready(toml).await.stop().await.success());
    // An earlier handover leaves tombstones, which must not cancel later deliveries.
    run(&declare(ALL)).await;
    run(&fixture.sink_for("hook", ALL, "")).await;
    let rows = base.rows();
    fixture
        .remove_sink(&["hook", "--outbox", rows.name()])
        .await;
    let backlog = base.emit("placed", 5).await;

    let narrow = fixture.start_ready(&declare("\"*.created\"")).await;
    base.emit("placed", 3).await;
    base.wait_published().await;
    let dead = fixture
        .cli_json(&["list", "--state", "dead", "--json"])
        .await;
    assert_eq!(dead.len(), 5, "{dead:?}");
    assert!(narrow.stop().await.success());

    let _wide = fixture.start_ready(&declare(ALL)).await;
    fixture
        .cli_json(&["replay", "--sink", "hook", "--json"])
        .await;
    fixture.wait_for("hook", 5).await;
    assert_eq!(fixture.count_received("hook", &backlog), 5);
    let skipped = ["list", "--state", "skipped", "--sink", "hook", "--json"];
    assert_eq!(fixture.cli_json(&skipped).await.len(), 3);
}

/// The events that the cursor's owner lacks arrive out of order.
#[tokio::test]
async fn ordered_sink_with_different_events_is_reported() {
    let fixture = WebhookFixture::new().await;
    fixture.base.write(1).await;
    let sink = |labels| fixture.sink_for("hook", labels, "order = \"commit\"");
    let _first = fixture.start_ready(&sink("\"*.created\"")).await;
    let _second = fixture.start_ready(&sink("\"*.updated\"")).await;
    eventually(TIMEOUT, "`status` reports the conflict", async || {
        let output = fixture.base.cli(&["status"], &[]).await;
        output.contains("only one of them delivers")
    })
    .await;
}

#[tokio::test]
async fn status_shows_which_instance_delivers_to_ordered_sink() {
    let fixture = WebhookFixture::new().await;
    fixture.base.write(1).await;
    let config = fixture.sink_for("hook", ALL, "order = \"commit\"");
    fs::write(fixture.config_path(), &config).unwrap();
    let _first = fixture.start_ready(&config).await;
    let _second = fixture.start_ready(&config).await;
    eventually(TIMEOUT, "one instance has all lanes", async || {
        let status = fixture.cli_json(&["status", "--json"]).await;
        let owners = status[0]["owners"].as_array().unwrap().iter();
        let owners =
            owners.filter(|owner| owner["sink"] == "hook" && owner["instance"].is_string());
        let mut lanes: Vec<_> = owners.map(|owner| owner["lanes"].as_u64()).collect();
        lanes.sort();
        lanes == [Some(0), Some(128)]
    })
    .await;
}

/// A delivery that is retried out of order, as for a label that the cursor's owner lacks.
#[tokio::test]
async fn retrying_delivery_to_ordered_sink_can_be_discarded() {
    let fixture = WebhookFixture::new().await;
    fixture.base.write(1).await;
    let config = fixture.sink_for("hook", ALL, "order = \"audit\"");
    fs::write(fixture.config_path(), &config).unwrap();
    assert!(fixture.start_ready(&config).await.stop().await.success());
    let (id, body) = row(doc! {});
    state::insert_retrying(
        &fixture.base.rows(),
        vec![body],
        "hook/created",
        DateTime::now(),
    )
    .await;
    fixture
        .cli_json(&["discard", &id, "--sink", "hook", "--json"])
        .await;
    let skipped = ["list", "--state", "skipped", "--sink", "hook", "--json"];
    assert_eq!(fixture.cli_json(&skipped).await.len(), 1);
}
