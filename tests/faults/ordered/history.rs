//! A stream that does not go on from where the sink was.

use bson::doc;
use toa_outbox::{Label, SinkOptions};

use super::{Log, SINK, cursor, open, rig, wait_for_stream, write};
use crate::{
    rig::{PATIENCE, Rig, soak},
    support::{ReplicaSet, eventually, state},
};

/// What is still owed comes by id, then what is committed from then on.
async fn lost(token: impl Fn(&str) -> String) {
    let rig = rig().await;
    let log = Log::default();
    let pots = open(&rig, &log, SinkOptions::ordered()).await;
    wait_for_stream(&rig).await;
    write(&pots, 10).await;
    log.has(10).await;
    rig.settled().await;
    pots.shutdown().await;
    rig.seed(300, |_, _| {}).await;
    state::displace(&rig.rows(), SINK, token).await;
    let pots = open(&rig, &log, SinkOptions::ordered()).await;
    log.has(310).await;
    write(&pots, 20).await;
    log.has(330).await;
    rig.settled().await;
    assert_eq!(
        log.rows().len(),
        330,
        "none was committed meanwhile, so each comes once"
    );
    pots.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_place_older_than_the_history_falls_back_on_what_is_owed() {
    // Its seconds are in the first digits.
    lost(|token| format!("8200000001{}", &token[10..])).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_place_that_is_none_falls_back_on_what_is_owed() {
    lost(|_| "nonsense".into()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_collection_that_is_dropped_and_made_again_is_followed() {
    let rig = rig().await;
    let log = Log::default();
    let pots = open(&rig, &log, SinkOptions::ordered()).await;
    write(&pots, 10).await;
    log.has(10).await;
    rig.settled().await;
    rig.rows().drop().await.unwrap();
    rig.database
        .create_collection(rig.rows().name())
        .await
        .unwrap();
    write(&pots, 10).await;
    log.has(20).await;
    rig.settled().await;
    pots.shutdown().await;
}

/// As in an election: the server does not know the stream any more, and there is nobody to open it anew.
#[tokio::test(flavor = "multi_thread")]
async fn a_stream_that_breaks_and_cannot_be_opened_for_a_while_goes_on_where_it_was() {
    let set = ReplicaSet::start(1).await;
    let amqp = crate::support::servers().await.rabbit.uri();
    let mut rig = Rig::new(&set.uri(), &amqp).await;
    rig.settings.amqp.clear();
    rig.component = rig.bare().labels([Label::sync()]);
    let log = Log::default();
    let pots = open(&rig, &log, SinkOptions::ordered()).await;
    wait_for_stream(&rig).await;
    write(&pots, 10).await;
    log.has(10).await;
    rig.settled().await;
    let owner = async || cursor(&rig).await.unwrap();
    let before = owner().await.epoch;
    let unknown = doc! { "failCommands": ["getMore", "aggregate"], "errorCode": 43 };
    set.fail_command(doc! { "mode": "alwaysOn", "data": unknown })
        .await;
    eventually(PATIENCE, "the owner begins anew", async || {
        owner().await.epoch > before
    })
    .await;
    assert!(owner().await.is_streaming, "its history is not lost");
    set.fail_off().await;
    write(&pots, 10).await;
    log.has(20).await;
    rig.settled().await;
    pots.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cursor_of_a_silent_stream_is_saved_every_minute() {
    if !soak() {
        return;
    }
    let rig = rig().await;
    let log = Log::default();
    let pots = open(&rig, &log, SinkOptions::ordered()).await;
    write(&pots, 1).await;
    log.has(1).await;
    rig.settled().await;
    let token = async || cursor(&rig).await.unwrap().token;
    let before = eventually(PATIENCE, "it is saved", async || token().await).await;
    eventually(PATIENCE * 3, "it is saved again", async || {
        token().await.is_some_and(|token| token != before)
    })
    .await;
    pots.shutdown().await;
}
