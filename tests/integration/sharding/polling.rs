//! How the relay finds new rows behind `mongos`.

use crate::sharding::fixture::{Fixture, Hook, shared_cluster};

#[tokio::test]
async fn new_rows_do_not_wait_for_the_interval() {
    let hook = Hook::new("hook", "pots", "none");
    let fixture = Fixture::new(shared_cluster().await, &[hook]).await;
    let _sidecar = fixture.spawn_with(vec![("INTERVAL", "10m".to_owned())]);
    // Polls at startup can find the first few rows.
    for _ in 0..10 {
        let rows = fixture.insert("pots", 1).await;
        fixture.wait_received(hook.name, &rows).await;
    }
}
