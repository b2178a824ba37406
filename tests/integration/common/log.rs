//! Captures the log output of this crate and its AMQP client.

use std::{
    fmt::{self, Write},
    sync::{Mutex, OnceLock},
};

use tracing::{
    Event, Metadata, Subscriber,
    field::{Field, Visit},
    level_filters::LevelFilter,
};
use tracing_subscriber::{
    Layer,
    layer::{Context, SubscriberExt},
};

/// How many lines a failed test prints.
const RECENT_LINES: usize = 40;

/// A view of the process-wide log, starting when the capture was created.
pub struct LogCapture {
    offset: usize,
}

impl LogCapture {
    pub fn start() -> Self {
        Self {
            offset: lines().lock().unwrap().len(),
        }
    }

    /// Returns the captured lines of this crate that contain `needle`, except those about
    /// activation and lane assignment, which name every sink.
    pub fn crate_lines(&self, needle: &str) -> Vec<String> {
        self.filter(|line| {
            line.contains(" toa_outbox")
                && !line.contains(" toa_outbox_core::lease")
                && !line.contains("sink is active")
                && !line.contains("sink becomes active")
                && line.contains(needle)
        })
    }

    /// Returns the captured lines that contain `needle`, including those of the AMQP client.
    pub fn all_lines(&self, needle: &str) -> Vec<String> {
        self.filter(|line| line.contains(needle))
    }

    fn filter(&self, predicate: impl Fn(&str) -> bool) -> Vec<String> {
        let lines = lines().lock().unwrap();
        lines[self.offset..]
            .iter()
            .filter(|line| predicate(line))
            .cloned()
            .collect()
    }
}

/// Prints the most recent lines if the test fails.
impl Drop for LogCapture {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let lines =
                self.filter(|line| line.contains(" toa_outbox") && !line.starts_with("DEBUG"));
            let recent = &lines[lines.len().saturating_sub(RECENT_LINES)..];
            eprintln!("recent log lines: {recent:#?}");
        }
    }
}

/// Returns the process-wide log. The first call installs the subscriber that fills it.
fn lines() -> &'static Mutex<Vec<String>> {
    static LINES: OnceLock<Mutex<Vec<String>>> = OnceLock::new();
    LINES.get_or_init(|| {
        let subscriber = tracing_subscriber::registry().with(Recorder);
        tracing::subscriber::set_global_default(subscriber)
            .expect("no other global subscriber is set");
        Mutex::default()
    })
}

/// Records events at debug level and above, the levels an operator is likely to enable.
struct Recorder;

impl<S: Subscriber> Layer<S> for Recorder {
    fn enabled(&self, metadata: &Metadata<'_>, _: Context<'_, S>) -> bool {
        let crates = ["toa_outbox", "lapin", "amq"];
        let is_relevant = crates
            .iter()
            .any(|name| metadata.target().starts_with(name));
        metadata.is_event() && is_relevant && *metadata.level() <= LevelFilter::DEBUG
    }

    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let metadata = event.metadata();
        let mut line = Line(format!("{} {}", metadata.level(), metadata.target()));
        event.record(&mut line);
        lines().lock().unwrap().push(line.0);
    }
}

/// A log line, truncated because the AMQP client logs entire messages.
struct Line(String);

const MAX_LINE_LEN: usize = 600;

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        // An error only means that the line was truncated.
        let _ = write!(self, " {}={value:?}", field.name());
    }
}

impl Write for Line {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        if self.0.len() > MAX_LINE_LEN {
            return Err(fmt::Error);
        }
        self.0.push_str(text);
        Ok(())
    }
}
