//! Steps for retries, dead letters and paused sinks.

use bson::DateTime;
use cucumber::{then, when};
use test_support::{eventually, now_millis, state::FailedDelivery};

use super::{
    row,
    world::{TIMEOUT, TestWorld},
};

impl TestWorld {
    async fn find_failure(&self, label: &str, pot: &str, sink: &str) -> Option<FailedDelivery> {
        let route = format!("{sink}/{label}");
        let matches = |failure: &FailedDelivery| {
            failure.route == route && row::pot_id(&failure.event).is_some_and(|id| id == pot)
        };
        self.failed().await.into_iter().find(matches)
    }

    async fn reschedule_retries(&self, delay_ms: i64, attempts: Option<i64>) {
        eventually(TIMEOUT, "a majority has the failure", async || {
            !self.fixture.failed().await.is_empty()
        })
        .await;
        let due = DateTime::from_millis(now_millis() + delay_ms);
        self.fixture.reschedule_retries(due, attempts).await;
    }
}

#[then(
    regex = r#"^the delivery of "(\w+)" for the pot "(\S+)" to "(\S+)" is (retrying|dead)(?: after (\d+) attempts?)?$"#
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
    let failure = eventually(TIMEOUT, "the expected delivery state", async || {
        let failure = w.find_failure(&label, &pot, &sink).await?;
        let matches = failure.is_dead == (status == "dead")
            && attempts.is_none_or(|attempts| attempts == failure.attempts);
        matches.then_some(failure)
    })
    .await;
    w.pot = pot;
    w.failure = Some(failure);
}

/// The row must survive retention with its event intact, so that it can be replayed.
#[then("the dead-lettered row does not expire")]
async fn dead_row_is_retained(w: &mut TestWorld) {
    let failure = w.failure.clone().expect("a matched delivery");
    let row = row::find_row(w, &w.pot).await.unwrap();
    let dead = w.expire().await;
    let letter = dead.iter().find(|dead| dead.row == failure.row);
    assert_eq!(
        letter.map(|letter| &letter.event),
        row.get_document("event").ok(),
        "{dead:?}"
    );
    assert!(failure.error.len() <= 256);
}

#[then("no delivery is retrying or dead")]
async fn no_failures(w: &mut TestWorld) {
    eventually(TIMEOUT, "no delivery is retrying or dead", async || {
        w.failed().await.is_empty()
    })
    .await;
}

#[when("a crashed instance has postponed the retry")]
async fn abandon_retry(w: &mut TestWorld) {
    // Short enough to elapse within the step timeout.
    w.reschedule_retries(3000, None).await;
}

#[then(regex = r#"^the sink "(\S+)" is paused by the circuit "(\S+)"$"#)]
async fn sink_is_paused(w: &mut TestWorld, sink: String, circuit: String) {
    eventually(TIMEOUT, "the sink is paused", async || {
        let pause = w.fixture.pause_state(&sink).await;
        pause.is_some_and(|pause| pause.circuit == circuit)
    })
    .await;
}

#[when(regex = r#"^the sink "(\S+)" is resumed$"#)]
async fn resume_sink(w: &mut TestWorld, sink: String) {
    w.fixture.resume(&sink).await;
}

#[then(regex = r#"^no route other than "(\S+)" is outstanding$"#)]
async fn only_route_outstanding(w: &mut TestWorld, route: String) {
    eventually(TIMEOUT, "no other route is outstanding", async || {
        w.has_only_routes(&[&route]).await
    })
    .await;
}

#[when("the delivery has failed nine times")]
async fn fail_nine_attempts(w: &mut TestWorld) {
    w.reschedule_retries(0, Some(9)).await;
}

#[then(regex = r#"^(\d+) dead letters of "(\w+)" for "(\S+)" are retained$"#)]
async fn all_dead(w: &mut TestWorld, count: usize, label: String, sink: String) {
    let route = format!("{sink}/{label}");
    let dead = w.expire().await;
    let is_retained =
        |dead: &FailedDelivery| dead.route == route && row::pot_id(&dead.event).is_some();
    assert!(
        dead.len() == count && dead.iter().all(is_retained),
        "{dead:?}"
    );
}
