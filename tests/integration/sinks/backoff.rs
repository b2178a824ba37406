//! Operators can end a delay that the receiver has requested.

use test_support::{Reply, eventually, store_test};

use crate::{
    manifest::fixture::{Fixture, OUTBOX},
    sinks::TIMEOUT,
};

#[store_test(mongodb, sql)]
#[tokio::test]
async fn replay_ends_retry_after() {
    for (options, selects_row) in [("", true), ("", false), ("order = 'commit'\n", true)] {
        let mut fixture = Fixture::new().await;
        fixture.config += options;
        let hook = &fixture.hook;
        hook.respond_with(|_| Reply::with_header(503, "retry-after", "3600"));
        let ids = fixture.insert(OUTBOX, 1).await;
        let sidecar = fixture.start();
        sidecar.wait_for_log("requested a long delay").await;
        hook.respond_with(|_| Reply::status(204));
        if selects_row {
            fixture.run(&["replay", &ids[0]]).await;
        } else {
            let args = ["replay", "--sink", "all", "--state", "retrying"];
            fixture.run(&args).await;
        }
        eventually(TIMEOUT, "the row is sent again", async || {
            !hook.requests_with_status(204).is_empty()
        })
        .await;
    }
}
