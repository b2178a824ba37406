//! Follows `docs/guides/debezium.md` with a real Debezium, whose messages are the reference.

mod records;

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use serde_json::{Value, json};
use sqlx::Row;
use test_support::{
    Debezium, Fixture, Sidecar, eventually,
    kafka::{self, Kafka, Record},
    sql::{Engine, SqlServer},
    store_test, unique,
};

const GUIDE: &str = include_str!("../../docs/guides/debezium.md");

/// Covers the start of Kafka Connect on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(400);

const PARTITIONS: u32 = 12;

/// The table from the documentation of the event router.
const TABLE: &str = "CREATE TABLE outboxevent (id uuid PRIMARY KEY, \
    aggregatetype varchar(255) NOT NULL, aggregateid varchar(255) NOT NULL, \
    type varchar(255) NOT NULL, payload jsonb)";

const STRINGS: &str = "key.converter=org.apache.kafka.connect.storage.StringConverter
    value.converter=org.apache.kafka.connect.storage.StringConverter";

const NO_SCHEMAS: &str = "key.converter=org.apache.kafka.connect.json.JsonConverter
    key.converter.schemas.enable=false
    value.converter=org.apache.kafka.connect.json.JsonConverter
    value.converter.schemas.enable=false";

/// Returns the first block of `language` in the guide that contains `text`.
fn block(language: &str, text: &str) -> &'static str {
    let mut blocks = GUIDE
        .split("```")
        .filter_map(|it| it.strip_prefix(language));
    let found = blocks.find(|block| block.contains(text));
    found.expect(text).trim()
}

/// Returns the setting in the guide's table `table`, in the row `row`.
fn cell(table: &str, row: &str) -> &'static str {
    let (_, rows) = GUIDE.split_once(&format!("| `{table}` |")).unwrap();
    let (_, rest) = rows.split_once(&format!("| {row} | ")).expect(row);
    let (cell, _) = rest.split_once(" |\n").unwrap();
    cell.strip_prefix('`')
        .map_or("", |it| it.trim_end_matches('`'))
}

/// An application that knows only Debezium's table.
struct Service {
    kafka: &'static Kafka,
    port: u16,
    fixture: Fixture,
    aggregates: [String; 2],
    /// The ids of the committed events of each key, in commit order.
    committed: RefCell<BTreeMap<String, Vec<String>>>,
}

impl Service {
    async fn new(server: &SqlServer) -> Self {
        let service = Self {
            kafka: kafka::shared().await,
            port: server.port().unwrap(),
            fixture: Fixture::on_sql_server(server).await.with_default_timers(),
            aggregates: [unique("Order"), unique("Customer")],
            committed: RefCell::default(),
        };
        service.fixture.sql().execute(TABLE).await;
        for topic in service.topics() {
            service.kafka.create_topic(&topic, PARTITIONS).await;
        }
        service
    }

    fn topics(&self) -> [String; 2] {
        self.aggregates
            .each_ref()
            .map(|it| format!("outbox.event.{it}"))
    }

    /// Returns the properties of a connector, whose slot is named like the database.
    fn connector(&self, extra: &str) -> String {
        let (name, port) = (&self.fixture.name, self.port);
        format!(
            "name={name}
            connector.class=io.debezium.connector.postgresql.PostgresConnector
            plugin.name=pgoutput
            database.hostname=127.0.0.1
            database.port={port}
            database.user=postgres
            database.dbname={name}
            slot.name={name}
            topic.prefix={name}
            table.include.list=public.outboxevent
            snapshot.mode=no_data
            transforms=outbox
            transforms.outbox.type=io.debezium.transforms.outbox.EventRouter
            {extra}"
        )
    }

    /// Waits until the connector's slot meets `condition`.
    async fn wait_slot(&self, condition: &str, debezium: &Debezium) {
        let sql = format!(
            "SELECT count(*) FROM pg_replication_slots LEFT JOIN pg_stat_replication \
             ON pid = active_pid WHERE database = current_database() AND {condition}"
        );
        eventually(TIMEOUT, condition, async || {
            let log = debezium.log();
            (self.fixture.sql().count(&sql).await == 1)
                .then_some(())
                .ok_or(log)
        })
        .await;
    }

    /// Runs a command line of the guide.
    async fn run(&self, line: &str) {
        let args = line.split_whitespace().skip(1);
        let args = Vec::from_iter(args.map(|it| it.trim_matches('\'')));
        self.fixture.run(&args).await;
    }

    fn start_relay(&self, config: &str) -> Sidecar {
        let config = config.replace("localhost:9092", &self.kafka.brokers()[0]);
        self.fixture.start_with(&config)
    }

    async fn wait_drained(&self, relay: &Sidecar) {
        eventually(TIMEOUT, "the relay has no backlog", async || {
            let sql = "SELECT count(*) FROM events_outbox WHERE state < 3";
            let backlog = self.fixture.sql().count(sql).await;
            (backlog == 0)
                .then_some(())
                .ok_or(relay.logs("").join("\n"))
        })
        .await;
    }

    /// Writes the `n`th event of `writer`. No two writers share a key.
    async fn write(&self, writer: usize, n: usize, payload: Option<Value>) {
        let key = match (writer, n % 23) {
            (0, 0) => String::new(),
            (_, 1) => format!("{writer}{}", "é".repeat(200)),
            (_, 2) => format!("{writer} \"\\\n\u{1b}😀"),
            (_, index) => format!("{writer}-{index}"),
        };
        let insert = "INSERT INTO outboxevent VALUES (gen_random_uuid(), $1, $2, $3, $4::jsonb) \
                      RETURNING id::text";
        let insert = sqlx::query(insert)
            .bind(self.aggregates[n % 23 / 20].clone())
            .bind(key.clone())
            .bind(["OrderPlaced", "Order line/added"][n % 2])
            .bind(payload.map(|it| it.to_string()));
        let mut tx = self.fixture.sql().pool.begin().await.unwrap();
        let id: String = insert.fetch_one(&mut *tx).await.unwrap().get(0);
        if !n.is_multiple_of(3) {
            let delete = sqlx::query("DELETE FROM outboxevent WHERE id = $1::uuid");
            delete.bind(id.clone()).execute(&mut *tx).await.unwrap();
        }
        if n % 10 == 9 {
            return tx.rollback().await.unwrap();
        }
        tx.commit().await.unwrap();
        self.committed.borrow_mut().entry(key).or_default().push(id);
    }

    fn written(&self) -> usize {
        self.committed.borrow().values().map(Vec::len).sum()
    }

    async fn wait_more_writes(&self) {
        let goal = self.written() + 200;
        eventually(TIMEOUT, "events are written", async || {
            self.written() > goal
        })
        .await;
    }

    /// Returns the topic and record of each message, in the order of its partition.
    async fn consume(&self) -> Vec<(String, Record)> {
        let mut messages = Vec::new();
        for topic in self.topics() {
            let records = self.kafka.read(&topic).await;
            messages.extend(records.into_iter().map(|it| (topic.clone(), it)));
        }
        messages
    }
}

fn id(record: &Record) -> &str {
    record.header("id").expect("an id header")
}

fn is_ours(record: &Record) -> bool {
    record.header("toa-row").is_some()
}

/// Asserts that all copies of an event are alike. Returns the number of events that only Debezium,
/// only the relay, and both have sent.
fn compare(messages: &[(String, Record)], value: fn(&[u8]) -> Value) -> [usize; 3] {
    let mut events = BTreeMap::new();
    for (topic, it) in messages {
        let body = (!it.is_tombstone).then(|| value(&it.body));
        let seen = (topic, it.partition, &it.key, body);
        let (first, senders) = events.entry(id(it)).or_insert((seen.clone(), 0));
        assert_eq!(*first, seen);
        *senders |= 1 << u8::from(is_ours(it));
    }
    [1, 2, 3].map(|senders| events.values().filter(|it| it.1 == senders).count())
}

async fn start_postgres() -> SqlServer {
    SqlServer::start_with(Engine::Postgres, &["--wal_level=logical"]).await
}

#[store_test(postgres, third_party)]
async fn switch_under_load_and_back_loses_nothing() {
    let server = start_postgres().await;
    let service = &Service::new(&server).await;
    let connectors = [service.connector(STRINGS)];
    let start_debezium = async || {
        let debezium = Debezium::start(service.kafka, &connectors).await;
        service.wait_slot("state = 'streaming'", &debezium).await;
        debezium
    };
    let (debezium, is_done) = (start_debezium().await, Cell::new(false));

    let write = async |writer| {
        let mut pace = tokio::time::interval(Duration::from_millis(25));
        for n in (0..).take_while(|_| !is_done.get()) {
            let payload = (n % 7 > 0).then(|| json!({ "n": n, "note": "é 😀", "gift": null }));
            service.write(writer, n, payload).await;
            pace.tick().await;
        }
    };
    let operate = async {
        service.wait_more_writes().await;
        service.run(block("sh", "--from outboxevent")).await;
        let position = "SELECT (pg_current_wal_lsn() - '0/0')::bigint";
        let position = service.fixture.sql().count(position).await;
        let has_passed = format!("confirmed_flush_lsn - '0/0' >= {position}");
        service.wait_slot(&has_passed, &debezium).await;
        debezium.stop().await;
        let relay = service.start_relay(block("toml", "[[sink]]"));
        service.wait_more_writes().await;
        let drop_slot = format!(
            "SELECT pg_drop_replication_slot('{}')",
            service.fixture.name
        );
        service.fixture.sql().execute(&drop_slot).await;
        service.wait_more_writes().await;

        let debezium = start_debezium().await;
        service.wait_more_writes().await;
        service.run(block("sh", "--remove")).await;
        service.wait_drained(&relay).await;
        relay.stop().await;
        service.wait_more_writes().await;
        is_done.set(true);
        debezium
    };
    let (debezium, ..) = tokio::join!(operate, write(0), write(1), write(2), write(3));

    let committed = service.committed.take();
    let expected = BTreeSet::from_iter(committed.values().flatten().map(String::as_str));
    let messages = eventually(TIMEOUT, "every event arrives", async || {
        let messages = service.consume().await;
        let arrived = BTreeSet::from_iter(messages.iter().map(|(_, it)| id(it)));
        assert!(arrived.is_subset(&expected), "a rolled-back event arrived");
        let missing = expected.len() - arrived.len();
        let problem = format!("{missing} are missing: {}", debezium.log());
        (missing == 0).then_some(messages).ok_or(problem)
    })
    .await;
    let counts = compare(&messages, |body| json!(String::from_utf8_lossy(body)));
    println!("only Debezium, only the relay, both: {counts:?}");
    assert!(counts.iter().all(|&count| count >= 100), "{counts:?}");

    // Each sender keeps the order of a key.
    for is_relay in [false, true] {
        let (mut received, mut seen) = (BTreeMap::<_, Vec<_>>::new(), BTreeSet::new());
        for (_, record) in &messages {
            if is_ours(record) == is_relay && seen.insert(id(record)) {
                received
                    .entry(record.key.clone().unwrap())
                    .or_default()
                    .push(id(record));
            }
        }
        for (key, ids) in received {
            let expected = committed[&key]
                .iter()
                .filter(|id| seen.contains(id.as_str()));
            assert_eq!(ids, Vec::from_iter(expected), "{key}");
        }
    }
}

#[store_test(postgres, third_party)]
async fn documented_settings_match_the_json_converter() {
    let (plain, wrapped) = ("`JsonConverter` without schemas", "`JsonConverter`");
    let expand = format!("{NO_SCHEMAS}\ntransforms.outbox.table.expand.json.payload=true");
    // The connector's properties, and the rows of the guide for the key and the value.
    let cases = [
        ("", wrapped, wrapped),
        (NO_SCHEMAS, plain, plain),
        (&expand, plain, "The same, with `table.expand.json.payload`"),
    ];
    let (server, mut services, mut connectors) = (start_postgres().await, Vec::new(), Vec::new());
    for (properties, ..) in cases {
        let service = Service::new(&server).await;
        connectors.push(service.connector(properties));
        services.push(service);
    }
    let debezium = Debezium::start(kafka::shared().await, &connectors).await;

    for (service, (_, key, value)) in services.iter().zip(cases) {
        service.wait_slot("state = 'streaming'", &debezium).await;
        let (options, key) = (cell("value.converter", value), cell("key.converter", key));
        let init = format!("toa-outbox init events_outbox --from outboxevent {options}");
        service.run(&init).await;
        let config = block("toml", "[[sink]]").replace("tombstones = true\n", "");
        let config = config.replace("\"{headers.aggregateid}\"", &json!(key).to_string());
        let relay = service.start_relay(&config);
        for n in 0..50 {
            let payload = (n % 7 > 0).then(|| json!({ "n": n, "notes": ["é \"😀\""] }));
            service.write(0, n, payload).await;
        }
        service.wait_drained(&relay).await;
        eventually(TIMEOUT, "both have sent every event", async || {
            let parse = |body: &[u8]| serde_json::from_slice(body).unwrap();
            let counts = compare(&service.consume().await, parse);
            let problem = format!("{counts:?}: {}", debezium.log());
            (counts == [0, 0, service.written()])
                .then_some(())
                .ok_or(problem)
        })
        .await;
    }
}
