//! Checks every page of the demo on every screen, and captures the screenshots of the docs.
//!
//! `PICTURES=target/pictures cargo test --test integration screenshots -- --ignored` replaces the
//! screenshots in `docs`, and writes a capture of each page and screen to `target/pictures`.

use std::{
    env, fs,
    path::{Path, PathBuf},
};

use test_support::store_test;

use super::{
    Browser,
    browser::{SCREENS, Screen},
    demo::Demo,
};

const DOCS_PAGES: [&str; 3] = ["overview", "failures", "row"];

#[store_test(sqlite, nightly)]
async fn every_page_is_usable() {
    let dir = env::var_os("PICTURES").map(PathBuf::from);
    let mut demo = Demo::start();
    let (console, link) = (demo.read("Console: ").await, demo.read("Sign in: ").await);
    let browser = Browser::start().await;
    browser.open(&link).await;
    browser.wait_for("Last 5 minutes").await;
    browser.open(&format!("{console}rows?state=dead")).await;
    let row = format!("row?id={}", browser.row_ids().await[0]);
    for (name, path) in [
        ("overview", ""),
        ("failures", "failures"),
        ("rows", "rows"),
        ("dead", "rows?state=dead"),
        ("row", &row),
        ("key", "rows?state=all&key=order-1004"),
        ("sinks", "sinks"),
        ("review", "review?action=replay&sink=warehouse"),
        ("actions", "actions"),
        ("error", "rows?state=unknown"),
        ("login", "login"),
    ] {
        // The earlier pages show the incident before anything is repaired.
        if name == "row" {
            replay(&browser, &format!("{console}{path}")).await;
        }
        browser.open(&format!("{console}{path}")).await;
        for screen in SCREENS {
            if let Some(dir) = &dir {
                capture(&browser, screen, dir, name).await;
            }
            browser.assert_usable(screen).await;
        }
    }
}

/// Replays the dead letter on the row's `page`, so that its timeline has a story to tell.
async fn replay(browser: &Browser, page: &str) {
    browser.open(page).await;
    browser.click("Replay …").await;
    browser.click("Replay 1").await;
    browser.wait_for("1 delivered").await;
}

async fn capture(browser: &Browser, screen: Screen, dir: &Path, name: &str) {
    let png = browser.screenshot(screen).await;
    if screen == SCREENS[0] && DOCS_PAGES.contains(&name) {
        let docs = Path::new(test_support::PROJECT).join("docs");
        fs::write(docs.join(format!("console-{name}.png")), &png).unwrap();
    }
    fs::create_dir_all(dir).unwrap();
    let file = format!("{name}-{}-{}.png", screen.width, screen.scheme);
    fs::write(dir.join(file), png).unwrap();
}
