//! Messages that reach no queue, and exchanges that the broker has lost.

use test_support::{BrokerAdmin, Sidecar, TIMEOUT, eventually, servers, sql::Engine, store_test};

use crate::{console::http::Client, sidecar::any_store::AnyStore};

const UNROUTABLE: &str = "--state skipped --reason unroutable";

async fn with_broker(engine: Option<Engine>) -> (AnyStore, BrokerAdmin) {
    let (mut store, uri) = (AnyStore::new(engine).await, servers().await.rabbit.uri());
    store.add_broker(&uri);
    (store, BrokerAdmin::connect(&uri).await)
}

async fn wait_depth(admin: &BrokerAdmin, queue: &str, depth: u32) {
    let what = format!("the queue has {depth} messages");
    eventually(TIMEOUT, &what, async || admin.depth(queue).await >= depth).await;
}

/// Returns the sum of the series of a metric.
async fn metric(sidecar: &Sidecar, name: &str) -> f64 {
    let (_, body) = sidecar.get("/metrics").await;
    let series = body.lines().filter(|line| line.starts_with(name));
    series
        .map(|line| line.rsplit_once(' ').unwrap().1.parse::<f64>().unwrap())
        .sum()
}

#[store_test(mongodb, sql)]
#[tokio::test]
async fn messages_of_a_lost_exchange_are_kept_across_a_restart() {
    let (store, admin) = with_broker(Engine::current()).await;
    admin.queue(&store.exchange).await;
    let sidecar = store.start();
    store.write("first", 1).await;
    store.wait_listed("--state delivered", 1).await;

    admin.delete_exchange(&store.exchange).await;
    store.write("kept", 200).await;
    sidecar.wait_for_log("no exchange").await;
    assert!(sidecar.stop().await.success());
    let sidecar = store.start();
    sidecar.wait_for_log("sinks forget").await;

    // A consumer declares the exchange before it binds its queue.
    admin.declare_fanout(&store.exchange).await;
    sidecar.wait_for_log("returned by the broker").await;
    let queue = admin.queue(&store.exchange).await;
    wait_depth(&admin, &queue, 200).await;
    store.wait_listed("--state delivered", 201).await;
}

#[store_test(mongodb, sql)]
#[tokio::test]
async fn forgotten_consumer_releases_the_messages_of_a_lost_exchange() {
    let (store, admin) = with_broker(Engine::current()).await;
    admin.queue(&store.exchange).await;
    let sidecar = store.start();
    store.write("first", 1).await;
    store.wait_listed("--state delivered", 1).await;
    admin.delete_exchange(&store.exchange).await;
    store.write("kept", 3).await;
    sidecar.wait_for_log("sinks forget").await;

    let typo = store.run("sinks forget amqp typo").await.assert_code(2);
    assert!(typo.stderr.contains(&store.exchange), "{typo:?}");
    let forget = format!("sinks forget amqp {}", store.exchange);
    store.run(&forget).await.assert_code(0);
    store.wait_listed(UNROUTABLE, 3).await;
}

/// Waits until `status` reports `count` unroutable messages as an issue, and returns that line.
async fn wait_issue(store: &AnyStore, count: usize) -> String {
    let text = format!("{count} messages to {} were unroutable", store.exchange);
    eventually(TIMEOUT, &text, async || {
        let stdout = store.run("status").await.stdout;
        let line = stdout.lines().rfind(|line| line.contains(&text));
        line.map(str::to_owned).ok_or(stdout)
    })
    .await
}

async fn assert_no_issue(store: &AnyStore) {
    let status = store.run("status").await;
    assert!(!status.stdout.contains("were unroutable"), "{status:?}");
}

#[store_test(mongodb, sql)]
#[tokio::test]
async fn unroutable_messages_are_an_issue_until_replayed_or_discarded() {
    let (store, admin) = with_broker(Engine::current()).await;
    let sidecar = store.start();
    store.write("lost", 3).await;
    store.wait_listed(UNROUTABLE, 3).await;
    assert_no_issue(&store).await;

    let queue = admin.queue(&store.exchange).await;
    store.write("later", 1).await;
    store.wait_listed("--state delivered", 1).await;
    assert_eq!(metric(&sidecar, "toa_outbox_published_total").await, 1.0);
    assert_eq!(metric(&sidecar, "toa_outbox_unroutable_total").await, 3.0);
    wait_issue(&store, 3).await;

    store.run("discard lost0").await.assert_code(0);
    let issue = wait_issue(&store, 2).await.replace('\'', "");
    let (_, command) = issue.split_once("`toa-outbox ").unwrap();
    let replay = store.run(command.split('`').next().unwrap()).await;
    replay.line("replayed 2 rows");
    wait_depth(&admin, &queue, 3).await;
    assert_no_issue(&store).await;
}

#[tokio::test]
async fn unroutable_issue_has_a_replay_button_and_is_silenced_by_mandatory_false() {
    let (mut store, admin) = with_broker(None).await;
    let (tokens, token) = (
        tempfile::NamedTempFile::new().unwrap(),
        "anna-0123456789abcdefghij",
    );
    std::fs::write(&tokens, format!("anna write {token}")).unwrap();
    store
        .settings
        .push(("CONSOLE_TOKENS", tokens.path().display().to_string()));
    let queue = admin.queue(&store.exchange).await;
    let sidecar = store.start();
    store.write("first", 1).await;
    wait_depth(&admin, &queue, 1).await;
    admin.delete_queue(&queue).await;
    store.write("lost", 2).await;
    wait_issue(&store, 2).await;

    let line = sidecar.wait_for_log("serving /livez").await;
    let client = Client::at(line.split_once("address=").unwrap().1.trim(), token);
    let overview = client.get("/").await.body;
    let (_, link) = overview.split_once("href=\"/review").expect(&overview);
    let link = link.split('"').next().unwrap().replace("&amp;", "&");
    let review = client.get(&format!("/review{link}")).await.body;
    assert!(review.contains("Replay 2"), "{review}");

    assert!(sidecar.stop().await.success());
    store.settings.push(("MANDATORY", "false".into()));
    let sidecar = store.start();
    sidecar.wait_for_log("sink is active").await;
    assert_no_issue(&store).await;
}

#[tokio::test]
async fn mandatory_is_set_by_the_sink_or_a_variable() {
    let keeps = async |variable: &str, sink: &str| {
        let (mut store, admin) = with_broker(None).await;
        store.settings.push(("MANDATORY", variable.into()));
        store.config += sink;
        store.write("kept", 2).await;
        let sidecar = store.start();
        sidecar.wait_for_log("returned by the broker").await;
        let queue = admin.queue(&store.exchange).await;
        wait_depth(&admin, &queue, 2).await;
        let config = store.run("config --json --mandatory").await.json();
        assert_eq!(config[0]["settings"]["mandatory"]["value"], true);
    };
    tokio::join!(keeps("true", ""), keeps("false", "mandatory = true"));
}
