//! Headless Chromium, driven by the DevTools protocol over a pair of pipes.

use std::{
    fs,
    process::Stdio,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use base64::{Engine, engine::general_purpose::STANDARD as BASE64};
use serde_json::{Value, json};
use tempfile::TempDir;
use test_support::eventually;
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    process::{Child, ChildStdin, ChildStdout, Command},
    sync::Mutex,
    time::{Instant, sleep},
};

use super::TIMEOUT;

/// With `--remote-debugging-pipe`, Chromium reads commands from fd 3 and writes responses to fd 4.
const LAUNCH_SCRIPT: &str = r#"exec chromium "$@" 3<&0 4>&1 </dev/null >/dev/null 2>&1"#;

const CHROMIUM_ARGS: [&str; 13] = [
    "--headless",
    "--remote-debugging-pipe",
    "--hide-scrollbars",
    "--disable-gpu",
    "--disable-quic",
    "--disable-sync",
    "--disable-component-update",
    "--disable-background-networking",
    "--disable-dev-shm-usage",
    "--no-first-run",
    "--no-proxy-server",
    // A name that the browser does not trust like a loopback address.
    "--host-resolver-rules=MAP console.test 127.0.0.1",
    "--window-size=1280,900",
];

const AXE: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../../.servers/axe/node_modules/axe-core/axe.min.js"
);

/// A viewport in CSS pixels, and the preferred color scheme.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Screen {
    pub width: u64,
    height: u64,
    pub scheme: &'static str,
}

/// A laptop, and what a phone's browser leaves between its bars.
pub const SCREENS: [Screen; 4] = [
    Screen::new(1280, 720, "light"),
    Screen::new(1280, 720, "dark"),
    Screen::new(390, 664, "light"),
    Screen::new(390, 664, "dark"),
];

impl Screen {
    const fn new(width: u64, height: u64, scheme: &'static str) -> Self {
        Self {
            width,
            height,
            scheme,
        }
    }
}

/// A browser with one tab and a fresh profile.
pub struct Browser {
    pipes: Mutex<(ChildStdin, BufReader<ChildStdout>)>,
    session: String,
    next_id: AtomicU64,
    _child: Child,
    _profile: TempDir,
}

impl Browser {
    pub async fn start() -> Self {
        let profile = tempfile::tempdir().unwrap();
        let mut command = Command::new("bash");
        command
            .args(["-c", LAUNCH_SCRIPT, "chromium"])
            .args(CHROMIUM_ARGS);
        command.arg(format!("--user-data-dir={}", profile.path().display()));
        if rustix::process::geteuid().is_root() {
            command.arg("--no-sandbox");
        }
        let piped = command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = piped.kill_on_drop(true).spawn().unwrap();
        let pipes = (child.stdin.take().unwrap(), child.stdout.take().unwrap());
        let mut browser = Self {
            pipes: Mutex::new((pipes.0, BufReader::new(pipes.1))),
            session: String::new(),
            next_id: AtomicU64::new(0),
            _child: child,
            _profile: profile,
        };
        let page = browser.call("Target.createTarget", json!({ "url": "about:blank" }));
        let page = page.await["targetId"].clone();
        let params = json!({ "targetId": page, "flatten": true });
        let response = browser.call("Target.attachToTarget", params).await;
        browser.session = response["sessionId"].as_str().unwrap().to_owned();
        browser
    }

    /// Sends a DevTools command and returns its result. Events are ignored.
    async fn call(&self, method: &str, params: Value) -> Value {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let mut command = json!({ "id": id, "method": method, "params": params });
        if !self.session.is_empty() {
            command["sessionId"] = json!(self.session);
        }
        let (writer, reader) = &mut *self.pipes.lock().await;
        writer
            .write_all(format!("{command}\0").as_bytes())
            .await
            .expect("chromium should be on PATH");
        loop {
            let mut response = Vec::new();
            reader.read_until(0, &mut response).await.unwrap();
            let response = response
                .strip_suffix(&[0])
                .expect("chromium exited unexpectedly");
            let response: Value = serde_json::from_slice(response).unwrap();
            if response["id"] == json!(id) {
                return response["result"].clone();
            }
        }
    }

    /// Evaluates `script` in the page, once all of its HTML is parsed. Returns `None` if there is
    /// no value, such as during navigation.
    pub async fn eval(&self, script: &str) -> Option<Value> {
        const PARSING: &str = "the page is being parsed";

        // One evaluation checks and reads, so no navigation can begin between the two.
        let script = format!("if (document.readyState === 'loading') throw {PARSING:?};\n{script}");
        let params = json!({ "expression": script, "returnByValue": true, "awaitPromise": true });
        eventually(TIMEOUT, "the page is parsed", async || {
            let response = self.call("Runtime.evaluate", params.clone()).await;
            let value = response["result"].get("value").cloned();
            (value != Some(json!(PARSING))).then_some(value)
        })
        .await
    }

    async fn is_true(&self, script: &str) -> bool {
        self.eval(script).await == Some(json!(true))
    }

    pub async fn open(&self, url: &str) {
        self.call("Page.navigate", json!({ "url": url })).await;
        eventually(TIMEOUT, "the page has loaded", async || {
            self.is_true("document.readyState === 'complete' && location.protocol === 'http:'")
                .await
        })
        .await;
    }

    /// Returns the URLs in the tab's history, including the current one.
    pub async fn history(&self) -> Vec<String> {
        let history = self.call("Page.getNavigationHistory", json!({})).await;
        let entries = history["entries"].as_array().unwrap().iter();
        entries.map(|it| it["url"].to_string()).collect()
    }

    /// Returns the visible text of the page.
    pub async fn text(&self) -> String {
        let text = self.eval("document.body.innerText").await;
        text.as_ref()
            .and_then(Value::as_str)
            .unwrap_or_default()
            .to_owned()
    }

    /// Returns the visible text of each element that matches `selector`.
    pub async fn texts(&self, selector: &str) -> Vec<String> {
        self.map(selector, "it.innerText").await
    }

    /// Returns the whole ids of the rows that the page links to.
    pub async fn row_ids(&self) -> Vec<String> {
        self.map(
            "a[href^='/row?']",
            "new URL(it.href).searchParams.get('id')",
        )
        .await
    }

    async fn map(&self, selector: &str, expression: &str) -> Vec<String> {
        let script =
            format!("[...document.querySelectorAll({selector:?})].map((it) => {expression})");
        let values = self.eval(&script).await.unwrap_or_else(|| json!([]));
        serde_json::from_value(values).unwrap()
    }

    /// Waits until the page contains `text`, across refreshes and navigation.
    pub async fn wait_for(&self, text: &str) {
        let is_visible = async || self.text().await.contains(text);
        self.wait_until(&format!("contains {text:?}"), is_visible)
            .await;
    }

    /// Waits for a link, button or summary with the text or tooltip `name`, then clicks it.
    pub async fn click(&self, name: &str) {
        let script = format!(
            "(() => {{
                const controls = [...document.querySelectorAll('a, button, summary')];
                const found = controls.find((control) => [control.innerText.trim(), control.title].includes({name}));
                found?.click();
                return found !== undefined;
            }})()",
            name = json!(name)
        );
        let try_click = async || self.is_true(&script).await;
        self.wait_until(&format!("has a clickable {name:?}"), try_click)
            .await;
    }

    /// Waits until `condition` holds. On timeout, panics with the text of the page.
    async fn wait_until(&self, description: &str, condition: impl AsyncFn() -> bool) {
        let start = Instant::now();
        while !condition().await {
            let page = self.text().await;
            assert!(
                start.elapsed() < TIMEOUT,
                "timed out waiting until the page {description}: {page}"
            );
            sleep(Duration::from_millis(50)).await;
        }
    }

    /// Presses Tab to move the keyboard focus.
    pub async fn press_tab(&self) {
        // Emulate a focused window, which a headless browser does not have.
        let params = json!({ "enabled": true });
        self.call("Emulation.setFocusEmulationEnabled", params)
            .await;
        for kind in ["rawKeyDown", "keyUp"] {
            let key =
                json!({ "type": kind, "key": "Tab", "code": "Tab", "windowsVirtualKeyCode": 9 });
            self.call("Input.dispatchKeyEvent", key).await;
        }
    }

    /// Sets the value of the form field named `field`.
    pub async fn fill(&self, field: &str, text: &str) {
        let script = format!(
            "(() => {{
                const field = document.querySelector('main [name={field}]');
                if (field) field.value = {text};
                return field !== null;
            }})()",
            text = json!(text)
        );
        eventually(TIMEOUT, &format!("field {field} exists"), async || {
            self.is_true(&script).await
        })
        .await;
    }

    pub async fn emulate(
        &self,
        Screen {
            width,
            height,
            scheme,
        }: Screen,
    ) {
        let viewport = json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 600 });
        self.call("Emulation.setDeviceMetricsOverride", viewport)
            .await;
        let media = json!({ "features": [{ "name": "prefers-color-scheme", "value": scheme }] });
        self.call("Emulation.setEmulatedMedia", media).await;
    }

    /// Asserts that the page fits the width of `screen`, and that axe-core finds no serious or
    /// critical violation.
    pub async fn assert_usable(&self, screen: Screen) {
        self.emulate(screen).await;
        let axe =
            fs::read_to_string(AXE).expect("`install.sh browser` should have installed axe-core");
        self.eval(&axe).await;
        // The page does not refresh while text is selected.
        let script = "(async () => {
            getSelection().selectAllChildren(document.querySelector('h1'));
            const { violations } = await axe.run({ preload: false });
            getSelection().empty();
            const serious = violations.filter(({ impact }) => ['serious', 'critical'].includes(impact));
            return {
                width: document.documentElement.scrollWidth,
                violations: serious.map(({ id, nodes }) => `${id}: ${nodes[0].html}`),
            };
        })()";
        let expected = json!({ "width": screen.width, "violations": [] });
        let page = self.eval("location.href").await;
        assert_eq!(
            self.eval(script).await,
            Some(expected),
            "{page:?} on {screen:?}"
        );
    }

    /// Captures the whole page as a PNG.
    pub async fn screenshot(&self, screen: Screen) -> Vec<u8> {
        // A page is at least as high as the viewport.
        self.emulate(Screen {
            height: 300,
            ..screen
        })
        .await;
        let height = self.eval("document.documentElement.scrollHeight").await;
        let height = height.and_then(|height| height.as_u64()).unwrap();
        self.emulate(Screen { height, ..screen }).await;
        let response = self.call("Page.captureScreenshot", json!({ "format": "png" }));
        let response = response.await;
        BASE64.decode(response["data"].as_str().unwrap()).unwrap()
    }
}
