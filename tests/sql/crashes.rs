//! A relay that is killed loses nothing.

use std::collections::BTreeSet;

use sqlx::{AssertSqlSafe, Executor};
use test_support::{Reply, store_test};

use crate::fixture::{Fixture, insert_into};

const KILLS: usize = 3;
const ROWS_PER_KILL: usize = 60;

#[store_test(sql)]
#[tokio::test]
async fn relay_killed_during_delivery_loses_nothing() {
    let fixture = Fixture::new().await;
    let mut committed = BTreeSet::new();
    for round in 0..KILLS {
        for index in 0..ROWS_PER_KILL {
            let id = format!("{round}-{index}");
            let mut transaction = fixture.database.pool.begin().await.unwrap();
            let insert = AssertSqlSafe(insert_into("outbox", &id));
            transaction.execute(insert).await.unwrap();
            if index % 10 == 0 {
                transaction.rollback().await.unwrap();
            } else {
                transaction.commit().await.unwrap();
                committed.insert(id);
            }
        }
        // Accept the earlier rounds and part of this one. The rest is in flight at the kill.
        let stalled = format!("{round}-2");
        fixture.hook.respond_with(move |request| {
            let messages = request.messages();
            if messages[0]["row"].as_str().unwrap().starts_with(&stalled) {
                Reply::Hang
            } else {
                Reply::status(204)
            }
        });
        let sidecar = fixture.start_with(&[("HEARTBEAT", "500")]);
        fixture.wait_received("hook", &format!("{round}-59")).await;
        sidecar.kill();
    }
    assert!(fixture.distinct("hook") < committed.len());

    fixture.hook.respond_with(|_| Reply::status(204));
    let _sidecar = fixture.start_with(&[("HEARTBEAT", "500")]);
    fixture.wait_drained().await;
    assert_eq!(BTreeSet::from_iter(fixture.received("hook")), committed);
}
