//! The pages, actions and API of a home and its tenants.

use std::{env, fs, path::Path};

use serde_json::{Value, json};
use test_support::{Fixture, Reply, eventually, store_test};

use super::{Browser, Console, TIMEOUT, WRITE_TOKEN, browser::SCREENS, http::Client};

/// Returns a console whose tenants `a` and `b` have two dead letters each, with those tenants.
async fn with_dead_letters(home: Fixture) -> (Console, [Fixture; 2]) {
    let console = Console::start(home.with_tenants()).await;
    console.hook.respond_with(|_| Reply::status(400));

    let tenants = [
        console.create_tenant("a").await,
        console.create_tenant("b").await,
    ];
    for tenant in &tenants {
        tenant.write(2).await;
        tenant.wait_dead(2).await;
    }
    console.hook.respond_with(|_| Reply::status(204));
    (console, tenants)
}

/// Returns the links and the forms of the page that would leave `tenant`, except for the two that
/// are meant to.
async fn find_exits(browser: &Browser, tenant: &str) -> Value {
    let script = format!(
        "(() => {{
            const links = [...document.querySelectorAll('main a, nav a')]
                .filter((link) => new URL(link.href).searchParams.get('tenant') !== {tenant});
            const forms = [...document.querySelectorAll('form:not(.user-menu)')]
                .filter((form) => new FormData(form).getAll('tenant').join() !== {tenant});
            return [...links, ...forms].map((element) => element.outerHTML);
        }})()",
        tenant = json!(tenant)
    );
    browser.eval(&script).await.unwrap()
}

#[store_test(mongodb, postgres)]
async fn operator_replays_the_dead_letters_of_one_tenant() {
    let (console, [a, b]) = with_dead_letters(Fixture::empty().await).await;
    let name = console.tenant_name("a");
    let browser = console.sign_in(WRITE_TOKEN).await;
    browser.wait_for("2 tenants, none with a problem").await;
    assert_eq!(
        browser.texts("nav a").await,
        ["Overview", "Tenants", "Sinks", "Actions"]
    );

    browser.click(&name).await;
    browser.wait_for("All tenants").await;
    browser.click("Replay …").await;
    browser
        .wait_for(&format!("2 dead letters will be replayed (tenant {name}"))
        .await;
    browser.click("Replay 2").await;
    browser.wait_for("2 delivered").await;

    a.wait_dead(0).await;
    assert_eq!(b.list("--state dead").await.len(), 2);
    let received = console.received("shop");
    assert!(
        received
            .iter()
            .all(|id| id.starts_with(&format!("{name}/"))),
        "{received:?}"
    );
}

#[store_test(mongodb)]
async fn links_and_forms_stay_with_their_tenant() {
    let (console, [a, _]) = with_dead_letters(Fixture::empty().await).await;
    let name = console.tenant_name("a");
    let row = a.list("--state dead").await.remove(0);
    let browser = console.sign_in(WRITE_TOKEN).await;

    for (path, text) in [
        ("/?", "Replay …"),
        ("/failures?", "Replay …"),
        ("/rows?state=dead&", "Replay selected"),
        ("/rows?state=all&", "Search"),
        ("/rows?state=unknown&", "Search"),
        (
            &format!("/row?id={}&", row["id"].as_str().unwrap()),
            "Timeline",
        ),
        ("/sinks?", "Pause"),
        ("/review?action=discard&sink=shop&", "Discard 2"),
    ] {
        browser
            .open(&console.page(&format!("{path}tenant={name}")))
            .await;
        browser.wait_for(text).await;
        assert_eq!(find_exits(&browser, &name).await, json!([]), "{path}");
    }

    browser.click("Discard 2").await;
    browser.wait_for("2 discarded").await;
    assert_eq!(find_exits(&browser, &name).await, json!([]));
}

#[store_test(mongodb, nightly)]
async fn sink_is_paused_and_resumed_for_one_tenant_or_all() {
    let (console, [a, b]) = with_dead_letters(Fixture::empty().await).await;
    let browser = console.sign_in(WRITE_TOKEN).await;
    let own_sinks = format!("/sinks?tenant={}", console.tenant_name("a"));

    for (page, subject) in [("/sinks", "(all tenants"), (&own_sinks, "(tenant ")] {
        browser.open(&console.page(page)).await;
        browser.fill("reason", "maintenance").await;
        browser.click("Pause").await;
        browser.wait_for("sink paused; instances stop").await;
        assert_eq!(
            console.pause_state("shop").await.is_some(),
            page == "/sinks"
        );

        a.write(1).await;
        browser.click("Sinks").await;
        browser.click("Resume …").await;
        browser.wait_for(subject).await;
        browser.click("Resume").await;
        browser.wait_for("sink resumed").await;
        a.wait_recorded("shop").await;
    }
    assert!(b.pause_state("shop").await.is_none());
}

#[store_test(mongodb, postgres)]
async fn api_takes_a_tenant() {
    let (console, [a, b]) = with_dead_letters(Fixture::empty().await).await;
    let name = console.tenant_name("a");
    let client = Client::bearer(&console, WRITE_TOKEN);

    let tenants = console.json("/api/status").await["tenants"].take();
    assert_eq!(
        (&tenants["count"], &tenants["total"]["dead"]),
        (&json!(2), &json!(4))
    );
    let listed = console.json(&format!("/api/tenants?name={name}")).await;
    assert_eq!(listed[0]["dead"], 2);
    let page = console
        .json(&format!("/api/rows?state=dead&tenant={name}"))
        .await;
    assert_eq!(page["rows"].as_array().unwrap().len(), 2);

    let message_id = format!("{name}/{}", page["rows"][0]["id"].as_str().unwrap());
    let found = client.get(&format!("/search?q={message_id}")).await;
    let location = found.header("location").unwrap();
    assert!(
        location.starts_with(&format!("/row?tenant={name}&id=")),
        "{location}"
    );

    // None of these may widen to all tenants, or reach another database.
    let twice = format!("&tenant={name}&tenant={name}");
    let home = format!("&tenant={}", console.name);
    for selection in ["&tenant=", "&tenant=admin", &home, &twice] {
        let form = format!("action=pause&sink=shop{selection}");
        assert_eq!(
            client.post("/api/actions", &form).await.status,
            400,
            "{form}"
        );
    }
    let discard = "action=discard&all=1";
    let refused = client.post("/api/actions", discard).await;
    assert!(refused.body.contains("pass tenant"), "{}", refused.body);
    assert_eq!(client.get("/api/failures").await.status, 400);

    let form = format!("{discard}&tenant={name}");
    assert_eq!(client.post("/api/actions", &form).await.status, 200);
    a.wait_dead(0).await;
    assert_eq!(b.list("--state dead").await.len(), 2);
}

#[store_test(mongodb)]
async fn problems_are_masked_without_payloads() {
    let home = Fixture::empty().await.with("CONSOLE_PAYLOADS", false);
    let (console, [a, _]) = with_dead_letters(home).await;
    a.run("sinks pause shop").await;

    eventually(TIMEOUT, "the problem is masked", async || {
        let worst = console.json("/api/tenants").await[0].take();
        worst["problem"]
            .as_str()
            .is_some_and(|it| it.starts_with("[hidden "))
    })
    .await;
}

/// With `PICTURES` set, this replaces the screenshot in `docs`.
#[store_test(mongodb, nightly)]
async fn pages_of_a_home_are_usable() {
    let mut home = Fixture::empty().await;
    home.name = "tenant".into();
    let console = Console::start(home.with_tenants()).await;
    console.hook.respond_with(|request| {
        let is_rejected = request.header("toa-tenant").ends_with("initech");
        Reply::status(if is_rejected { 422 } else { 204 })
    });
    for (index, name) in ["acme", "hooli", "stark", "wayne", "initech"]
        .iter()
        .enumerate()
    {
        console.create_tenant(name).await.write(3 + index).await;
    }
    console.tenant("initech").wait_dead(7).await;

    let paused = console.create_tenant("globex").await.init().await;
    paused
        .run(&["sinks", "pause", "shop", "--reason", "unpaid invoice"])
        .await;
    paused.write(42).await;

    let browser = console.sign_in(WRITE_TOKEN).await;
    browser.wait_for("The backlog has 42 rows").await;
    if env::var_os("PICTURES").is_some() {
        browser.wait_for("Last 5 minutes").await;
        let path = Path::new(test_support::PROJECT).join("docs/console-tenants.png");
        fs::write(path, browser.screenshot(SCREENS[0]).await).unwrap();
    }

    let of_tenant = format!("/?tenant={}", console.tenant_name("globex"));
    for path in ["/", "/tenants", "/sinks", &of_tenant] {
        browser.open(&console.page(path)).await;
        for screen in SCREENS {
            browser.assert_usable(screen).await;
        }
    }
}
