//! Follows `docs/guides/tenants-migration.md`, from a sidecar for each tenant to one for all.

use std::{cell::Cell, collections::BTreeMap, fs, time::Duration};

use bson::doc;
use futures::future::join_all;
use rustix::process::Signal;
use serde_json::{Value, json};
use test_support::{
    EVENT, Fixture, OUTBOX, Progress, Reply, Sidecar, TIMEOUT, TestConsumer, event, eventually,
    features::{
        clients::assert_succeeds_with,
        seeded::{keyed, named_row},
    },
    store_test, with,
};
use tokio::time::sleep;

use super::home;

const GUIDE: &str = include_str!("../../../docs/guides/tenants-migration.md");
const HELM_VALUES: &str = include_str!("../../../examples/deploy/helm/ci/tenants-values.yaml");

const TENANTS: [&str; 3] = ["a", "b", "c"];
const KEYS: usize = 3;
const WRITE_DELAY: Duration = Duration::from_millis(80);

/// Several times [`WRITE_DELAY`], so that requests are in flight whenever a sidecar stops.
const RESPONSE_DELAY: Duration = Duration::from_millis(250);

/// The id of an event that the webhook handles, although it may respond with an error.
const UNACKNOWLEDGED: &str = "unacknowledged";

/// Passes the messages in a file through the Node package's inbox, and leaves only the payloads of
/// those that it lets the consumer handle.
const CONSUMER: &str = r"
const { readFileSync, writeFileSync } = require('node:fs')
const Database = require('better-sqlite3')
const { Inbox } = require('toa-outbox/sql')

const db = new Database(':memory:')
const file = process.argv[1]
Inbox.open(db).then((inbox) => {
  const claim = db.transaction(({ identity }) => inbox.claim(db, 'billing', identity))
  const handled = JSON.parse(readFileSync(file)).filter(claim)
  writeFileSync(file, JSON.stringify(handled.map(({ payload }) => payload)))
})
";

/// How the outboxes were named before the migration.
#[derive(Clone, Copy)]
enum Names {
    AfterDatabase,
    Shared,
}

/// Who delivers a tenant's events.
#[derive(Clone, Copy, PartialEq)]
enum Relay {
    Own,
    Home,
}

/// A service whose events go to RabbitMQ in key order, and to a slow webhook.
struct Service {
    home: Fixture,
    /// The configuration of each tenant's own sidecar.
    tenants: Vec<Fixture>,
    /// Bound to the former and the new exchanges.
    queue: TestConsumer,
    /// The number of events that all writers have inserted.
    written: Cell<usize>,
}

/// Returns the sink of the guide's Helm example.
fn documented_sink() -> String {
    let (_, sink) = HELM_VALUES.split_once("[[sink]]").expect("a sink");
    format!("[[sink]]{sink}")
}

/// Creates a tenant that `home` has never seen, and returns the configuration of its own sidecar.
async fn create_single(home: &Fixture, suffix: &str, names: Names) -> Fixture {
    let name = home.tenant_name(suffix);
    let mut single = home.tenant(suffix);
    single.settings.remove("TENANTS");
    single.settings.remove("TENANT");
    if home.store.is_mongo() {
        single = single.with("DATABASE", &name);
    } else {
        home.execute(&format!("CREATE SCHEMA \"{name}\"")).await;
        single.url = single.sql().url.clone();
    }

    let options = match names {
        Names::AfterDatabase => String::new(),
        Names::Shared => format!("--name {}", home.component()),
    };
    let init = format!("init {OUTBOX} --ordered {options}");
    single.run(&init).await;
    single
}

/// Stops `sidecar`. Fails unless the guide's checks allow another one to take over `tenant`.
async fn stop_and_check(mut sidecar: Sidecar, tenant: &Fixture) -> Result<(), String> {
    sidecar.signal(Signal::TERM);
    assert!(sidecar.wait().await.success());

    let drained = "in_flight=0 unwritten=0";
    assert!(GUIDE.contains(drained));
    let line = sidecar.wait_for_log("relay stopped").await;
    let retrying = tenant.list("--state retrying").await;
    if line.contains(drained) && retrying.is_empty() {
        Ok(())
    } else {
        Err(format!("{retrying:?} after {:?}", sidecar.logs("")))
    }
}

/// Waits until `status` reports `problem`.
async fn wait_status(home: &Fixture, problem: &str) {
    eventually(TIMEOUT, problem, async || {
        let status = home.run("status").await.stdout;
        status.contains(problem).then_some(()).ok_or(status)
    })
    .await;
}

impl Service {
    async fn create(names: Names) -> Self {
        let mut home = home().await.with_broker().await;
        home.config += &documented_sink();

        let mut tenants = Vec::new();
        let mut exchanges = vec![home.exchange(EVENT)];
        for suffix in TENANTS {
            tenants.push(create_single(&home, suffix, names).await);
            if matches!(names, Names::AfterDatabase) {
                exchanges.push(format!("{}.orders.{EVENT}", home.tenant_name(suffix)));
            }
        }

        let exchanges: Vec<_> = exchanges.iter().map(String::as_str).collect();
        let queue = TestConsumer::bind_all(home.amqp(), &exchanges).await;
        let service = Self {
            home,
            tenants,
            queue,
            written: Cell::new(0),
        };
        service.respond_to_unacknowledged(204);
        service
    }

    fn respond_to_unacknowledged(&self, status: u16) {
        self.home.hook.respond_with(move |request| {
            if request.header("toa-row").ends_with(UNACKNOWLEDGED) {
                Reply::status(status)
            } else {
                Reply::Delayed(RESPONSE_DELAY, Reply::status(204).into())
            }
        });
    }

    /// Writes events until `is_done`, and returns their number. Event `n` has the key `n % KEYS`.
    async fn write_until(&self, single: &Fixture, tenant: &str, is_done: &Cell<bool>) -> usize {
        let mut count = 0;
        while !is_done.get() {
            let lane = count % KEYS;
            let key = format!("order-{lane}");
            let row = event(EVENT, doc! { "tenant": tenant, "n": count as i64 });
            // A SQL store numbers the rows itself.
            let seq = count / KEYS + 1;
            let position = doc! { "key": &key, "lane": lane as i32, "seq": seq as i64 };
            single.insert(with(keyed(row, &key), position)).await;
            count += 1;
            self.written.set(self.written.get() + 1);

            // Slow down with the backlog, or it would grow without end on a busy machine.
            let backlog = self.written.get().saturating_sub(self.queue.distinct());
            sleep(WRITE_DELAY * (1 + backlog as u32 / 4)).await;
        }
        count
    }

    /// Waits until the webhook gets several more events of each of `tenants` from `relay`.
    async fn wait_flowing(&self, tenants: &[&str], relay: Relay) {
        let start = self.home.hook.requests().len();
        for tenant in tenants {
            let description = format!("the events of {tenant} flow");
            eventually(TIMEOUT, &description, async || {
                let found = self.home.hook.requests()[start..]
                    .iter()
                    .filter(|it| it.headers.contains_key("toa-tenant") == (relay == Relay::Home))
                    .filter(|request| request.json()["tenant"] == *tenant)
                    .count();
                found > KEYS
            })
            .await;
        }
    }

    /// Runs `steps` while every tenant writes, and asserts that each consumer handles each event
    /// once. Returns the result of `steps`: the sidecars that deliver the rest.
    async fn assert_handled_once<T>(&self, steps: impl Future<Output = T>) -> T {
        let is_done = Cell::new(false);
        let writers = self
            .tenants
            .iter()
            .zip(TENANTS)
            .map(|(single, tenant)| self.write_until(single, tenant, &is_done));
        let (counts, sidecars) = tokio::join!(join_all(writers), async {
            let sidecars = steps.await;
            is_done.set(true);
            sidecars
        });

        let mut rows = 0;
        for single in &self.tenants {
            single.wait_published().await;
            rows += single.rows().await.len();
        }
        eventually(TIMEOUT, "the queue has every event", async || {
            Progress::count(self.queue.distinct().min(rows) as u64, rows as u64)
        })
        .await;

        let mut written = Vec::new();
        for (tenant, count) in TENANTS.into_iter().zip(counts) {
            written.extend((0..count).map(|n| json!({ "tenant": tenant, "n": n })));
        }

        let from_queue = self.handle(self.queue_messages()).await;
        assert_eq!(from_queue.len(), rows);
        assert_eq!(by_key(&from_queue), by_key(&written));

        let mut from_webhook = self.handle(self.webhook_messages()).await;
        from_webhook.sort_by_key(|payload| payload["n"].as_u64());
        assert_eq!(from_webhook.len(), rows);
        assert_eq!(by_key(&from_webhook), by_key(&written));
        sidecars
    }

    fn queue_messages(&self) -> Vec<Value> {
        let mut messages = Vec::new();
        for message in self.queue.received() {
            let component = message.properties.app_id().as_ref().expect("a component");
            let identity = json!({
                "messageId": message.message_id, "type": message.kind, "appId": component.as_str(),
            });
            let payload: Value = serde_json::from_slice(&message.body).expect("a JSON body");
            messages.push(json!({ "identity": identity, "payload": payload }));
        }
        messages
    }

    /// Includes the requests that got an error.
    fn webhook_messages(&self) -> Vec<Value> {
        let requests = self.home.hook.requests();
        requests
            .iter()
            .map(|request| json!({ "identity": request.headers, "payload": request.json() }))
            .collect()
    }

    /// Returns the payloads that a consumer with an inbox handles, in the order of `messages`.
    async fn handle(&self, messages: Vec<Value>) -> Vec<Value> {
        let file = self.home.dir().join("messages.json");
        fs::write(&file, Value::from(messages).to_string()).expect("a file");

        let path = file.to_str().expect("a UTF-8 path");
        assert_succeeds_with("js", &["node", "-e", CONSUMER, path], &[]).await;
        serde_json::from_slice(&fs::read(file).expect("a file")).expect("payloads")
    }
}

/// Returns the numbers of the writers' events in `payloads`, by tenant and key.
fn by_key(payloads: &[Value]) -> BTreeMap<(&str, u64), Vec<u64>> {
    let mut keys = BTreeMap::<_, Vec<_>>::new();
    for payload in payloads {
        if let (Some(tenant), Some(n)) = (payload["tenant"].as_str(), payload["n"].as_u64()) {
            keys.entry((tenant, n % KEYS as u64)).or_default().push(n);
        }
    }
    keys
}

/// Tenant `a` stops at the first attempt, `b` has a delivery to retry, and `c` is overlooked.
async fn assert_migrates(names: Names) {
    let service = Service::create(names).await;
    let Service { home, tenants, .. } = &service;

    let steps = async {
        let [of_a, of_b, of_c] = [0, 1, 2].map(|index| tenants[index].start());
        service.wait_flowing(&TENANTS, Relay::Own).await;
        home.run("init").await;

        service.respond_to_unacknowledged(500);
        tenants[1].insert(named_row(UNACKNOWLEDGED)).await;
        tenants[1].wait_listed("--state retrying", 1).await;
        stop_and_check(of_b, &tenants[1]).await.unwrap_err();
        service.respond_to_unacknowledged(204);
        let of_b = tenants[1].start();
        tenants[1].wait_listed("--state retrying", 0).await;
        service.wait_flowing(&["b"], Relay::Own).await;

        stop_and_check(of_a, &tenants[0]).await.unwrap();
        stop_and_check(of_b, &tenants[1]).await.unwrap();
        let shared = home.start().ready().await;
        service.wait_flowing(&["a", "b"], Relay::Home).await;

        wait_status(home, "serves it as a single database").await;
        service.wait_flowing(&["c"], Relay::Own).await;
        assert!(of_c.stop().await.success());
        service.wait_flowing(&TENANTS, Relay::Home).await;
        shared
    };
    let _shared = service.assert_handled_once(steps).await;
    wait_status(home, "3 tenants, none with a problem").await;

    let last = service.queue.received().pop().expect("a message");
    assert_eq!(last.exchange, home.exchange(EVENT));
}

#[store_test(mongodb, postgres, main_stores)]
async fn tenants_with_default_names_migrate_under_load() {
    assert_migrates(Names::AfterDatabase).await;
}

#[store_test(mongodb, postgres, nightly)]
async fn tenants_with_one_name_migrate_under_load() {
    assert_migrates(Names::Shared).await;
}

#[store_test(mongodb, postgres, nightly)]
async fn tenant_goes_back_to_its_own_sidecar_under_load() {
    let service = Service::create(Names::AfterDatabase).await;
    let Service { home, tenants, .. } = &service;

    let steps = async {
        let own = tenants[0].start();
        service.wait_flowing(&["a"], Relay::Own).await;
        stop_and_check(own, &tenants[0]).await.unwrap();
        let shared = home.start().ready().await;
        service.wait_flowing(&TENANTS, Relay::Home).await;

        stop_and_check(shared, &tenants[0]).await.unwrap();
        let patterns = format!("{} !{}", home.tenant_name("*"), home.tenant_name("a"));
        let shared = home.clone().with("TENANTS", patterns).start();
        tenants[0].assert_fails("run", "it is a tenant of").await;
        tenants[0].run("init --restored").await;
        let own = tenants[0].start();

        service.wait_flowing(&["a"], Relay::Own).await;
        service.wait_flowing(&["b", "c"], Relay::Home).await;
        [own, shared]
    };
    service.assert_handled_once(steps).await;
}

#[store_test(mongodb, postgres)]
async fn sink_that_the_home_lacks_keeps_its_rows() {
    let home = home().await;
    let single = create_single(&home, "a", Names::AfterDatabase).await;
    let own = single.clone().with_sink("crm", "").start().ready().await;
    assert!(own.stop().await.success());

    let tenant = home.tenant("a");
    let ids = tenant.qualify(&tenant.write(3).await);
    let shared = home.start().ready().await;
    home.wait_received("hook", &ids).await;
    wait_status(&home, "its rows wait for sink crm").await;
    assert!(shared.stop().await.success());

    let _shared = home.clone().with_sink("crm", "").start();
    home.wait_received("crm", &ids).await;
    tenant.wait_published().await;
    assert_eq!(home.received("hook").len(), ids.len());
}

#[store_test(mongodb, postgres)]
async fn declared_outbox_is_handed_over_with_its_backlog() {
    let home = home().await;
    let mut single = create_single(&home, "a", Names::Shared).await;
    single.declare("");
    assert!(single.start().ready().await.stop().await.success());

    let tenant = home.tenant("a");
    let ids = tenant.qualify(&tenant.write(3).await);
    let _shared = home.start().ready().await;
    let remove = format!("sinks remove hook --outbox {OUTBOX}");
    wait_status(&home, &remove).await;
    assert!(GUIDE.contains(&remove.replace("hook", "amqp")));
    tenant.run(&remove).await;

    home.wait_received("hook", &ids).await;
    tenant.wait_published().await;
}

#[store_test(mongodb, postgres)]
async fn rows_wait_while_a_sink_selects_the_old_names() {
    let mut home = home().await;
    let corrected = home.clone();
    let old_names = format!("events = ['{}.orders.*']", home.tenant_name("a"));
    home.config = home.sink("hook", &old_names);
    let single = create_single(&home, "a", Names::AfterDatabase).await;
    assert!(single.start().ready().await.stop().await.success());

    let tenant = home.tenant("a");
    let ids = tenant.qualify(&tenant.write(3).await);
    let shared = home.start().ready().await;
    shared.wait_for_log("sink hook had events of").await;
    wait_status(&home, "sink hook had events of").await;
    wait_status(&home, "The backlog has 3 rows").await;
    assert!(shared.stop().await.success());

    let _shared = corrected.start();
    home.wait_received("hook", &ids).await;
}

#[store_test(mongodb, postgres)]
async fn idle_sidecar_that_was_not_stopped_is_reported() {
    let home = home().await;
    let single = create_single(&home, "a", Names::AfterDatabase).await;
    single.write(1).await;
    let _own = single.start().ready().await;
    single.wait_published().await;

    home.run("init").await;
    wait_status(&home, "serves it as a single database").await;
    let shared = home.start().ready().await;
    shared
        .wait_page("/readyz", 200, &home.tenant_name("a"))
        .await;
}

#[store_test(mongodb, postgres)]
async fn check_before_the_first_run_blames_no_tenant() {
    let home = home().await;
    let mut single = create_single(&home, "a", Names::AfterDatabase).await;
    let old_names = format!("events = ['{}.orders.*']", home.tenant_name("a"));
    single.config = home.sink("hook", &old_names);
    assert!(single.start().ready().await.stop().await.success());

    home.run("init").await;
    let check = home.run("check").await.stdout;
    assert!(!check.contains("its rows wait"), "{check}");
}

#[store_test(postgres)]
async fn schema_with_a_hyphen_can_have_its_own_sidecar() {
    let home = home().await;
    let tenant = home.create_tenant("42").await;
    let mut single = tenant.clone().with("SCHEMA", home.tenant_name("42"));
    single.settings.remove("TENANTS");
    single.run(&format!("init {OUTBOX} --print")).await;

    let _own = single.start().ready().await;
    super::assert_delivers(&tenant, 3).await;
}

#[store_test(mongodb, postgres)]
async fn outboxes_that_would_share_a_name_are_refused() {
    let home = home().await;
    let single = create_single(&home, "a", Names::Shared).await;
    single
        .run("init billing_outbox --name billing.orders")
        .await;

    let tenant = home.tenant("a");
    let ids = tenant.qualify(&tenant.write(3).await);
    let _shared = home.start().ready().await;
    wait_status(&home, "would both publish as").await;
    assert!(home.received("hook").is_empty());

    tenant
        .run("init billing_outbox --name billing.invoices")
        .await;
    home.wait_received("hook", &ids).await;
}

#[test]
fn guide_shows_the_helm_values() {
    let (_comment, values) = HELM_VALUES.split_once('\n').expect("several lines");
    assert!(GUIDE.contains(values));
}
