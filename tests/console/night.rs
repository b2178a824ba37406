//! Something is stuck at night, and somebody opens a page.

use bson::{Document, doc};

use crate::{
    browser::Browser,
    process::PATIENCE,
    stage::{ANNA, Stage},
    support::{Reply, eventually, servers, state},
    town::row,
};

#[tokio::test]
async fn a_stuck_row_is_found_read_mended_and_sent_again() {
    let stage = Stage::new().await;
    stage.hook.answers(|_| Reply::status(400));
    let ids = stage.town.write(3).await;
    let browser = stage.signed_in(ANNA).await;

    // Why, and whose fault it is.
    browser.sees("3 deliveries are dead").await;
    browser.click("Failures").await;
    browser.sees("400").await;
    browser.click("3").await;
    browser.click(&ids[0]).await;
    browser.sees("What changed").await;
    browser.sees("\"glass\"").await;

    stage.hook.answers(|_| Reply::status(204));
    browser.click("Send again").await;
    browser.sees("1 arrived").await;
    browser
        .open(&stage.page(&format!("/row?id={}", ids[0])))
        .await;
    browser.sees("done").await;

    // And the others, after another look.
    browser.open(&stage.page("/rows?state=dead")).await;
    browser.click("Send all that fit again …").await;
    browser.sees("2 dead letters are sent").await;
    browser.click("Send 2 again").await;
    browser.sees("2 arrived").await;
    browser.click("Overview").await;
    browser.sees("All is well.").await;
    stage.town.settled().await;
    let taken = stage.hook.answered(204);
    let taken: String = taken.iter().map(|asked| asked.text().to_owned()).collect();
    assert!(ids.iter().all(|id| taken.contains(id.as_str())), "{taken}");
}

/// RabbitMQ drops the messages of that exchange, and takes all others.
#[tokio::test]
async fn one_exchange_without_a_queue_does_not_make_a_sink_that_takes_nothing() {
    let amqp = servers().await.rabbit.uri();
    let stage = Stage::with(&[("AMQP", amqp.as_str())]).await;
    stage.publish_row().await;
    let browser = stage.signed_in(ANNA).await;
    browser.open(&stage.page("/sinks")).await;
    browser.sees("it has no queue").await;
    browser.sees("works in part").await;
    browser.open(&stage.page("/failures")).await;
    browser.sees("Nothing has failed").await;
}

/// The messages of another collection arrive, so the state is that of each collection.
#[tokio::test]
async fn a_sink_with_dead_letters_is_not_said_to_work() {
    let stage = Stage::new().await;
    stage.hook.answers(|_| Reply::status(400));
    stage.town.write(1).await;
    let rows = stage.town.rows();
    eventually(PATIENCE, "it is dead", async || {
        state::has_dead(&rows).await
    })
    .await;
    let browser = Browser::start().await;
    for path in ["/", "/sinks"] {
        browser.open(&stage.page(path)).await;
        browser.sees("has dead letters").await;
        let text = browser.text().await;
        assert!(!text.contains("works"), "{text}");
    }
    stage.hook.answers(|_| Reply::status(204));
    let other = stage.town.beside();
    other.write(1).await;
    other.settled().await;
    browser.sees("works").await;
    browser.sees("has dead letters").await;
}

#[tokio::test]
async fn what_is_discarded_is_asked_for_once_more_and_written_down() {
    let stage = Stage::new().await;
    stage.hook.answers(|_| Reply::status(400));
    stage.town.write(2).await;
    let browser = stage.signed_in(ANNA).await;
    browser.sees("2 deliveries are dead").await;
    browser
        .open(&stage.page("/rows?state=dead&sink=shop"))
        .await;
    browser.click("Discard all that fit …").await;
    browser.sees("nobody can send them any more").await;
    assert_eq!(state::dead(&stage.town.rows()).await.len(), 2);
    browser.click("Discard 2 for good").await;
    browser.sees("2 were discarded").await;
    browser.sees("anna").await;
    assert!(state::dead(&stage.town.rows()).await.is_empty());
}

#[tokio::test]
async fn who_leaves_a_review_is_where_he_came_from() {
    let stage = Stage::new().await;
    stage.publish_row().await;
    let dead = vec![row(Document::new()).1];
    state::insert_dead(&stage.town.rows(), dead, "shop/created").await;
    let browser = stage.signed_in(ANNA).await;
    let search = "/rows?state=dead&sink=shop";
    browser.open(&stage.page(search)).await;
    browser.click("Discard all that fit …").await;
    browser.click("Leave it").await;
    browser.sees("Discard all that fit …").await;
    let address = browser.value("location.href").await;
    assert_eq!(address, Some(stage.page(search).into()));
}

/// Its row is dead by another route as well.
#[tokio::test]
async fn what_is_selected_is_discarded_alone() {
    let stage = Stage::new().await;
    stage.publish_row().await;
    let rows = stage.town.rows();
    let (_, mut twice) = row(Document::new());
    twice.extend(state::given_up(["shop/created", "shop/deleted"]));
    rows.insert_one(twice).await.unwrap();
    let browser = stage.signed_in(ANNA).await;
    browser.sees("deliveries are dead").await;
    browser.open(&stage.page("/rows?state=dead")).await;
    let tick = "[...document.querySelectorAll('tr')]
        .find((line) => line.innerText.includes('shop/created')).querySelector('input').click()";
    browser.value(tick).await;
    browser.click("Discard selected …").await;
    browser.sees("to shop/created").await;
    browser.click("Discard 1 for good").await;
    browser.sees("1 were discarded").await;
    let dead = state::dead(&rows).await;
    let routes: Vec<&str> = dead.iter().map(|one| one.route.as_str()).collect();
    assert_eq!(routes, ["shop/deleted"]);
}

/// A proxy such as nginx refuses an address of 8 KB.
#[tokio::test]
async fn a_whole_page_of_dead_letters_can_be_selected_through_a_proxy() {
    let stage = Stage::new().await;
    stage.publish_row().await;
    let rows = stage.town.rows();
    let many = (0..100).map(|_| row(Document::new()).1).collect();
    state::insert_dead(&rows, many, "shop/created").await;
    let browser = stage.signed_in(ANNA).await;
    browser.open(&stage.page("/rows?state=dead")).await;
    let tick = "document.querySelectorAll('td input').forEach((box) => box.click())";
    browser.value(tick).await;
    browser.click("Discard selected …").await;
    browser.sees("100 dead letters are deleted").await;
    let length = browser.value("location.href.length").await;
    let length = length.and_then(|length| length.as_u64()).unwrap();
    assert!(length < 1000, "{length}");
    browser.click("Discard 100 for good").await;
    browser.sees("100 were discarded").await;
    assert!(!state::has_dead(&rows).await);
}

#[tokio::test]
async fn what_dies_while_somebody_reads_a_review_is_not_discarded() {
    let stage = Stage::new().await;
    stage.hook.answers(|_| Reply::status(400));
    stage.town.write(2).await;
    let browser = stage.signed_in(ANNA).await;
    browser.sees("2 deliveries are dead").await;
    let review = "/review?what=discard&sink=shop";
    browser.open(&stage.page(review)).await;
    browser.sees("nobody can send them any more").await;
    stage.town.write(1).await;
    let rows = stage.town.rows();
    eventually(PATIENCE, "a third is dead", async || {
        state::dead(&rows).await.len() == 3
    })
    .await;
    browser.click("Discard 2 for good").await;
    browser.sees("2 were discarded").await;
    assert_eq!(state::dead(&rows).await.len(), 1);
}

#[tokio::test]
async fn what_cannot_be_sent_again_says_why_and_what_to_do() {
    let stage = Stage::new().await;
    stage.publish_row().await;
    let dead = vec![row(Document::new()).1];
    state::insert_dead(&stage.town.rows(), dead, "shop/steeped").await;
    let browser = stage.signed_in(ANNA).await;
    browser
        .open(&stage.page("/review?what=replay&sink=shop"))
        .await;
    browser.click("Send 1 again").await;
    browser.sees("the sink no longer has this label").await;
}

#[tokio::test]
async fn an_action_takes_no_more_than_fits_into_memory() {
    let stage = Stage::new().await;
    stage.publish_row().await;
    let many = (0..20_001).map(|_| row(Document::new()).1).collect();
    state::insert_dead(&stage.town.rows(), many, "shop/created").await;
    let browser = stage.signed_in(ANNA).await;
    browser
        .open(&stage.page("/review?what=replay&sink=shop"))
        .await;
    browser.fill("most", "1").await;
    browser.fill("approval", "OPS-17").await;
    browser.click("Send 10\u{202f}000+ again").await;
    browser.sees("19\u{202f}999 were left as they were").await;
    browser.sees("for the others, do it again").await;
}

#[tokio::test]
async fn a_replay_of_many_goes_on_without_its_page_and_can_be_stopped() {
    let stage = Stage::new().await;
    stage.publish_row().await;
    let rows = stage.town.rows();
    let many: Vec<Document> = (0..9000).map(|_| row(Document::new()).1).collect();
    state::insert_dead(&rows, many, "shop/created").await;
    let browser = stage.signed_in(ANNA).await;
    let review = "/review?what=replay&sink=shop&reason=it+was+made+so";
    browser.open(&stage.page(review)).await;
    browser.sees("More than 100 rows take an approval").await;
    browser.fill("approval", "OPS-17").await;
    browser.click("Send 9\u{202f}000 again").await;
    browser.sees("of 9\u{202f}000").await;
    browser.open(&stage.page("/sinks")).await;
    eventually(PATIENCE, "the first batch is replayed", async || {
        let dead = doc! { "dead.sink": "shop" };
        rows.count_documents(dead).await.unwrap() < 9000
    })
    .await;
    browser.open(&stage.page("/actions")).await;
    browser.click("Stop").await;
    browser.sees("were left as they were").await;
    let dead = state::dead(&rows).await.len();
    assert!((1..9000).contains(&dead), "{dead}");
    assert!(state::is_approved(&stage.town.database, "shop", "OPS-17").await);
}
