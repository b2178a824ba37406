//! Content types, columns of headers, due times, empty payloads, and what `init` says about them.

use serde_json::{Value, json};
use test_support::{BrokerAdmin, Fixture, TIMEOUT, engine, eventually, sql::Engine, store_test};

use super::{COLUMNS, binary, deliver, init_with, migrate, setup, unusual_session};

/// 2036-01-02T03:04:05Z.
const DUE: i64 = 2_082_855_845_000;

async fn insert(fixture: &Fixture, payload: Option<&str>, extra: Option<&str>) {
    let sql = "INSERT INTO legacy (id, type, payload, extra) VALUES ('1', 'placed', ?, ?)";
    let query = sqlx::query(engine().sql(sql));
    let query = query.bind(payload.map(str::to_owned));
    let query = query.bind(extra.map(str::to_owned));
    query.execute(&fixture.sql().pool).await.unwrap();
}

fn with_extra(kind: &str) -> String {
    format!("{COLUMNS}, extra {kind}")
}

#[store_test(sql, every_store)]
async fn content_type_comes_from_a_column() {
    let (fixture, _) = setup(&with_extra("text")).await;
    fixture
        .run(&init_with(&["--header=Content-TYPE=extra"]))
        .await;
    let rows = [
        ("<a/>", Some("application/xml"), "application/xml"),
        ("[1]", Some("application/ld+json"), "application/ld+json"),
        ("[2]", None, "application/json"),
        ("[3]", Some("a/b\r\nx: y"), "application/json"),
    ];
    for (payload, content_type, _) in rows {
        insert(&fixture, Some(payload), content_type).await;
    }
    let _sidecar = fixture.start();
    fixture.wait_finished().await;
    let requests = fixture.hook.requests();
    for (payload, _, expected) in rows {
        let request = requests.iter().find(|it| it.body == payload.as_bytes());
        assert_eq!(request.unwrap().header("content-type"), expected);
    }
}

#[store_test(postgres, every_store)]
async fn content_type_becomes_the_amqp_property() {
    let mut fixture = setup(&with_extra("text")).await.0.with_broker().await;
    let exchange = &fixture.name;
    let keys = format!("exchange = '{exchange}'\nexchange_type = 'fanout'");
    fixture.config = format!("[[sink]]\nname = 'amqp'\nkind = 'amqp'\n{keys}\n");
    fixture
        .run(&init_with(&["--header=content-type=extra"]))
        .await;
    let admin = BrokerAdmin::connect(fixture.amqp()).await;
    let queue = admin.queue(&fixture.name).await;
    insert(&fixture, Some("1"), Some("a/b")).await;
    let _sidecar = fixture.start();
    let message = eventually(TIMEOUT, "it arrives", async || admin.get(&queue).await).await;
    assert_eq!(*message.properties.content_type(), Some("a/b".into()));
}

#[store_test(sql)]
async fn headers_that_a_sink_would_drop_are_refused_or_reported() {
    let (fixture, _) = setup(COLUMNS).await;
    for name in ["toa-row", "TOA-Key", "toa.io/amqp", "unmapped-headers"] {
        let args = format!("init --from legacy --header {name}=id");
        fixture.assert_fails(&args, "sets this header itself").await;
    }
    for (name, sink) in [
        ("Nats-Msg-Id", "NATS sinks"),
        ("BCC", "RabbitMQ sinks"),
        ("ce_type", "sinks with `cloud_events`"),
        ("tenant", "sink hook"),
    ] {
        let args = format!("init --from legacy --header {name}=id");
        let warning = format!("the header {name} is not forwarded by {sink}");
        fixture.run(&args).await.line(&warning);
        let printed = fixture.run(&format!("{args} --print")).await;
        assert!(printed.stderr.contains(&warning), "{printed:?}");
    }
    let args = "init --from legacy --header x-tenant=id,content-type=type";
    let output = fixture.run(args).await;
    assert!(!output.stdout.contains("warning"), "{output:?}");
}

#[store_test(postgres, mysql, mariadb, every_store)]
async fn types_that_debezium_sends_differently_are_reported() {
    let kinds: &[_] = match engine() {
        Engine::Postgres => &["text[]", "numeric", "interval", "timetz", "point", "bit(4)"],
        _ => &["float", "bit(12)", "point"],
    };
    for kind in kinds {
        let (fixture, _) = setup(&with_extra(kind)).await;
        for (option, part) in [
            ("--header=x-a=extra", "the header x-a"),
            ("--column=aggregateid=extra", "the key"),
            ("--column=payload=extra", "the payload"),
        ] {
            let output = fixture.run(&init_with(&[option])).await;
            let line = output.line("warning: column extra has the type");
            assert!(line.contains(part), "{line}");
        }
        let printed = fixture.run(&init_with(&["--print"])).await;
        assert!(printed.stderr.contains("cannot see the types"));
    }
    let (fixture, _) = setup(&with_extra("bigint")).await;
    let args = init_with(&["--quote", "--column=aggregateid=extra"]);
    fixture.run(&args).await.line("omit quote()");
}

#[store_test(sql, every_store)]
async fn empty_payload_can_be_null_in_every_format() {
    let (mut fixture, _) = setup(&with_extra("text")).await;
    let long = " ".repeat(60_000);
    let formats: [&[&str]; 4] = [
        &[],
        &["--content-type=a/b"],
        &["--quote"],
        &["--quote", "--envelope={}"],
    ];
    let payloads = [Some(" a"), None, Some(""), Some("\t\u{1}\n"), Some(&*long)];
    for format in formats {
        let options = [format, &["--empty-as-null"]].concat();
        fixture.run(&init_with(&options)).await;
        for payload in payloads {
            insert(&fixture, payload, None).await;
        }
    }
    let messages = deliver(&mut fixture).await;
    assert_eq!(messages.len(), formats.len() * payloads.len());
    for (index, message) in messages.iter().enumerate() {
        let is_empty = index % payloads.len() > 0;
        assert_eq!(message["body"].is_null(), is_empty, "{index}: {message}");
    }
    assert_eq!(binary(&messages[payloads.len()]), ("a/b", " a".into()));
}

#[store_test(sql, every_store)]
async fn column_of_headers_is_merged_and_nothing_is_lost() {
    let (mut fixture, _) = setup(&with_extra("text")).await;
    let options = [
        "--headers-from=extra",
        "--column=aggregatetype=none,aggregateid=none",
    ];
    fixture.run(&init_with(&options)).await;
    let typed = json!({ "a.b": "é", "n": 7, "yes": true, "none": null, "list": [{ "a": 1 }] });
    let deep = format!(r#"{{"a":{}{}}}"#, "[".repeat(5000), "]".repeat(5000));
    // The column, the headers that it adds, and whether it is kept as well.
    let cases: [(Option<&str>, Value, bool); 15] = [
        (Some(&typed.to_string()), typed.clone(), false),
        (Some(r#"{"id":"1"}"#), json!({}), false),
        (None, json!({}), false),
        (Some(""), json!({}), false),
        (Some("null"), json!({}), false),
        (Some("[]"), json!({}), false),
        (Some(r#"{"id":"2","a":"b"}"#), json!({ "a": "b" }), true),
        (Some(r#"{"a":"b","a":"c"}"#), json!({ "a": "b" }), true),
        (Some(r#"{"toa-row":"x","a":1}"#), json!({ "a": 1 }), true),
        (Some(r#"{"unmapped-headers":"x"}"#), json!({}), true),
        (Some(r#"{"\u0000":1}"#), json!({}), true),
        (Some(r#"{"a":"#), json!({}), true),
        (Some(r#"["a"]"#), json!({}), true),
        (Some("7"), json!({}), true),
        (Some(&deep), json!({}), true),
    ];
    for (column, ..) in &cases {
        insert(&fixture, Some("1"), *column).await;
    }
    insert(&fixture, Some("<a/>"), Some(r#"{"Content-Type":"a/b"}"#)).await;
    let messages = deliver(&mut fixture).await;
    assert_eq!(binary(&messages[cases.len()]).0, "a/b");
    for (message, (column, mut expected, is_kept)) in messages.iter().zip(cases) {
        (expected["id"], expected["type"]) = ("1".into(), "placed".into());
        if is_kept {
            expected["unmapped-headers"] = column.into();
        }
        assert_eq!(message["headers"], expected);
    }
}

/// One row is written before the trigger exists, because the copy has its own statement.
#[store_test(sql, every_store)]
async fn column_of_headers_may_have_any_type() {
    let kinds: &[_] = match engine() {
        Engine::Postgres => &["json", "jsonb", "bytea"],
        _ => &["json", "blob"],
    };
    for kind in kinds {
        let (mut fixture, _) = setup(&with_extra(kind)).await;
        for _ in 0..2 {
            let insert = r#"INSERT INTO legacy (extra) VALUES ('{"a": "é"}')"#;
            fixture.execute(insert).await;
            let args = "init --from legacy --headers-from extra --unsent true --order-by id";
            fixture.run(args).await;
        }
        let messages = deliver(&mut fixture).await;
        let values = Vec::from_iter(messages.iter().map(|it| &it["headers"]["a"]));
        assert_eq!(values, ["é"; 2], "{kind}");
    }
}

/// Each row is written before and after the trigger exists.
#[store_test(sql, every_store)]
async fn due_time_is_read_from_any_type_in_any_zone() {
    const PAST: &str = "'2020-01-02 03:04:05'";
    const UTC: &str = "'2036-01-02 03:04:05'";
    const LOCAL: &str = "'2036-01-02 08:49:05'";
    const OFFSET: &str = "'2036-01-02T05:04:05.0000000+02:00'";
    // The type, values that mean `DUE`, and values that are due at once.
    let mut cases: Vec<(_, &[_], &[_])> =
        vec![("bigint", &["2082855845", "2082855845000"], &["0", "-1"])];
    cases.extend_from_slice(match engine() {
        Engine::Postgres => &[
            ("timestamp(0)", &[UTC], &[PAST, "'-infinity'"]),
            ("timestamptz", &[LOCAL, OFFSET], &[PAST]),
            ("text", &[UTC, OFFSET], &["'soon'", "''", "'1.2.3'"]),
        ],
        Engine::MySql | Engine::MariaDb => &[
            ("datetime(6)", &[UTC], &[PAST, "'0001-01-01'"]),
            ("timestamp NULL", &[LOCAL], &[PAST]),
        ],
        Engine::Sqlite => &[("text", &[UTC, OFFSET], &[PAST, "'soon'", "''", "x'00'"])],
    });
    for (kind, later, at_once) in cases {
        let (fixture, _) = setup(&with_extra(kind)).await;
        let values = later.iter().chain(at_once).chain(&["NULL"]);
        let rows = Vec::from_iter(values.map(|it| format!("({it})")));
        let session = unusual_session();
        let insert = format!(
            "{session}; INSERT INTO legacy (extra) VALUES {}",
            rows.join(",")
        );
        for _ in 0..2 {
            fixture.execute(&insert).await;
            let args = "init --from legacy --not-before extra --unsent true --order-by id";
            fixture.run(args).await;
        }
        let count = async |it: &str| fixture.count_sql(&format!("outbox WHERE {it}")).await;
        let counts = [
            count(&format!("not_before = {DUE}")).await,
            count("not_before IS NULL").await,
        ];
        let expected = [later.len(), at_once.len() + 1].map(|it| 2 * it as i64);
        assert_eq!(counts, expected, "{kind}");
    }
}

#[store_test(sql, every_store)]
async fn scheduled_row_waits_and_due_ones_keep_their_order() {
    let (fixture, _) = setup(&with_extra("bigint")).await;
    let args = init_with(&["--not-before=extra", "--ordered"]);
    fixture.run(&args).await;
    let _sidecar = fixture.start();
    let now = || bson::DateTime::now().timestamp_millis();
    let soon = now() + 3000;
    let insert = format!(
        "INSERT INTO legacy (aggregateid, extra) VALUES ('k', 1), ('k', {DUE}), ('k', {soon}), \
         ('k', NULL)"
    );
    fixture.execute(&insert).await;
    fixture.wait_distinct("hook", 3).await;
    assert!(now() >= soon);
    fixture.wait_listed("--state scheduled", 1).await;
    assert_eq!(fixture.distinct("hook"), 3);
    let numbered = "outbox WHERE seq > 0 AND (id = 1 OR id = 4)";
    assert_eq!(fixture.count_sql(numbered).await, 2);
}

#[store_test(postgres, mysql, mariadb, every_store)]
async fn printed_statements_ignore_the_time_zone_of_every_session() {
    let (kind, types): (_, &[_]) = match engine() {
        Engine::Postgres => ("timestamptz(3)", &[]),
        _ => ("timestamp(3) NULL", &["--column-type=extra=timestamp"]),
    };
    let (mut fixture, _) = setup(&with_extra(kind)).await;
    let session = unusual_session();
    let insert = format!("{session}; INSERT INTO legacy (extra) VALUES ('2026-01-02 08:49:05.67')");
    fixture.execute(&insert).await;
    let options = [
        "--header=extra",
        "--not-before=extra",
        "--unsent=true",
        "--order-by=id",
    ];
    let args = init_with(&options);
    if !types.is_empty() {
        let print = [&args[..], &["--print"]].concat();
        fixture.assert_fails(&print, "--column-type").await;
    }
    migrate(&fixture, &[&args, types].concat()).await;
    fixture.execute(&insert).await;
    let messages = deliver(&mut fixture).await;
    let values = Vec::from_iter(messages.iter().map(|it| &it["headers"]["extra"]));
    assert_eq!(values, ["2026-01-02T03:04:05.670Z"; 2]);
}

#[store_test(postgres, mysql, mariadb, every_store)]
async fn column_that_cannot_be_a_due_time_is_refused() {
    let (fixture, _) = setup(&with_extra("time")).await;
    let args = init_with(&["--not-before=extra"]);
    fixture.assert_fails(&args, "has the type time").await;
    assert!(fixture.sql().meta("registry").await.is_err());
}

#[store_test(postgres, mysql, every_store)]
async fn command_of_the_guide_fits_the_table_of_symfony() {
    let guide = include_str!("../../../../docs/guides/debezium.md");
    let mut commands = guide
        .split("```")
        .filter_map(|it| it.strip_prefix("sh\ntoa-outbox "));
    let command = commands
        .find(|it| it.contains("messenger_messages"))
        .unwrap();
    let time = match engine() {
        Engine::Postgres => "timestamp(0)",
        _ => "datetime",
    };
    let columns = "id bigint, body text, headers text, queue_name varchar(190)";
    let (mut fixture, _) = setup(&format!("{columns}, available_at {time}")).await;
    fixture
        .execute("ALTER TABLE legacy RENAME TO messenger_messages")
        .await;
    fixture
        .run(&command.replace('\\', "").replace("events_outbox", ""))
        .await;
    let insert = r#"INSERT INTO messenger_messages VALUES (1, '2', '{"type":"Sms"}', 'default', '2020-01-02')"#;
    fixture.execute(insert).await;
    let expected = json!({ "id": "1", "aggregatetype": "default", "type": "Sms" });
    assert_eq!(deliver(&mut fixture).await[0]["headers"], expected);
}

#[store_test(postgres, mysql, mariadb, every_store)]
async fn row_that_is_due_at_its_insert_is_not_scheduled() {
    let kinds = match engine() {
        Engine::Postgres => ["timestamptz DEFAULT now()", "timestamptz(0) DEFAULT now()"],
        _ => ["timestamp(6) DEFAULT now(6)", "timestamp DEFAULT now()"],
    };
    for kind in kinds {
        let (fixture, _) = setup(&with_extra(kind)).await;
        fixture.run(&init_with(&["--not-before=extra"])).await;
        for _ in 0..20 {
            fixture
                .execute("INSERT INTO legacy (type) VALUES ('a')")
                .await;
        }
        let due = fixture.count_sql("outbox WHERE not_before IS NULL").await;
        assert_eq!(due, 20, "{kind}");
    }
}

#[store_test(sql, every_store)]
async fn unix_time_may_be_in_microseconds() {
    let (fixture, _) = setup(&with_extra("bigint")).await;
    fixture.run(&init_with(&["--not-before=extra"])).await;
    let insert = format!("INSERT INTO legacy (extra) VALUES ({DUE}000)");
    fixture.execute(&insert).await;
    let due = format!("outbox WHERE not_before = {DUE}");
    assert_eq!(fixture.count_sql(&due).await, 1);
}

#[store_test(postgres, every_store)]
async fn condition_that_depends_on_the_time_zone_is_refused() {
    let (fixture, _) = setup(&with_extra("timestamptz")).await;
    let insert = "INSERT INTO legacy (extra) VALUES ('2026-01-02 08:30Z')";
    fixture.execute(insert).await;
    let args = |condition| init_with(&["--order-by=id", "--unsent", condition]);
    let local = args("extra >= '2026-01-02 09:00'");
    fixture.assert_fails(&local, "time zone").await;
    fixture.run(&args("extra >= '2026-01-02 09:00+01'")).await;
    assert_eq!(fixture.count_sql("outbox").await, 1);
}

#[store_test(postgres, mysql, mariadb, every_store)]
async fn default_that_debezium_would_send_for_null_is_a_warning() {
    let (fixture, _) = setup(&with_extra("varchar(9) DEFAULT 'none'")).await;
    let is_warned = async |args: &[&str]| {
        let output = fixture.run(&init_with(args)).await;
        output.text().contains("has a default")
    };
    assert!(!is_warned(&[]).await && is_warned(&["--header=extra"]).await);
}
