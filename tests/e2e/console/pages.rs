//! Every page and its JSON, with rows in every state.

use test_support::{TIMEOUT, eventually, features::seeded::rows_in_every_state, store_test};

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
}
