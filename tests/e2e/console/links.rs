//! The console without a token file, and the sign-in link that only a terminal gets.

use std::fs;

use test_support::{Fixture, TIMEOUT, eventually, http_get, store_test};

use super::{WRITE_TOKEN, standalone, terminal::Terminal};

/// Returns the address of the console that `output` announces.
fn address_in(output: &str) -> Option<&str> {
    let (_, url) = output.split_once("console listening on http://")?;
    Some(url.split_once('/')?.0)
}

#[store_test(mongodb, sql)]
async fn console_without_tokens_or_terminal_is_closed() {
    let fixture = Fixture::new().await.with_sink("hook", "");
    for name in ["run", "console"] {
        let path = fixture.dir().join(format!("{name}.log"));
        let log = fs::File::create(&path).unwrap();
        let mut command = fixture.command(name);
        command.stdout(log.try_clone().unwrap()).stderr(log);
        let _child = command.spawn().unwrap();

        let address = eventually(TIMEOUT, "the console listens", async || {
            address_in(&fs::read_to_string(&path).unwrap()).map(str::to_owned)
        })
        .await;
        for page in [
            "status", "failures", "rows", "row", "sinks", "actions", "review",
        ] {
            let (status, body) = http_get(&address, &format!("/api/{page}")).await.unwrap();
            assert_eq!(status, 401, "{name} {page}: {body}");
        }
        for page in ["/", "/rows", "/row?id=1", "/search?q=1"] {
            assert_eq!(http_get(&address, page).await.unwrap().0, 303, "{page}");
        }

        let (_, page) = http_get(&address, "/login").await.unwrap();
        assert!(page.contains("console_tokens"), "{page}");
        let log = fs::read_to_string(&path).unwrap();
        assert!(log.contains("--console-tokens"), "{log}");
        assert!(!log.contains("token="), "{log}");
    }
}

#[store_test(mongodb, sqlite)]
async fn link_on_a_terminal_signs_in_to_write() {
    let fixture = Fixture::new().await.with_sink("shop", "");
    fixture.write(1).await;
    let mut terminal = Terminal::open().await;
    let mut command = fixture.command("run");
    command.env("USER", "berta");
    let _relay = terminal.spawn(command);
    let link = terminal.read_link().await;
    fixture.wait_published().await;

    // A second console on the same host has its own link, and ends no login of the first.
    let (_console, browser) = standalone(&fixture).await;
    let second = browser.eval("location.href").await.unwrap();
    browser.open(&link).await;
    browser.click("Sinks").await;
    browser.fill("reason", "stocktaking").await;
    browser.click("Pause").await;
    eventually(TIMEOUT, "the sink is paused", async || {
        fixture.pause_state("shop").await.is_some()
    })
    .await;

    browser
        .open(&format!("{}actions", second.as_str().unwrap()))
        .await;
    browser.wait_for("stocktaking").await;
    browser.wait_for("berta").await;
}

#[store_test(sqlite)]
async fn token_file_replaces_the_link() {
    let fixture = Fixture::new().await.with_sink("hook", "");
    let path = fixture.dir().join("tokens");
    fs::write(&path, format!("anna write {WRITE_TOKEN}")).unwrap();
    let fixture = fixture.with("CONSOLE_TOKENS", path.display());

    let mut terminal = Terminal::open().await;
    let _relay = terminal.spawn(fixture.command("run"));

    let shown = terminal.read_until("starting toa-outbox").await;
    assert!(!shown.contains("token="), "{shown}");
    let (_, page) = http_get(address_in(&shown).unwrap(), "/login")
        .await
        .unwrap();
    assert!(!page.contains("data-accepts-link"), "{page}");
}
