//! Errors, numbers and names are shown as they are.

use std::process::Stdio;

use bson::{Decimal128, Document, doc};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};
use test_support::{
    EVENT, Fixture, Reply, event, eventually,
    features::seeded::{keyed, renamed},
    row, state, store_test, with,
};
use tokio::io::{AsyncBufReadExt, BufReader};

use super::{Browser, Console, TIMEOUT, WRITE_TOKEN, browser::SCREENS};

/// Returns `text` as Python and PHP write it in JSON.
fn escape(text: &str) -> String {
    let escape = |c: char| {
        if c.is_ascii() {
            c.to_string()
        } else {
            format!("\\u{:04x}", u32::from(c))
        }
    };
    text.chars().map(escape).collect()
}

/// Returns a dead letter of `sink`.
fn dead(row: Document, sink: &str, error: &str) -> Document {
    let mut fields = state::dead_fields([&format!("{sink}/*")]);
    let entry = fields.get_array_mut("dead").unwrap()[0].as_document_mut();
    entry.unwrap().insert("error", error);
    with(row, fields)
}

/// Reloads the Failures page until its counts are `counts`, and returns its errors.
async fn wait_causes(console: &Console, browser: &Browser, counts: &[&str]) -> Vec<String> {
    eventually(TIMEOUT, "every cause is listed", async || {
        browser.open(&console.page("/failures")).await;
        let errors = browser.texts("td .reason").await;
        let found = browser.texts("a.count").await;
        let problem = format!("{found:?} {errors:?}");
        (found == counts).then_some(errors).ok_or(problem)
    })
    .await
}

/// The bodies of unrelated errors, each with what a list must show of it. `ID` is a number.
fn responses() -> Vec<(String, String)> {
    let text = |body: &str| (body.to_owned(), body.replace("ID", "*"));
    let json = |message: &str, shown: &str| {
        let body = format!(r#"{{"error": "{}"}}"#, escape(message));
        (body, shown.to_owned())
    };
    let long = |start: &str| (start.repeat(40), start.repeat(5));
    let class = |name: &str| (format!("com.shop.v2.{name}: ID"), name.to_owned());
    let blocked = "Счёт заблокирован, обратитесь в службу поддержки. ";

    vec![
        text("订单ID不存在，请检查后重试。"),
        text("订单ID的库存不足，请稍后再试。"),
        text("ไม่พบคำสั่งซื้อID"),
        json("Неверный адрес ID", "Неверный адрес *"),
        json(&blocked.repeat(9), blocked),
        long("LedgerIsLocked7"),
        long("CardWasDeclined7"),
        class("OrderNotFound"),
        class("PaymentDeclined"),
    ]
}

#[store_test(mongodb, sqlite)]
async fn refusals_stay_distinct_while_every_message_fails() {
    let base = Fixture::new().await;
    let base = base.with_sink("shop", "capture_response = true\nretry = 'webhook'");
    base.hook.respond_with(|request| {
        let is_email = request.text().contains("email");
        Reply::body(
            422,
            if is_email {
                "bad email"
            } else {
                "bad currency"
            },
        )
    });
    let rows = ["email", "currency"].into_iter().cycle().take(30);
    base.insert_all(rows.map(|field| event(EVENT, field)).collect())
        .await;
    let console = Console::start(base).await;

    eventually(TIMEOUT, "the outage has both causes", async || {
        let status = console.json("/api/sinks").await;
        let failures = console.json("/api/failures").await.to_string();
        let has_both = failures.contains("bad email") && failures.contains("bad currency");
        (status[0]["state"] == "down" && has_both)
            .then_some(())
            .ok_or(format!("{status} {failures}"))
    })
    .await;
}

#[store_test(mongodb, sql)]
async fn errors_in_any_script_are_readable_and_distinct() {
    let responses = responses();
    let bodies = responses.clone();
    let base = Fixture::new().await;
    base.hook.respond_with(move |request| {
        let sent = String::from_utf8_lossy(&request.body).into_owned();
        let Some((_, rest)) = sent.split_once("case ") else {
            return Reply::status(204);
        };
        let mut numbers = rest.split([' ', '"']);
        let case: usize = numbers.next().unwrap().parse().unwrap();
        Reply::body(412, bodies[case].0.replace("ID", numbers.next().unwrap()))
    });
    let console = Console::start(base).await;

    // Accepted messages in between keep the sink's circuit closed.
    let mut ids = Vec::new();
    for case in 0..responses.len() {
        let rows = [17, 4711].map(|id| event(EVENT, format!("case {case} {id}")));
        ids.push(console.insert_all(rows.into()).await);
        console.write(1).await;
        console.wait_published().await;
    }

    let browser = console.sign_in(WRITE_TOKEN).await;
    let errors = wait_causes(&console, &browser, &vec!["2"; responses.len()]).await;
    let status = console.run("status").await.stdout;
    let links = "[...document.querySelectorAll('a.count')].map((it) => it.href)";
    let links = browser.eval(links).await.unwrap();
    let dead = console.dead().await;

    for ((_, shown), mut ids) in responses.iter().zip(ids) {
        let index = errors.iter().position(|error| error.contains(shown));
        let index = index.unwrap_or_else(|| panic!("{shown}: {errors:?}"));
        assert!(status.contains(shown), "{shown}: {status}");

        // The link and the Replay button have the same filter.
        browser.open(links[index].as_str().unwrap()).await;
        browser.wait_for(&ids[0]).await;
        let mut listed = browser.row_ids().await;
        listed.sort();
        ids.sort();
        assert_eq!(listed, ids, "{shown}");

        let stored = dead.iter().find(|it| it.row == ids[0]).unwrap();
        let page = console.page(&format!("/row?id={}", ids[0]));
        browser.open(&page).await;
        browser.wait_for(&stored.error).await;
    }
}

/// A handler can return such errors, and a webhook's were once stored like this.
#[store_test(mongodb, sql)]
async fn stored_escapes_are_readable_and_each_cause_selects_its_own_rows() {
    let console = Console::new().await;
    console.publish_row().await;
    let response = |message: &str| {
        let body = escape(&format!(r#"{{"message":"{message}"}}"#));
        let error = format!("the destination returned HTTP 412; response: {body}");
        error.chars().take(256).collect::<String>()
    };
    let errors = [
        response("Неверный адрес"),
        response("Недостаточно средств на счёте для оплаты заказа"),
        "no account for the customer".to_owned(),
        // The first is truncated where the second goes on.
        format!("no account for id={}", "7".repeat(238)),
        "no account for id=7 in this region".to_owned(),
        String::new(),
    ];
    let row = |error: &String| dead(event(EVENT, 1), "shop", error);
    console.insert_all(errors.iter().map(row).collect()).await;

    let browser = console.sign_in(WRITE_TOKEN).await;
    let shown = wait_causes(&console, &browser, &["1"; 6]).await.join("\n");
    for text in ["HTTP 412: Неверный адрес", "HTTP 412: Недостаточно средств"]
    {
        assert!(shown.contains(text), "{shown}");
    }

    let page = console.json("/api/failures").await;
    for group in page["failures"].as_array().unwrap() {
        let cause = utf8_percent_encode(group["cause"].as_str().unwrap(), NON_ALPHANUMERIC);
        let path = format!("/api/rows?state=dead&reason={cause}");
        let rows = console.json(&path).await["rows"].take();
        assert_eq!(rows.as_array().unwrap().len(), 1, "{group}");
        assert_eq!(rows[0]["id"], group["row"]);
    }
}

#[store_test(mongodb, sql)]
async fn no_cause_vanishes() {
    let console = Console::new().await;
    console.publish_row().await;
    let letters = || 'g'..='s';
    let errors: Vec<_> = letters()
        .flat_map(|first| letters().map(move |second| format!("no stock of {first}{second}")))
        .take(130)
        .collect();
    let row = |error: &String| dead(event(EVENT, 1), "shop", error);
    console.insert_all(errors.iter().map(row).collect()).await;

    let status = console.run("status").await.stdout;
    assert!(status.contains("130 warnings"), "{status}");
    assert!(status.contains("Another 110 causes"), "{status}");
    let all = console.run("status --all").await.stdout;
    let lines = console.run("status --json").await.stdout;
    for error in &errors {
        assert!(all.contains(error) && lines.contains(error), "{error}");
    }
    let check = console.try_run("check").await.stdout;
    assert!(check.contains("Another 110 causes"), "{check}");

    let browser = console.browse("/").await;
    browser.wait_for("130 causes").await;
    browser.wait_for("Another 110 causes").await;
    assert_eq!(console.json("/api/status").await["omittedCauses"], 110);
    browser.click("See all failures").await;
    browser.wait_for("Causes 1 to 100 of 130").await;
    let mut listed = browser.texts("td .reason").await;
    let first = console.json("/api/failures").await;

    // A cause that leaves the first page pushes none off the second.
    let discard = ["discard", "--state", "dead", "--reason", &listed[0]];
    console.run(&discard).await;
    browser.wait_for("of 129").await;
    let next = utf8_percent_encode(first["next"].as_str().unwrap(), NON_ALPHANUMERIC);
    let second = console.json(&format!("/api/failures?after={next}")).await;
    let reasons: Vec<_> = [&first, &second]
        .iter()
        .flat_map(|page| page["failures"].as_array().unwrap())
        .map(|group| group["reason"].as_str().unwrap())
        .collect();
    assert_eq!(reasons, errors);
    assert_eq!(
        (&first["total"], &second["next"]),
        (&json!(130), &json!(null))
    );

    listed.truncate(1);
    listed.extend(browser.texts("td .reason").await);
    browser.click("Next").await;
    browser.wait_for("Causes 101 to 129 of 129").await;
    listed.extend(browser.texts("td .reason").await);
    assert_eq!(listed, errors);

    assert_eq!(console.sidecar.get("/api/failures?after=x").await.0, 400);
}

#[store_test(mongodb, sqlite)]
async fn cause_says_that_it_has_more_events() {
    let console = Console::new().await;
    console.publish_row().await;
    let rows = (0..60).map(|number| event(&format!("placed{number}"), 1));
    console.insert_dead(rows.collect(), "shop/*").await;

    let browser = console.browse("/failures").await;
    browser.wait_for(", and more").await;
    let page = console.json("/api/failures").await;
    assert_eq!(page["failures"][0]["eventsMore"], true, "{page}");
    let status = console.run("status").await.stdout;
    assert!(status.contains(" and more; likely cause"), "{status}");
}

const NUMBERS: [&str; 4] = [
    "12345678901234567.89",
    "123456789012345678901234567890123456789012",
    "0.1000000000000000000001",
    "1.10",
];

#[store_test(sql)]
async fn numbers_are_shown_as_sent() {
    let console = Console::new().await;
    console.publish_row().await;
    let mut tail = console.command("tail --state --json");
    let piped = tail.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut tail = piped.kill_on_drop(true).spawn().unwrap();
    let mut notices = BufReader::new(tail.stderr.take().unwrap()).lines();
    while !notices
        .next_line()
        .await
        .unwrap()
        .unwrap()
        .contains("following")
    {}

    let payload = format!(r#"{{"amounts":[{}]}}"#, NUMBERS.join(","));
    let insert = format!(
        "INSERT INTO {} (event_id, name, payload, headers) \
         VALUES ('exact', 'placed', '{payload}', '{{\"total\": {}}}')",
        console.outbox, NUMBERS[0]
    );
    console.execute(&insert).await;
    console.wait_published().await;

    // MySQL's JSON type rounds a number when it is written.
    let request = console.requests("shop").pop().unwrap();
    let sent = String::from_utf8_lossy(&request.body).into_owned();
    let (_, amounts) = sent.split_once(r#""amounts":["#).unwrap();
    let (amounts, _) = amounts.split_once(']').unwrap();
    assert!(!console.store.is_sqlite() || amounts == NUMBERS.join(","));

    let mut rows = BufReader::new(tail.stdout.take().unwrap()).lines();
    let browser = console.browse("/row?id=exact").await;
    let page = browser.eval("document.body.textContent").await.unwrap();
    for (text, count) in [
        (rows.next_line().await.unwrap().unwrap(), 1),
        (console.run("show exact").await.stdout, 2),
        (console.run("show exact --json").await.stdout, 2),
        (console.sidecar.get("/api/row?id=exact").await.1, 2),
        (page.as_str().unwrap().to_owned(), 3),
    ] {
        let text: String = text.split_whitespace().collect();
        assert_eq!(text.matches(amounts).count(), count, "{text}");
        assert!(
            amounts != NUMBERS.join(",") || !text.contains("e+16"),
            "{text}"
        );
    }
}

#[store_test(mongodb)]
async fn decimals_of_a_change_are_shown_as_sent() {
    let base = Fixture::empty().await.named("tea.pots").init().await;
    let console = Console::start(base).await;
    let total: Decimal128 = NUMBERS[0].parse().unwrap();
    let state = doc! { "total": total, "count": i64::MAX };
    let id = console.publish(row(state)).await;

    let browser = console.browse(&format!("/row?id={id}")).await;
    let changes = browser.texts("tbody tr").await.concat();
    assert!(changes.contains(NUMBERS[0]), "{changes}");
    assert!(changes.contains(&i64::MAX.to_string()), "{changes}");

    let request = console.requests("shop").pop().unwrap();
    let sent: Value = serde_json::from_slice(&request.body).unwrap();
    assert!(sent.to_string().contains(NUMBERS[0]), "{sent}");
    let shown = console.run(&["show", &id]).await.stdout;
    assert_eq!(shown.matches(NUMBERS[0]).count(), 2, "{shown}");
}

/// Lists the elements that scroll sideways or cut off their text.
const OVERFLOWING: &str = "(() => {
    document.querySelectorAll('details').forEach((it) => (it.open = true));
    const clips = (it) => it === document.documentElement || getComputedStyle(it).overflowX !== 'visible';
    return [document.documentElement, ...document.querySelectorAll('main :not(input, select, thead *)')]
        .filter((it) => clips(it) && it.scrollWidth > it.clientWidth)
        .map((it) => `${it.tagName}.${it.className}`);
})()";

#[store_test(sqlite)]
async fn long_names_wrap_on_a_phone() {
    let long = |letter: &str| letter.repeat(50);
    let [sink, paused, name, key, id] = ["s", "p", "n", "k", "w"].map(long);
    let mut base = Fixture::empty()
        .await
        .named(&format!("shop.{}", "o".repeat(25)));
    base = base
        .init()
        .await
        .with_sink(&sink, "")
        .with_sink(&paused, "");
    let console = Console::start(base).await;
    console.publish_named(&name, &key).await;
    let pause = ["sinks", "pause", &paused, "--reason", &long("r")];
    console.run(&pause).await;

    let row = with(
        keyed(renamed(event(EVENT, long("v")), &name), &key),
        doc! { "_id": &id },
    );
    console.insert(dead(row, &sink, &long("x"))).await;
    console.insert(keyed(event(&name, 1), &key)).await;

    let browser = console.sign_in(WRITE_TOKEN).await;
    browser.wait_for("1 dead").await;
    let phone = SCREENS[2];
    browser.emulate(phone).await;
    let mut problems = Vec::new();
    for path in [
        "/".to_owned(),
        "/failures".into(),
        "/sinks".into(),
        "/actions".into(),
        "/rows?state=all".into(),
        "/rows?state=dead".into(),
        format!("/rows?key={key}&sink={sink}&event={name}"),
        format!("/rows?key={}", long("z")),
        format!("/rows?sink={}", long("z")),
        format!("/row?id={id}"),
        format!("/review?action=replay&sink={sink}&key={key}&state=dead"),
        format!("/review?action=discard&sink={paused}&state=backlog&event={name}"),
    ] {
        browser.open(&console.page(&path)).await;
        let found = browser.eval(OVERFLOWING).await.unwrap();
        let width = browser.eval("document.documentElement.scrollWidth").await;
        if found != json!([]) || width != Some(json!(phone.width)) {
            problems.push(format!("{path}: {width:?} {found}"));
        }
    }
    assert!(problems.is_empty(), "{problems:#?}");
}
