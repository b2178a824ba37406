//! What failed on its way to a sink, and sinks that are paused.

use cucumber::{then, when};

use super::{
    row,
    world::{TIMEOUT, TestWorld},
};
use crate::support::{
    eventually,
    state::{self, FailedDelivery},
};

impl TestWorld {
    async fn find_failure(&self, label: &str, pot: &str, sink: &str) -> Option<FailedDelivery> {
        let route = format!("{sink}/{label}");
        let matches = |failure: &FailedDelivery| {
            failure.route == route && row::pot_id(&failure.event).is_some_and(|id| id == pot)
        };
        state::failed(&self.rows()).await.into_iter().find(matches)
    }
}

#[then(
    regex = r#"^the delivery of "(\w+)" of the pot "(\S+)" to "(\S+)" is (retrying|dead)(?: after (\d+) attempts?)?$"#
)]
async fn assert_delivery(
    w: &mut TestWorld,
    label: String,
    pot: String,
    sink: String,
    status: String,
    attempts: String,
) {
    let attempts: Option<i64> = attempts.parse().ok();
    let failure = eventually(TIMEOUT, "the delivery is as it should", async || {
        let failure = w.find_failure(&label, &pot, &sink).await?;
        let matches = failure.is_dead == (status == "dead")
            && attempts.is_none_or(|attempts| attempts == failure.attempts);
        matches.then_some(failure)
    })
    .await;
    w.pot = pot;
    w.failure = Some(failure);
}

/// What is done expires, and what is dead can be sent again all the same.
#[then("its row is kept while that is dead")]
async fn dead_row_is_retained(w: &mut TestWorld) {
    let failure = w.failure.clone().expect("a delivery was spoken of");
    let row = row::find_row(w, &w.pot).await.unwrap();
    state::expire(&w.rows()).await;
    let dead = state::dead(&w.rows()).await;
    let letter = dead.iter().find(|dead| dead.row == failure.row);
    assert_eq!(
        letter.map(|letter| &letter.event),
        row.get_document("event").ok(),
        "{dead:?}"
    );
    assert!(failure.error.len() <= 256);
}

#[then("nothing of it is tried again or dead")]
async fn no_failures(w: &mut TestWorld) {
    eventually(TIMEOUT, "nothing is tried again or dead", async || {
        state::failed(&w.rows()).await.is_empty()
    })
    .await;
}

#[when("one that died had begun to try it again")]
async fn abandon_retry(w: &mut TestWorld) {
    // The scenario can wait for its end.
    let until = bson::DateTime::now().timestamp_millis() + 3000;
    state::postpone_retries(&w.rows(), bson::DateTime::from_millis(until)).await;
}

#[then(regex = r#"^the sink "(\S+)" is paused by the circuit "(\S+)"$"#)]
async fn sink_is_paused(w: &mut TestWorld, sink: String, circuit: String) {
    eventually(TIMEOUT, "it is paused", async || {
        let pause = state::pause_state(&w.database, &sink).await;
        pause.is_some_and(|pause| pause.circuit == circuit)
    })
    .await;
}

#[when(regex = r#"^the sink "(\S+)" is resumed$"#)]
async fn resume_sink(w: &mut TestWorld, sink: String) {
    state::resume(&w.database, &sink).await;
}

#[then(regex = r#"^each row owes "(\S+)" or nothing$"#)]
async fn only_route_outstanding(w: &mut TestWorld, route: String) {
    eventually(TIMEOUT, "nothing else is owed", async || {
        state::count_other_routes(&w.rows(), &[&route]).await == 0
    })
    .await;
}

#[when("nine of its attempts have failed")]
async fn fail_nine_attempts(w: &mut TestWorld) {
    state::set_attempts(&w.rows(), 9).await;
}

#[then(regex = r#"^"(\w+)" of (\d+) pots is dead for "(\S+)", and kept$"#)]
async fn all_dead(w: &mut TestWorld, label: String, count: usize, sink: String) {
    let route = format!("{sink}/{label}");
    state::expire(&w.rows()).await;
    let dead = state::dead(&w.rows()).await;
    let is_retained =
        |dead: &FailedDelivery| dead.route == route && row::pot_id(&dead.event).is_some();
    assert!(
        dead.len() == count && dead.iter().all(is_retained),
        "{dead:?}"
    );
}
