//! The operator commands and the console.

use std::process::Stdio;

use test_support::{Reply, Sidecar, TIMEOUT, eventually, store_test};
use tokio::{
    io::{AsyncBufReadExt, AsyncRead, AsyncWriteExt, BufReader},
    net::TcpStream,
    time::timeout,
};

use crate::fixture::{Fixture, now_millis};

/// Starts a relay, and leaves one row in each state. Each id is `row-` and the state.
async fn populate() -> (Fixture, Sidecar) {
    let fixture = Fixture::new().await;
    fixture
        .hook
        .respond_with(|request| match request.header("toa-row") {
            "row-dead" | "row-skipped" => Reply::status(422),
            "row-retrying" => Reply::status(500),
            _ => Reply::status(204),
        });
    let insert = r#"INSERT INTO outbox (event_id, name, payload, msg_key)
                    VALUES ('row-delivered', 'paid', '{"material": "clay"}', 'pot-7')"#;
    fixture.database.execute(insert).await;
    for id in ["row-dead", "row-skipped", "row-retrying"] {
        fixture.insert(id).await;
    }
    fixture
        .schedule("row-scheduled", now_millis() + 3_600_000)
        .await;

    let sidecar = fixture.start_with(&[("LISTEN", "127.0.0.1:0"), ("INTERVAL", "1s")]);
    fixture.wait_received("hook", "row-delivered").await;
    fixture
        .wait_listed("--state dead", &["row-dead", "row-skipped"])
        .await;
    fixture
        .wait_listed("--state retrying", &["row-retrying"])
        .await;
    fixture
        .run(&["discard", "row-skipped", "--sink", "hook"])
        .await;
    (fixture, sidecar)
}

/// Reads up to the first line that contains `text`, and returns that line.
async fn read_until(reader: impl AsyncRead + Unpin, text: &str) -> String {
    let mut lines = BufReader::new(reader).lines();
    let search = async {
        while let Some(line) = lines.next_line().await.unwrap() {
            if line.contains(text) {
                return line;
            }
        }
        panic!("the output ended without {text:?}");
    };
    timeout(TIMEOUT, search).await.expect(text)
}

#[store_test(sql)]
#[tokio::test]
async fn commands_inspect_and_replay_rows_in_every_state() {
    let (fixture, _sidecar) = populate().await;
    for (filter, id) in [
        ("--state outstanding", "row-retrying"),
        ("--state scheduled", "row-scheduled"),
        ("--state dead --sink hook --since 1h", "row-dead"),
        ("--state delivered --sink hook", "row-delivered"),
        ("--state skipped --reason discarded", "row-skipped"),
        ("--state all --key pot-7", "row-delivered"),
        ("--state all --event paid", "row-delivered"),
        ("--state delivered --newest --limit 1", "row-skipped"),
    ] {
        fixture.wait_listed(filter, &[id]).await;
    }
    for filter in [
        "--state unreadable",
        "--state dead --until 1h",
        "--state all --key x'y",
    ] {
        assert_eq!(fixture.list(filter).await, [""; 0], "{filter}");
    }
    assert_eq!(fixture.list("--state all").await.len(), 5);
    let output = fixture.try_run(&["list", "--where", r#"{"lane":1}"#]).await;
    assert!(
        output.code != Some(0) && output.stderr.contains("--where"),
        "{output:#?}"
    );

    for state in ["delivered", "dead", "skipped", "scheduled"] {
        let row = &fixture
            .run(&["show", &format!("row-{state}"), "--json"])
            .await
            .json()[0];
        assert_eq!(row["messages"][0]["delivery"]["state"], state, "{row}");
    }
    let status = &fixture.run(&["status", "--json"]).await.json()[0];
    assert!(status["due"] == 1 && status["scheduled"] == 1, "{status}");
    let status = fixture.run(&["status"]).await.stdout;
    assert!(status.contains("422") && status.contains("500"), "{status}");

    let replay = async |state| {
        let args = ["replay", "--sink", "hook", "--state", state];
        fixture.run(&args).await
    };
    // Once the receiver recovers, the retrying row may become a delivered one at any time.
    replay("delivered").await;
    fixture.hook.respond_with(|_| Reply::status(204));
    for state in ["dead", "skipped", "retrying"] {
        replay(state).await;
    }
    fixture.wait_listed("--state outstanding", &[]).await;
    let mut received = fixture.received("hook");
    received.sort();
    assert_eq!(
        received,
        [
            "row-dead",
            "row-delivered",
            "row-delivered",
            "row-retrying",
            "row-skipped"
        ]
    );
    let check = fixture.run(&["check"]).await.stdout;
    assert!(!check.contains("MongoDB"), "{check}");
}

#[store_test(sql)]
#[tokio::test]
async fn sink_can_be_paused_resumed_and_removed() {
    let mut fixture = Fixture::new().await;
    fixture.add_sink("other", "");
    fixture.insert("first").await;
    let sidecar = fixture.start();
    fixture.wait_drained().await;

    fixture
        .run(&["sinks", "pause", "hook", "--reason", "maintenance"])
        .await;
    // A running relay gives no sign of having read the pause, but a new one starts with it.
    assert!(sidecar.stop().await.success());
    let sidecar = fixture.start();
    fixture.insert("held").await;
    fixture.wait_listed("--sink other", &[]).await;
    assert_eq!(fixture.received("hook"), ["first"]);

    let status = fixture.run(&["status"]).await.stdout;
    let (_, rest) = status.split_once("--circuit ").expect(&status);
    let circuit: String = rest.chars().take_while(char::is_ascii_hexdigit).collect();
    fixture
        .run(&["sinks", "resume", "hook", "--circuit", &circuit])
        .await;
    fixture.wait_received("hook", "held").await;
    assert!(sidecar.stop().await.success());

    fixture.config.clear();
    fixture.add_sink("other", "");
    fixture.insert("orphaned").await;
    let _sidecar = fixture.start();
    fixture.wait_listed("--sink other", &[]).await;
    fixture
        .assert_fails(&["sinks", "remove", "hook"], "--yes")
        .await;
    fixture.run(&["sinks", "remove", "hook", "--yes"]).await;
    fixture.wait_drained().await;
    assert_eq!(
        fixture.list("--state skipped --reason cancelled").await,
        ["orphaned"]
    );
}

#[store_test(sql)]
#[tokio::test]
async fn tail_prints_only_new_rows() {
    let fixture = Fixture::new().await;
    fixture.insert("old").await;
    let mut command = fixture.command(&["tail"]);
    let mut child = command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    read_until(child.stderr.as_mut().unwrap(), "following").await;
    fixture.insert("new").await;
    let line = read_until(child.stdout.as_mut().unwrap(), "placed").await;
    assert!(line.starts_with("new\t"), "{line}");
}

#[store_test(sql)]
#[tokio::test]
async fn console_serves_every_page() {
    let (fixture, sidecar) = populate().await;
    let assert_page = async |path: &str, text: &str| {
        eventually(TIMEOUT, &format!("{path} shows {text:?}"), async || {
            let (status, body) = sidecar.get(path).await;
            assert!(!body.contains("MongoDB"), "{path}: {body}");
            (status == 200 && body.contains(text))
                .then_some(())
                .ok_or(body)
        })
        .await;
    };
    for (path, text) in [
        ("/", "hook"),
        ("/api/status", "hook"),
        ("/live", "Live"),
        ("/readyz", "hook"),
        ("/metrics", "toa_outbox_sink_dead_deliveries"),
    ] {
        assert_page(path, text).await;
    }
    for prefix in ["", "/api"] {
        for (path, text) in [
            ("/failures", "422"),
            ("/sinks", "hook"),
            ("/row?id=row-delivered", "clay"),
            ("/rows?state=all&key=pot-7", "row-delivered"),
            ("/actions", ""),
            ("/review?action=replay&sink=hook&state=dead", ""),
        ] {
            assert_page(&format!("{prefix}{path}"), text).await;
        }
        for state in ["delivered", "dead", "skipped", "retrying", "scheduled"] {
            assert_page(
                &format!("{prefix}/rows?state={state}"),
                &format!("row-{state}"),
            )
            .await;
        }
    }

    let line = sidecar.wait_for_log("serving /livez").await;
    let (_, address) = line.split_once("address=").unwrap();
    let mut stream = TcpStream::connect(address.trim()).await.unwrap();
    stream
        .write_all(b"GET /live/rows HTTP/1.0\r\nHost: localhost\r\n\r\n")
        .await
        .unwrap();
    // The stream does not signal when it starts following, so keep writing.
    let reader = tokio::spawn(read_until(stream, "streamed"));
    eventually(TIMEOUT, "the live page gets a row", async || {
        let insert = "INSERT INTO outbox (name, payload) VALUES ('streamed', '1')";
        fixture.database.execute(insert).await;
        reader.is_finished()
    })
    .await;
    reader.await.unwrap();
}
