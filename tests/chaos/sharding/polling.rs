//! How the relay finds new rows behind `mongos`.

use test_support::store_test;

use crate::sharding::app::{App, Hook, shared_cluster};

#[store_test(mongodb, nightly)]
async fn new_rows_do_not_wait_for_the_interval() {
    let hook = Hook::new("hook", "pots", "none");
    let app = App::new(shared_cluster().await, &[hook]).await;
    let _sidecar = app.clone().with("INTERVAL", "10m").start();
    // Polls at startup can find the first few rows.
    for _ in 0..10 {
        let rows = app.write(1).await;
        app.wait_sent(hook.name, &rows).await;
    }
}
