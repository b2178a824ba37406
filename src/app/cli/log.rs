//! Logging setup.
//!
//! A thread writes the lines, so that a stalled or failing stderr loses them and delays nothing.

use std::{
    io::{self, IsTerminal, Write},
    mem,
    sync::{
        Mutex, OnceLock,
        mpsc::{self, Receiver, Sender},
    },
    time::Duration,
};

use toa_outbox_core::{telemetry::log::Escaped, util::lock::lock};
use toa_outbox_sinks::kinds::KINDS;
use tracing_appender::non_blocking::{NonBlocking, NonBlockingBuilder};
use tracing_subscriber::{
    EnvFilter,
    field::MakeExt,
    filter::{LevelFilter, filter_fn},
    fmt,
    layer::SubscriberExt,
    util::SubscriberInitExt,
};

use crate::app::config::ProcessConfig;

/// The queue is allocated up front, so the default of 128,000 lines would take 4 MB while idle.
const MAX_QUEUED_LINES: usize = 16_384;

/// How long the exit waits for the queued lines.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// Unset in the commands that do not log, so that their messages are never dropped.
static QUEUE: OnceLock<Queue> = OnceLock::new();

struct Queue {
    lines: NonBlocking,
    /// Signals that [`QueueOutput`] has reached the empty line that [`flush`] queues.
    flushed: Mutex<Receiver<()>>,
}

impl Queue {
    fn start() -> Self {
        let (sender, receiver) = mpsc::channel();
        let output = QueueOutput {
            flushed: sender,
            failed_writes: 0,
            is_working: true,
            reported_drops: 0,
        };
        let (lines, guard) = NonBlockingBuilder::default()
            .buffered_lines_limit(MAX_QUEUED_LINES)
            .thread_name("log")
            .finish(output);
        // If the queue is full, dropping the guard prints to stdout, which a sink may own.
        mem::forget(guard);

        Self {
            lines,
            flushed: Mutex::new(receiver),
        }
    }
}

/// Logs text or JSON lines to stderr. The log level uses [`EnvFilter`] syntax.
pub(super) fn init(config: &ProcessConfig) {
    QUEUE.get_or_init(Queue::start);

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
pub(super) fn write_line(line: &str) {
    let _ = match QUEUE.get() {
        Some(queue) => queue.lines.clone().write_all(line.as_bytes()),
        None => io::stderr().write_all(line.as_bytes()),
    };
}

/// Waits up to [`FLUSH_TIMEOUT`] until the queued lines are written.
pub(super) fn flush() {
    if let Some(queue) = QUEUE.get() {
        write_line("");
        let _ = lock(&queue.flushed).recv_timeout(FLUSH_TIMEOUT);
    }
}

/// Writes the queued lines to stderr, on the queue's thread.
struct QueueOutput {
    flushed: Sender<()>,
    failed_writes: usize,
    /// Whether stderr took the last line, so that a warning has a chance.
    is_working: bool,
    reported_drops: usize,
}

impl Write for QueueOutput {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.write_all(line).map(|()| line.len())
    }

    fn write_all(&mut self, line: &[u8]) -> io::Result<()> {
        if line.is_empty() {
            let _ = self.flushed.send(());
            return Ok(());
        }

        self.is_working = io::stderr().write_all(line).is_ok();
        self.failed_writes += usize::from(!self.is_working);
        Ok(())
    }

    /// Runs whenever the queue has drained, so there is room for the warning.
    fn flush(&mut self) -> io::Result<()> {
        let overflow = QUEUE
            .get()
            .map_or(0, |queue| queue.lines.error_counter().dropped_lines());
        let lines = overflow + self.failed_writes - self.reported_drops;
        if lines > 0 && self.is_working {
            self.reported_drops += lines;
            tracing::warn!(lines, "stderr was stalled or failing, dropped log lines");
        }
        Ok(())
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
        if self.is_json {
            write_line(&format!("{}\n", Escaped(text.trim_end())));
        } else {
            write_line(&text);
        }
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
