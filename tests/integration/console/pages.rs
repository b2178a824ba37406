//! Every page and its JSON, with rows in every state.

use test_support::{TIMEOUT, eventually, store_test};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::TcpStream,
};

use crate::common::seeded::rows_in_every_state;

#[store_test(mongodb, sql, every_store)]
async fn console_serves_every_page() {
    let (fixture, sidecar) = rows_in_every_state().await;
    let assert_page = async |path: &str, text: &str| {
        eventually(TIMEOUT, &format!("{path} shows {text:?}"), async || {
            let (status, body) = sidecar.get(path).await;
            let is_misnamed = !fixture.store.is_mongo() && body.contains("MongoDB");
            assert!(!is_misnamed, "{path}: {body}");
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
            let path = format!("{prefix}/rows?state={state}");
            assert_page(&path, &format!("row-{state}")).await;
        }
    }

    let mut stream = TcpStream::connect(sidecar.address().await).await.unwrap();
    let request = b"GET /live/rows HTTP/1.0\r\nHost: localhost\r\n\r\n";
    stream.write_all(request).await.unwrap();
    let reader = tokio::spawn(async {
        let mut lines = BufReader::new(stream).lines();
        while !lines
            .next_line()
            .await
            .unwrap()
            .unwrap()
            .contains("streamed")
        {}
    });
    // The stream does not signal when it starts following, so keep writing.
    eventually(TIMEOUT, "the live page gets a row", async || {
        fixture.emit("streamed", 1).await;
        reader.is_finished()
    })
    .await;
    reader.await.unwrap();
}
