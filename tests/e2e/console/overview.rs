//! The overview with no issue, one cause and twenty, on a desktop and a phone, in light and dark.

use bson::{Document, doc};
use serde_json::{Value, json};
use test_support::{
    EVENT, Fixture, Reply, event, eventually, features::seeded::keyed, state, store_test, with,
};

use super::{Browser, Console, READ_TOKEN, TIMEOUT, WRITE_TOKEN, browser::SCREENS, events};

const BODY: &str = r#"{"request_id":"req_71","error":"the ledger is locked"}"#;

/// Returns the line of each cause, with its button.
async fn causes(browser: &Browser) -> Vec<String> {
    browser.texts(".causes > li").await
}

async fn wait_for_causes(browser: &Browser, count: usize, text: &str) -> Vec<String> {
    eventually(TIMEOUT, "the causes are listed", async || {
        let causes = causes(browser).await;
        let is_match = causes.len() == count && causes.concat().contains(text);
        is_match.then(|| causes.clone()).ok_or(causes.join(" | "))
    })
    .await
}

/// Asserts on each screen that the page is accessible, and that `selectors` need no scrolling.
async fn assert_leads_with(browser: &Browser, selectors: &[&str]) {
    for screen in SCREENS {
        browser.emulate(screen).await;
        for selector in selectors {
            let script = format!(
                "(() => {{
                    const element = document.querySelector({selector:?});
                    const {{ left, right, top, bottom }} = element.getBoundingClientRect();
                    const front = document.elementFromPoint((left + right) / 2, (top + bottom) / 2);
                    return scrollY === 0 && right <= innerWidth && bottom <= innerHeight
                        && element.contains(front);
                }})()"
            );
            let is_visible = browser.eval(&script).await;
            assert_eq!(is_visible, Some(json!(true)), "{selector} on {screen:?}");
        }
        browser.assert_usable(screen).await;
    }
}

const VERDICT_AND_ACTION: [&str; 3] = [".verdict", ".stat-tiles", ".causes .button"];

#[store_test(sqlite)]
async fn no_issue_shows_the_verdict_and_the_flow() {
    let console = Console::new().await;
    console.write(3).await;
    let browser = console.sign_in(READ_TOKEN).await;
    browser
        .wait_for("No issues found. The sink is healthy.")
        .await;
    browser.wait_for("Last 5 minutes").await;
    assert_eq!(causes(&browser).await, [""; 0]);
    let flow = browser.texts(".flow > li").await.concat();
    for part in [
        &*console.component(),
        "per min",
        "in backlog",
        "shop",
        "http",
    ] {
        assert!(flow.contains(part), "{part}: {flow}");
    }
    assert!(!browser.text().await.contains(&console.outbox));
    assert_leads_with(&browser, &[".verdict", ".stat-tiles", ".flow"]).await;
}

/// One error makes three issues: two keys are blocked, and their deliveries are retried.
#[store_test(mongodb, sqlite)]
async fn one_cause_takes_one_line() {
    let base = Fixture::empty().await;
    base.run(&["init", &base.outbox, "--ordered"]).await;
    let options = "order = 'key'\ncapture_response = true\nretry = 'webhook'";
    let console = Console::start(base.with_sink("shop", options)).await;
    console.hook.respond_with(|_| Reply::body(500, BODY));
    let row = |key| {
        with(
            keyed(event(EVENT, doc! {}), key),
            doc! { "key": key, "seq": 1_i64 },
        )
    };
    let ids = console.insert_all(["a", "b"].map(row).into()).await;
    let blocked = |it: &&Value| it["kind"] == "key_blocked";
    eventually(TIMEOUT, "two keys are blocked", async || {
        let status = console.json("/api/status").await;
        status["issues"]
            .as_array()
            .unwrap()
            .iter()
            .filter(blocked)
            .count()
            == 2
    })
    .await;

    let browser = console.sign_in(WRITE_TOKEN).await;
    let cause = wait_for_causes(&browser, 1, "2 retrying").await.remove(0);
    let route = format!("{} → shop", console.component());
    for part in [
        &route,
        "HTTP 500: the ledger is locked",
        " ago",
        "retry in ",
        "Retry now …",
    ] {
        assert!(cause.contains(part), "{part}: {cause}");
    }
    let text = browser.text().await;
    assert!(text.contains("Sink shop is degraded."), "{text}");
    for folded in ["request_id", "toa-outbox ", "discard"] {
        assert!(!text.contains(folded), "{folded}: {text}");
    }
    assert_leads_with(&browser, &VERDICT_AND_ACTION).await;

    // The details link the rows, and stay unfolded while the page refreshes.
    let script = "document.querySelector('.causes summary').click(); window.list = document.querySelector('.causes'); true";
    browser.eval(script).await;
    eventually(TIMEOUT, "the page has refreshed", async || {
        browser.eval("list.isConnected").await == Some(json!(false))
    })
    .await;
    browser.wait_for("Likely cause").await;
    let linked = browser.row_ids().await;
    assert!(ids.iter().all(|id| linked.contains(id)), "{linked:?}");
    assert_leads_with(&browser, &VERDICT_AND_ACTION).await;

    console.hook.respond_with(|_| Reply::status(204));
    browser.click("Retry now …").await;
    browser.click("Retry now").await;
    browser.wait_for("2 scheduled for immediate retry").await;
    browser.click("Overview").await;
    browser.wait_for("No issues found.").await;
}

#[store_test(sqlite)]
async fn twenty_causes_are_listed_worst_first() {
    let base = Fixture::new().await.with_sink("shop", "");
    let console = Console::start(base.with_sink("search", "")).await;
    console.publish_row().await;
    for (count, letter) in (1..).zip('a'..='s') {
        let mut fields: Document = state::dead_fields(["shop/*"]);
        let dead = fields.get_array_mut("dead").unwrap()[0].as_document_mut();
        let error = format!("no stock of {}", format!("{letter}y").repeat(90));
        dead.unwrap().insert("error", error);
        console.insert_with(events(count), fields).await;
    }
    console.pause("search").await;

    let browser = console.sign_in(WRITE_TOKEN).await;
    let causes = wait_for_causes(&browser, 20, "19 dead").await;
    assert!(causes[0].contains("Resume …"), "{causes:?}");
    for (cause, count) in causes[1..].iter().zip((1..20).rev()) {
        assert!(cause.contains(&format!("{count} dead")), "{causes:?}");
        assert!(cause.contains("Replay …"), "{cause}");
    }
    browser
        .wait_for("Sink search is paused, and 1 more needs attention.")
        .await;
    assert_leads_with(&browser, &VERDICT_AND_ACTION).await;

    // However long the error is, an entry is no higher than a line with a button.
    browser.emulate(SCREENS[0]).await;
    for (path, entry) in [
        ("/", ".causes > li"),
        ("/failures", "tbody tr"),
        ("/rows?state=dead", "tbody tr"),
        ("/rows?state=all", "tbody tr"),
        ("/review?action=replay&sink=shop", "tbody tr"),
    ] {
        browser.open(&console.page(path)).await;
        browser.wait_for("no stock of").await;
        let script = format!(
            "Math.max(...[...document.querySelectorAll('{entry}')].map((it) => it.offsetHeight))"
        );
        let height = browser.eval(&script).await.and_then(|it| it.as_u64());
        assert!(height.is_some_and(|it| it < 60), "{path}: {height:?}");
    }
}

/// Every sink of every outbox is unserved and lags, for one reason.
#[store_test(sqlite)]
async fn stopped_relay_is_one_cause() {
    let fixture = Fixture::new().await.with_sink("shop", "");
    let fixture = fixture.with_sink("search", "");
    let sidecar = fixture.start();
    fixture.write(1).await;
    fixture.wait_published().await;
    assert!(sidecar.stop().await.success());
    fixture.write(1).await;
    let status = fixture.run("status").await.stdout;
    assert!(
        status.starts_with("Nothing is being delivered."),
        "{status}"
    );

    let (_console, browser) = super::standalone(&fixture).await;
    browser.wait_for("Nothing is being delivered.").await;
    wait_for_causes(&browser, 1, "no relay is running").await;
}

#[store_test(mongodb, sqlite)]
async fn total_includes_dead_letters_of_a_sink_that_only_another_outbox_has() {
    let fixture = Fixture::new().await;
    fixture.create_table().await;
    let refunds = fixture.writable("refunds_outbox").await;
    fixture.register("shop/*").await;
    refunds.register("ledger/*").await;
    fixture.insert_dead(events(1), "shop/*").await;
    refunds.insert_dead(events(2), "shop/*").await;

    let (_console, browser) = super::standalone(&fixture).await;
    browser.wait_for("Dead letters").await;
    let tile = ".stat-tile[href='/rows?state=dead'] strong";
    assert_eq!(browser.texts(tile).await, ["3"]);
}
