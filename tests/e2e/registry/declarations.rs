//! A declared sink takes precedence over a discovering sink of the same name, per outbox.

use bson::DateTime;
use test_support::{
    Fixture, Sidecar, TIMEOUT, TestConsumer, event, eventually,
    features::{
        issues::wait_issue,
        registry::{count_received, new_fixture, register_sinks, start_ready, stop, write_changes},
    },
    state, store_test, unique,
};

/// An outbox whose declaration publishes to another exchange than discovery would.
struct Exchanges {
    fixture: Fixture,
    declaration: String,
    declared: TestConsumer,
    default: TestConsumer,
}

impl Exchanges {
    async fn new(fixture: Fixture) -> Self {
        let (fixture, exchange) = (fixture.with_broker().await, unique("shop"));
        Self {
            declaration: declaration(&fixture, &exchange),
            declared: TestConsumer::bind(fixture.amqp(), &exchange).await,
            default: fixture.consumer("created").await,
            fixture,
        }
    }

    async fn start_declared(&self) -> Sidecar {
        start_ready(&self.fixture, &self.declaration).await
    }

    /// Starts a discovering sidecar, and waits until it has relayed a row of another outbox.
    async fn start_discovering(&self, config: &str) -> Sidecar {
        let other = self.fixture.writable("other_outbox").await;
        other.write(1).await;
        let sidecar = start_ready(&self.fixture, config).await;
        other.wait_published().await;
        sidecar
    }

    /// Writes `count` rows and waits until they are published.
    async fn publish(&self, count: usize) -> Vec<String> {
        let ids = write_changes(&self.fixture, "created", count).await;
        self.fixture.wait_published().await;
        ids
    }

    /// Counts the `ids` that have reached the declared exchange, and the default one.
    fn counts(&self, ids: &[String]) -> [usize; 2] {
        [&self.declared, &self.default].map(|consumer| {
            let received = consumer.received();
            let is_received = |id: &&String| received.iter().any(|it| it.message_id == **id);
            ids.iter().filter(is_received).count()
        })
    }

    /// Asserts that all of `ids` reach the declared exchange, and none the default one.
    async fn assert_declaration_is_followed(&self, ids: &[String]) {
        eventually(TIMEOUT, "every row reaches an exchange", async || {
            self.counts(ids).iter().sum::<usize>() >= ids.len()
        })
        .await;
        assert_eq!(self.counts(ids), [ids.len(), 0], "[declared, default]");
    }
}

fn declaration(fixture: &Fixture, exchange: &str) -> String {
    let component = fixture.declaration("labels = ['created']");
    let sink = format!("[[sink]]\nname = 'amqp'\nkind = 'amqp'\nexchange = {exchange:?}\n");
    format!("mandatory = true\n{component}{sink}")
}

#[store_test(mongodb, postgres, mysql, mariadb)]
async fn discovering_sidecar_leaves_declared_outbox_alone() {
    let exchanges = Exchanges::new(new_fixture().await.with_default_timers()).await;
    let _declared = exchanges.start_declared().await;
    exchanges.publish(1).await;
    let _discovering = exchanges.start_discovering("").await;

    let ids = exchanges.publish(60).await;
    exchanges.assert_declaration_is_followed(&ids).await;
}

#[store_test(mongodb, postgres, mysql, mariadb)]
async fn declaration_takes_outbox_from_running_sidecar() {
    let mut exchanges = Exchanges::new(new_fixture().await.with_default_timers()).await;
    // Rows would wait for any discovered label that the declaration lacks.
    exchanges.declaration = exchanges.declaration.replace("labels = ['created']", "");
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
        exchanges.counts(&first)[0] == 60
    })
    .await;
}

/// The discovering sidecar still serves its other sink there, which shows that it saw the rows.
#[store_test(mongodb, postgres, mysql, mariadb)]
async fn stopped_declaration_keeps_its_outbox() {
    let exchanges = Exchanges::new(new_fixture().await.with_default_timers()).await;
    let fixture = &exchanges.fixture;
    let declared = exchanges.start_declared().await;
    exchanges.publish(1).await;
    stop(declared).await;
    let _discovering = exchanges.start_discovering(&fixture.sink("hook", "")).await;

    let ids = write_changes(fixture, "created", 20).await;
    fixture.wait_recorded("hook").await;
    assert_eq!(count_received(fixture, "hook", &ids), 20);
    assert_eq!(fixture.unpublished().await, 20);

    let _declared = exchanges.start_declared().await;
    fixture.wait_published().await;
    exchanges.assert_declaration_is_followed(&ids).await;
}

#[store_test(mongodb, postgres, mysql, mariadb)]
async fn discovering_sidecar_takes_over_removed_declaration() {
    let exchanges = Exchanges::new(new_fixture().await).await;
    let declared = exchanges.start_declared().await;
    exchanges.publish(1).await;
    let _discovering = exchanges.start_discovering("").await;
    stop(declared).await;

    let removal = "amqp --outbox orders_outbox";
    exchanges.fixture.remove_sink(removal).await;
    let ids = exchanges.publish(20).await;
    exchanges.default.wait_for(20, TIMEOUT).await;
    assert_eq!(exchanges.counts(&ids), [0, 20], "[declared, default]");
}

/// Waits until `command` shows the outbox, with or without `issue`.
async fn wait_for_report(fixture: &Fixture, command: &str, issue: &str, is_expected: bool) {
    let description = format!("`{command}` reports {issue:?}: {is_expected}");
    eventually(TIMEOUT, &description, async || {
        let output = fixture.try_run(command).await.text();
        output.contains(&fixture.component()) && output.contains(issue) == is_expected
    })
    .await;
}

#[store_test(mongodb, postgres, mysql, mariadb)]
async fn different_live_declarations_are_reported() {
    let fixture = new_fixture().await.with_broker().await;
    fixture.write(1).await;
    let [old, new] = ["old", "new"].map(|name| declaration(&fixture, &unique(name)));
    let old_sidecar = start_ready(&fixture, &old).await;
    let _first = start_ready(&fixture, &new).await;
    let second = start_ready(&fixture, &new).await;
    second.wait_for_log("acquired lanes").await;
    for command in ["status", "check"] {
        wait_for_report(&fixture, command, "different declarations", true).await;
    }

    // The two that remain have the same declaration.
    stop(old_sidecar).await;
    for command in ["status", "check"] {
        wait_for_report(&fixture, command, "different declarations", false).await;
    }
}

/// Starts two discovering sidecars that give the sink `hook` these options.
async fn start_pair(options: [&str; 2]) -> (Fixture, [Sidecar; 2]) {
    let fixture = new_fixture().await;
    write_changes(&fixture, "created", 1).await;
    let first = start_ready(&fixture, &fixture.sink("hook", options[0])).await;
    let second = start_ready(&fixture, &fixture.sink("hook", options[1])).await;
    (fixture, [first, second])
}

#[store_test(mongodb, postgres, mysql, mariadb)]
async fn different_filters_of_discovering_sidecars_are_reported() {
    let filters = ["filter = 'has(payload.a)'", "filter = 'has(payload.b)'"];
    let (fixture, _sidecars) = start_pair(filters).await;
    wait_for_report(&fixture, "status", "different declarations", true).await;
}

/// The events that the cursor's owner lacks arrive out of order.
#[store_test(mongodb, postgres, mysql, mariadb)]
async fn ordered_sink_with_different_events_is_reported() {
    let created = "events = ['*.created']\norder = 'commit'";
    let (fixture, _sidecars) = start_pair([created, &created.replace("created", "updated")]).await;
    wait_for_report(&fixture, "status", "only one of them delivers", true).await;
}

#[store_test(mongodb, postgres, mysql, mariadb)]
async fn status_shows_which_instance_delivers_to_ordered_sink() {
    let (fixture, _sidecars) = start_pair(["order = 'commit'"; 2]).await;
    let fixture = fixture.with_sink("hook", "order = 'commit'");
    eventually(TIMEOUT, "one instance has all lanes", async || {
        let status = fixture.run("status --json").await.json();
        let owners = status[0]["owners"].as_array().unwrap().iter();
        let owners = owners.filter(|it| it["sink"] == "hook" && it["instance"].is_string());
        let mut lanes: Vec<_> = owners.map(|owner| owner["lanes"].as_u64()).collect();
        lanes.sort();
        lanes == [Some(0), Some(128)]
    })
    .await;
}

#[store_test(mongodb, sql)]
async fn narrower_declaration_keeps_the_discovered_events() {
    let mut fixture = new_fixture().await;
    let component = fixture.declaration("labels = ['created', 'updated']");
    let [wide, narrow] =
        ["", "events = ['*.created']"].map(|it| component.clone() + &fixture.sink("hook", it));
    // An earlier handover leaves tombstones, which must not cancel later deliveries.
    register_sinks(&fixture, &wide).await;
    register_sinks(&fixture, &fixture.sink("hook", "")).await;
    fixture.remove_sink("hook --outbox orders_outbox").await;
    let mut backlog = fixture.emit("placed", 5).await;

    fixture.config = narrow;
    let sidecar = fixture.start().ready().await;
    backlog.extend(fixture.emit("placed", 3).await);
    let created = write_changes(&fixture, "created", 1).await;
    fixture.wait_received("hook", &created).await;
    wait_issue(&fixture, "hook", "orphaned").await;
    assert_eq!(count_received(&fixture, "hook", &backlog), 0);
    stop(sidecar).await;

    fixture.config = wide;
    let _sidecar = fixture.start().ready().await;
    fixture.wait_received("hook", &backlog).await;
    assert!(fixture.dead().await.is_empty());
}

/// A delivery that is retried out of order, as for a label that the cursor's owner lacks.
#[store_test(mongodb, sql)]
async fn retrying_delivery_to_ordered_sink_can_be_discarded() {
    let fixture = new_fixture().await.with_sink("hook", "order = 'audit'");
    fixture.write(1).await;
    register_sinks(&fixture, &fixture.config).await;
    let fields = state::retrying_fields("hook/*", DateTime::now());
    let ids = fixture.insert_with(vec![event("placed", 1)], fields).await;
    let discard = ["discard", &ids[0], "--sink", "hook", "--json"];
    fixture.run(&discard).await;
    assert_eq!(fixture.list_ids("--state skipped --sink hook").await, ids);
}

#[store_test(mongodb, sql)]
async fn status_tells_how_to_hand_a_declaration_to_discovery() {
    let fixture = new_fixture().await;
    let sink = fixture.sink("hook", "");
    register_sinks(&fixture, &(fixture.declaration("") + &sink)).await;
    let backlog = fixture.write(3).await;
    let _discovering = fixture.start_with(&sink);

    let status = eventually(TIMEOUT, "the sidecar is noticed", async || {
        let status = fixture.try_run("status").await;
        status.stdout.contains("hand it to").then_some(status)
    })
    .await;
    assert!(!status.stdout.contains("no relay is running"), "{status:?}");

    let command = status.line("hand it to").split('`').nth(1).unwrap();
    let command = command.trim_start_matches("toa-outbox");
    fixture.run(command).await;
    // Repeating it must not take the outbox from the discovering sidecar too.
    fixture.try_run(command).await.assert_code(1);
    fixture.wait_received("hook", &backlog).await;
}
