//! Every line that is logged, by us and by what we use, as a user's subscriber would see it.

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

/// Where a test begins to read the log.
pub struct LogCapture {
    offset: usize,
}

impl LogCapture {
    /// From now on.
    pub fn start() -> Self {
        Self {
            offset: lines().lock().unwrap().len(),
        }
    }

    /// The lines of this crate that contain `key`, in order, since the reading began.
    pub fn crate_lines(&self, needle: &str) -> Vec<String> {
        self.filter(|line| line.contains(" toa_outbox") && line.contains(needle))
    }

    /// The lines of anyone.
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

/// A test that fails shows what was told meanwhile.
impl Drop for LogCapture {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let recent =
                self.filter(|line| line.contains(" toa_outbox") && !line.starts_with("DEBUG"));
            let recent: Vec<&String> = recent.iter().rev().take(40).rev().collect();
            eprintln!("told last: {recent:#?}");
        }
    }
}

fn lines() -> &'static Mutex<Vec<String>> {
    static LINES: OnceLock<Mutex<Vec<String>>> = OnceLock::new();
    LINES.get_or_init(|| {
        let subscriber = tracing_subscriber::registry().with(Recorder);
        tracing::subscriber::set_global_default(subscriber).expect("nobody else records");
        Mutex::default()
    })
}

/// Debug and up, which is what an operator can be expected to switch on.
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

/// The beginning of a line: the client logs whole messages.
struct Line(String);

const MAX_LINE_LEN: usize = 600;

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        // It fails when the line is full.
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
