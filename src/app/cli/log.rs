//! Logging setup.
//!
//! A thread writes the lines, so that a stalled or failing stderr loses them and delays nothing.

use std::{
    io::{self, IsTerminal, Write},
    sync::{
        OnceLock,
        atomic::{AtomicUsize, Ordering::SeqCst},
        mpsc::{self, Receiver, Sender},
    },
    thread,
    time::{Duration, Instant},
};

use toa_outbox_core::telemetry::log::Escaped;
use toa_outbox_sinks::kinds::KINDS;
use tracing_subscriber::{
    EnvFilter,
    field::MakeExt,
    filter::{LevelFilter, filter_fn},
    fmt,
    layer::SubscriberExt,
    util::SubscriberInitExt,
};

use crate::app::config::ProcessConfig;

const MAX_QUEUED_BYTES: usize = 8 << 20;

/// How long the exit waits for the queued lines.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// Set once the thread is running.
static QUEUE: OnceLock<Sender<String>> = OnceLock::new();

/// Includes the line that is being written.
static QUEUED_BYTES: AtomicUsize = AtomicUsize::new(0);

/// The lines that were lost since that was last logged.
static DROPPED: AtomicUsize = AtomicUsize::new(0);

/// Logs text or JSON lines to stderr. The log level uses [`EnvFilter`] syntax.
pub(super) fn init(config: &ProcessConfig) {
    let (sender, receiver) = mpsc::channel();
    let writer = thread::Builder::new().name("log".into());
    // If the thread cannot start, `QUEUE` stays unset and lines are written directly to stderr.
    if writer.spawn(|| write_queued(receiver)).is_ok() {
        QUEUE.get_or_init(|| sender);
    }

    let filter = EnvFilter::new(&config.log_level);
    let is_debugging = filter.max_level_hint() > Some(LevelFilter::INFO);
    let builder = fmt()
        .with_env_filter(filter)
        .with_ansi(io::stderr().is_terminal());
    // Some broker clients log credentials, so drop their events at any log level.
    let secret_filter = filter_fn(|metadata| !may_leak_secrets(metadata.target()));

    // Keep the global subscriber if one is already installed.
    let _ = if config.json_logs {
        builder
            .with_writer(|| EventWriter { is_json: true })
            .json()
            .flatten_event(true)
            .finish()
            .with(secret_filter)
            .try_init()
    } else {
        // Escape control characters in values, so that untrusted text cannot forge a log line.
        let fields = fmt::format::debug_fn(|writer, field, value| {
            let value = Escaped(format!("{value:?}"));
            match field.name() {
                "message" => write!(writer, "{value}"),
                name => write!(writer, "{name}={value}"),
            }
        });
        builder
            .with_writer(|| EventWriter { is_json: false })
            .with_target(is_debugging)
            .fmt_fields(fields.delimited(" "))
            .finish()
            .with(secret_filter)
            .try_init()
    };
}

/// Writes `line` to stderr, or queues it once logging has started. Never fails.
pub(super) fn write_line(line: String) {
    let Some(queue) = QUEUE.get() else {
        let _ = io::stderr().write_all(line.as_bytes());
        return;
    };

    if QUEUED_BYTES.load(SeqCst) < MAX_QUEUED_BYTES {
        QUEUED_BYTES.fetch_add(line.len(), SeqCst);
        // The thread never ends.
        let _ = queue.send(line);
    } else {
        DROPPED.fetch_add(1, SeqCst);
    }
}

/// Waits up to [`FLUSH_TIMEOUT`] until the queued lines are written.
pub(super) fn flush() {
    let deadline = Instant::now() + FLUSH_TIMEOUT;
    while QUEUED_BYTES.load(SeqCst) > 0 && Instant::now() < deadline {
        thread::sleep(Duration::from_millis(1));
    }
}

fn write_queued(queue: Receiver<String>) {
    for line in queue {
        let result = io::stderr().write_all(line.as_bytes());
        let has_caught_up = QUEUED_BYTES.fetch_sub(line.len(), SeqCst) == line.len();
        if result.is_err() {
            DROPPED.fetch_add(1, SeqCst);
        } else if has_caught_up && let lines @ 1.. = DROPPED.swap(0, SeqCst) {
            tracing::warn!(lines, "stderr was stalled or failing, dropped log lines");
        }
    }
}

/// Passes one event to [`write_line`].
struct EventWriter {
    /// JSON itself escapes only the ASCII control characters.
    is_json: bool,
}

impl Write for EventWriter {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(event);
        write_line(if self.is_json {
            format!("{}\n", Escaped(text.trim_end()))
        } else {
            text.into_owned()
        });
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn may_leak_secrets(target: &str) -> bool {
    KINDS
        .iter()
        .flat_map(|kind| kind.secret_log_targets)
        .any(|prefix| target.starts_with(prefix))
}
