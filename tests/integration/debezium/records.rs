//! Compares whole records with Debezium's, for columns of many types.

use std::collections::BTreeMap;

use test_support::{
    Debezium, Fixture, engine, eventually,
    kafka::{self, Record},
    sql::{Engine, SqlServer},
    store_test, unique,
};

use super::{PARTITIONS, TIMEOUT, block, cell, is_ours};

const STRING: &str = "org.apache.kafka.connect.storage.StringConverter";
const BYTES: &str = "io.debezium.converters.BinaryDataConverter";
const JSON: &str = "org.apache.kafka.connect.json.JsonConverter";

/// A type, and values of it. `@` stands for the start of a hexadecimal literal.
type Column = (&'static str, &'static str);

const COMMON: &[Column] = &[
    ("smallint", "-5; 0"),
    ("bigint", "9007199254740993"),
    ("char(5)", "'é b'; ''"),
    ("varchar(9)", r#"'é "a '; ''"#),
    ("boolean", "true; false"),
    ("bit(1)", "b'1'; b'0'"),
    ("numeric(10,0)", "100; 0"),
    ("numeric(10,2)", "1.5; 0; -0.05"),
    ("numeric(20,10)", "0; 0.000001; -0.00000012; 0.0000000001"),
    ("double precision", "1; 0.1; 1e7; -1.25e-4; 9999999; 0"),
    ("date", "'2026-01-02'; '1960-01-01'"),
    ("time(0)", "'03:04:05'"),
    ("time(3)", "'03:04:05.67'"),
    ("time(6)", "'03:04:05.000001'; '24:00:00'"),
    ("json", r#"'{"a":  [1, "b c"]}'"#),
];

const POSTGRES: &[Column] = &[
    ("bytea", "@00ff'; @'; @ff0102030405060708090a0b0c0d0efe'"),
    ("uuid", "'ff010203-0405-0607-0809-0a0b0c0d0efe'"),
    ("real", "1; 0.1; 16777216; 'NaN'; '-Infinity'"),
    (
        "timestamptz",
        "'2026-01-02 03:04:05.678+00'; '2026-07-02 03:04:05'; 'infinity'; '-infinity'; \
         '0044-03-15 00:00+00 BC'; '12026-01-02 00:00+00'",
    ),
    ("timestamptz(3)", "'2026-01-02 03:04:05.67'; '2026-01-02'"),
    ("timestamptz(0)", "'2026-01-02 03:04:05'"),
    (
        "timestamp",
        "'2026-01-02 03:04:05.678'; '1969-01-01'; 'infinity'; '-infinity'",
    ),
    ("timestamp(0)", "'2026-01-02 03:04:05'; 'infinity'"),
    ("date", "'infinity'; '-infinity'"),
    ("jsonb", r#"'{"a":1}'"#),
    ("xml", "'<a/>'"),
    ("inet", "'10.0.0.1'; '10.0.0.0/8'"),
    ("int8range", "'[1,3)'"),
    ("mood", "'calm'"),
    ("moment", "'2026-01-02 03:04:05.67'"),
];

const MYSQL: &[Column] = &[
    ("binary(16)", "@00ff'; @ff0102030405060708090a0b0c0d0efe'"),
    ("blob", "@00ff'; @'"),
    ("bigint unsigned", "5; 18446744073709551615"),
    ("int(5) zerofill", "5"),
    ("timestamp NULL", "'2026-01-02 03:04:05'"),
    (
        "timestamp(3) NULL",
        "'2026-01-02 03:04:05.67'; '2026-01-02'",
    ),
    ("timestamp(6) NULL", "'2026-01-02 03:04:05.678'"),
    ("datetime", "'2026-01-02 03:04:05'; '1960-01-01'"),
    ("datetime(3)", "'2026-01-02 03:04:05.678'"),
    ("datetime(4)", "'2026-01-02 03:04:05.678'"),
    ("time", "'-100:00:00'"),
    ("year", "2026"),
    ("enum('a','b')", "'b'"),
    ("set('a','b')", "'a,b'"),
];

/// A connector, and the options that are documented as its equivalent.
struct Case {
    /// The definitions of `aggregateid`, `payload` and any headers, and their rows, for each table.
    tables: Vec<(String, Vec<String>)>,
    headers: Vec<(String, String)>,
    converters: [&'static str; 2],
    tombstones_on_empty: bool,
    options: &'static str,
    /// `None` for the default.
    message_key: Option<&'static str>,
}

fn cases() -> Vec<Case> {
    let (own, binary) = match engine() {
        Engine::Postgres => (POSTGRES, "bytea"),
        _ => (MYSQL, "varbinary(300)"),
    };
    let columns = [COMMON, own].concat();
    let values = |column: &Column| column.1.split("; ").chain(["NULL"]);
    let long = format!("@{}'", "fe".repeat(300));
    let uuid = "@ff0102030405060708090a0b0c0d0efe'";
    let keys = ["@00ff'", "@'", "@616263'", uuid, &long, "NULL", "@80'"];
    let payloads = [
        "'{}'", "''", "' \t\n'", "NULL", "'null'", "' a '", "'\u{a0}'",
    ];
    let binary_table = format!("aggregateid {binary}, payload text");
    let rows = keys.iter().zip(payloads);
    let rows = Vec::from_iter(rows.map(|(key, payload)| format!("{key}, {payload}")));
    let guide = Case {
        tables: vec![(binary_table.clone(), rows.clone())],
        headers: Vec::new(),
        converters: [BYTES, STRING],
        tombstones_on_empty: false,
        options: "--content-type application/json",
        message_key: Some(cell("key.converter", "`StringConverter`, or bytes")),
    };

    let content_types = ("text", "'application/avro'; 'json'; 'é'; ''");
    let (mut wide, mut wide_rows, mut headers) = (binary_table, rows, Vec::new());
    for (index, column) in [content_types].iter().chain(&columns).enumerate() {
        wide += &format!(", c{index} {}", column.0);
        for (row, value) in wide_rows.iter_mut().zip(values(column).cycle()) {
            *row += &format!(", {value}");
        }
        let name = format!("c{index}");
        let header = if index == 0 { "Content-Type" } else { &name };
        headers.push((header.to_owned(), name.clone()));
    }
    let every_header = Case {
        tables: vec![(wide, wide_rows)],
        headers,
        tombstones_on_empty: true,
        options: "--content-type application/json --empty-as-null",
        ..guide
    };
    let key_table = |column: &Column| {
        let rows = values(column).map(|key| format!(r#"{key}, '{{"a":  [1, "b c"]}}'"#));
        let definition = format!("aggregateid {}, payload json", column.0);
        (definition, rows.collect())
    };
    let every_key = Case {
        tables: columns.iter().map(key_table).collect(),
        headers: Vec::new(),
        converters: [STRING, STRING],
        message_key: None,
        ..guide
    };
    let quoted = Case {
        tables: guide.tables.clone(),
        headers: Vec::new(),
        converters: [JSON, JSON],
        tombstones_on_empty: true,
        options: "--quote --empty-as-null",
        message_key: Some(cell("key.converter", "`JsonConverter` without schemas")),
    };
    vec![guide, every_header, every_key.without_binary_keys(), quoted]
}

impl Case {
    /// `StringConverter` sends the name of a Java class for them.
    fn without_binary_keys(mut self) -> Self {
        self.tables.retain(|(_, rows)| !rows[0].starts_with('@'));
        self
    }

    fn connector(&self, name: &str, port: u16) -> String {
        let source = match engine() {
            Engine::Postgres => format!(
                "connector.class=io.debezium.connector.postgresql.PostgresConnector
                plugin.name=pgoutput
                database.user=postgres
                database.dbname={name}
                slot.name={name}
                table.include.list=public.source.*"
            ),
            _ => format!(
                "connector.class=io.debezium.connector.mysql.MySqlConnector
                database.user=root
                database.server.id={}
                include.schema.changes=false
                schema.history.internal=io.debezium.relational.history.MemorySchemaHistory
                table.include.list={name}.source.*",
                test_support::ports::allocate(1)
            ),
        };
        let ([key, value], tombstones) = (self.converters, self.tombstones_on_empty);
        let mut properties = format!(
            "{source}
            name={name}
            database.hostname=127.0.0.1
            database.port={port}
            topic.prefix={name}
            snapshot.mode=no_data
            key.converter={key}
            key.converter.schemas.enable=false
            value.converter={value}
            value.converter.schemas.enable=false
            transforms=outbox
            transforms.outbox.type=io.debezium.transforms.outbox.EventRouter
            transforms.outbox.route.tombstone.on.empty.payload={tombstones}\n"
        );
        let placements = self.headers.iter();
        let placements = placements.map(|(name, column)| format!("{column}:header:{name}"));
        if !self.headers.is_empty() {
            properties += "transforms.outbox.table.fields.additional.placement=";
            properties += &Vec::from_iter(placements).join(",");
        }
        properties
    }

    async fn create_tables(&self, fixture: &Fixture) {
        let mut id = "binary(16)";
        if engine() == Engine::Postgres {
            let types = "CREATE TYPE mood AS ENUM ('calm'); \
                CREATE DOMAIN millis AS timestamptz(3); CREATE DOMAIN moment AS millis";
            fixture.execute(types).await;
            id = "bytea";
        }
        for (index, (columns, _)) in self.tables.iter().enumerate() {
            let create = format!(
                "CREATE TABLE source{index} (id {id} PRIMARY KEY, aggregatetype text, type text, \
                 {columns})"
            );
            fixture.execute(&create).await;
        }
    }

    async fn install_triggers(&self, fixture: &Fixture) {
        for index in 0..self.tables.len() {
            let mut init = format!("init events_outbox --from source{index} {}", self.options);
            for (name, column) in &self.headers {
                init += &format!(" --header {name}={column}");
            }
            let output = fixture.run(&init).await;
            assert!(!output.stdout.contains("has the type"), "{output:?}");
        }
    }

    /// Writes from a session with unusual settings, and returns the number of rows.
    async fn write(&self, fixture: &Fixture, aggregate: &str) -> usize {
        let (mut script, hex) = match engine() {
            Engine::Postgres => (
                "SET timezone = 'Asia/Kathmandu'; SET datestyle = 'German'; \
                 SET extra_float_digits = -3; SET bytea_output = 'escape';"
                    .to_owned(),
                r"'\x",
            ),
            _ => ("SET time_zone = '+05:45';".to_owned(), "x'"),
        };
        let mut count = 0;
        for (index, (_, rows)) in self.tables.iter().enumerate() {
            for row in rows {
                count += 1;
                script += &format!(
                    "INSERT INTO source{index} VALUES (@{count:032x}', '{aggregate}', 'a', {row});"
                );
            }
        }
        fixture.execute(&script.replace('@', hex)).await;
        count
    }

    fn config(&self, broker: &str) -> String {
        let key = self.message_key.map(|it| format!("message_key = {it:?}"));
        block("toml", "[[sink]]")
            .replace("localhost:9092", broker)
            .replace(
                r#"message_key = "{headers.aggregateid}""#,
                &key.unwrap_or_default(),
            )
    }

    fn assert_same(&self, ours: &Record, theirs: &Record) {
        let parts = |it: &Record| {
            let value = (!it.is_tombstone).then(|| it.body.clone());
            (it.key_bytes.clone(), value)
        };
        assert_eq!(parts(ours), parts(theirs), "{ours:?}\n{theirs:?}");
        if theirs.key.is_some() {
            assert_eq!(ours.partition, theirs.partition, "{ours:?}");
        }
        let names = self.headers.iter().map(|(name, _)| &**name);
        for name in names.chain(["id"]) {
            let value = |it: &Record| {
                let is_null = it.null_headers.iter().any(|null| null == name);
                it.header(name).map(|it| (!is_null).then(|| it.to_owned()))
            };
            // A record of ours always has a content type.
            if name == "Content-Type" && value(theirs) == Some(None) {
                assert_eq!(ours.header("content-type"), Some("application/json"));
                continue;
            }
            assert!(value(theirs).is_some(), "{name}: {theirs:?}");
            assert_eq!(value(ours), value(theirs), "{name}: {ours:?}");
        }
    }
}

#[store_test(postgres, mysql, third_party, every_store)]
async fn keys_headers_and_tombstones_match() {
    let (arguments, streams): (&[_], _) = match engine() {
        Engine::Postgres => (
            &["--wal_level=logical"],
            "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming'",
        ),
        _ => (
            &["--log-bin=binlog", "--server-id=1"],
            "SELECT count(*) FROM information_schema.processlist WHERE command LIKE 'Binlog Dump%'",
        ),
    };
    let server = SqlServer::start_with(engine(), arguments).await;
    let (kafka, cases) = (kafka::shared().await, cases());
    let (mut fixtures, mut connectors) = (Vec::new(), Vec::new());
    for case in &cases {
        let fixture = Fixture::on_sql_server(&server).await.with_default_timers();
        case.create_tables(&fixture).await;
        case.install_triggers(&fixture).await;
        connectors.push(case.connector(&fixture.name, server.port().unwrap()));
        fixtures.push(fixture);
    }
    let debezium = Debezium::start(kafka, &connectors).await;
    eventually(TIMEOUT, "every connector streams", async || {
        let count = fixtures[0].sql().count(streams).await;
        let log = debezium.log();
        (count == cases.len() as i64).then_some(()).ok_or(log)
    })
    .await;

    for (case, fixture) in cases.iter().zip(&fixtures) {
        let aggregate = unique("Order");
        let topic = format!("outbox.event.{aggregate}");
        kafka.create_topic(&topic, PARTITIONS).await;
        let count = case.write(fixture, &aggregate).await;
        let relay = fixture.start_with(&case.config(&kafka.brokers()[0]));
        eventually(TIMEOUT, "both have sent every event", async || {
            let logs = format!("{}\n{}", debezium.log(), relay.logs("").join("\n"));
            let has_all = kafka.count(&topic).await >= 2 * count;
            has_all.then_some(()).ok_or(logs)
        })
        .await;
        let records = kafka.read(&topic).await;
        let [ours, theirs] = [true, false].map(|is_relay| {
            let sent = records.iter().filter(|it| is_ours(it) == is_relay);
            BTreeMap::from_iter(sent.map(|it| (it.header("id"), it)))
        });
        assert_eq!(theirs.len(), count);
        assert_eq!(Vec::from_iter(ours.keys()), Vec::from_iter(theirs.keys()));
        for (ours, theirs) in ours.values().zip(theirs.values()) {
            case.assert_same(ours, theirs);
        }
    }
}
