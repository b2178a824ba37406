//! A sink that writes JSON Lines to standard output.

#[cfg(feature = "config")]
pub(super) mod config;

use std::{
    fmt,
    io::{self, Write},
    sync::Arc,
};

use toa_outbox_core::{
    model::sink::HealthIssue,
    routing::{encoding::Encoding, format::Format, message::Message, template::Template},
    sink::{BatchError, Limits, Outcome, Sink},
};
use tokio::sync::{Mutex, watch};

use super::common::{
    json::{self, encode_lines},
    output::{Output, OutputStatus},
};

/// A [`Sink`] that writes to standard output in the [`JsonLines`](crate::file::JsonLines) format.
///
/// A batch counts as delivered once flushed, even if the reader never processes it. After a partial
/// write, the interrupted line is completed first. Do not write logs or anything else to standard
/// output.
///
/// While writes fail or time out, the sink is not [ready](Sink::readiness). Messages use no
/// attempts, and other instances take them over. The first line afterwards starts with a space. A
/// stalled reader also delays process exit.
#[derive(Clone, Default)]
pub struct Stdout {
    stream: Arc<Stream>,
    format: Format,
}

#[derive(Default)]
struct Stream {
    /// The rest of a partially written line. Locked during a write, which can outlive `send`.
    remainder: Arc<Mutex<Vec<u8>>>,
    status: OutputStatus,
}

impl Stdout {
    /// Creates a sink for this process's standard output.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the encoding of payloads. Defaults to [`Encoding::Json`].
    #[must_use]
    pub fn encoding(mut self, encoding: Encoding) -> Self {
        self.format.encoding = encoding;
        self
    }

    /// Adds an entry to each line's `headers`, replacing the event's. A null value removes it.
    #[must_use]
    pub fn header(mut self, name: impl Into<String>, template: Template) -> Self {
        self.format.headers.push((name.into(), template));
        self
    }
}

impl Sink for Stdout {
    fn kind(&self) -> &'static str {
        "stdout"
    }

    async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BatchError> {
        let lines = encode_lines(batch).map_err(BatchError::failed)?;
        let result = self.stream.write(lines).await;
        result.map_err(|reason| self.stream.suspend(reason))?;
        Ok(vec![Outcome::Delivered; batch.len()])
    }

    fn limits(&self) -> Limits {
        json::limits()
    }

    fn format(&self) -> Format {
        self.format.clone()
    }

    fn readiness(&self) -> Option<watch::Receiver<bool>> {
        Some(self.stream.status.readiness())
    }

    fn health(&self) -> Vec<HealthIssue> {
        self.stream.status.issues()
    }
}

impl Stream {
    async fn write(&self, lines: Vec<u8>) -> Result<(), String> {
        let Ok(mut remainder) = self.remainder.clone().try_lock_owned() else {
            return Err(write_error("the previous write is still blocked"));
        };

        let task = tokio::task::spawn_blocking(move || {
            write(&mut io::stdout().lock(), &mut remainder, &lines)
        });
        task.await.map_err(write_error)?.map_err(write_error)
    }
}

impl Output for Stream {
    fn status(&self) -> &OutputStatus {
        &self.status
    }

    async fn probe(&self) -> Result<(), String> {
        // Flush first, so that the spaces of failed probes do not pile up in the buffer.
        self.write(Vec::new()).await?;
        // An empty write would succeed on a closed pipe. JSON ignores a leading space.
        self.write(b" ".to_vec()).await
    }
}

/// Omits `remainder`, which contains event data.
impl fmt::Debug for Stdout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Stdout").finish_non_exhaustive()
    }
}

/// Writes `remainder`, then `lines`. On failure mid-line, saves the rest of it in `remainder`.
fn write(writer: &mut impl Write, remainder: &mut Vec<u8>, lines: &[u8]) -> io::Result<()> {
    let buffer = [remainder.as_slice(), lines].concat();
    let mut offset = 0;
    let result = loop {
        if offset == buffer.len() {
            break writer.flush();
        }
        match writer.write(&buffer[offset..]) {
            Ok(0) => break Err(io::ErrorKind::WriteZero.into()),
            Ok(len) => offset += len,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => break Err(error),
        }
    };

    let (written, unwritten) = buffer.split_at(offset);
    let is_partial = match written.last() {
        None => !remainder.is_empty(),
        Some(&byte) => byte != b'\n',
    };
    remainder.clear();
    if is_partial && let Some(rest) = unwritten.split_inclusive(|&byte| byte == b'\n').next() {
        remainder.extend(rest);
    }
    result
}

fn write_error(error: impl fmt::Display) -> String {
    format!(
        "cannot write to standard output: {error}; unblock the reader, or restart this process with \
         a new reader"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A writer that fails once `capacity` bytes are written.
    struct Disk {
        text: Vec<u8>,
        capacity: usize,
    }

    impl Write for Disk {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            let count = bytes.len().min(self.capacity);
            if count == 0 {
                return Err(io::ErrorKind::StorageFull.into());
            }
            self.capacity -= count;
            self.text.extend(&bytes[..count]);
            Ok(count)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn partial_line_is_completed_after_disk_full() {
        let lines = "one\ntwo\n";
        let mut remainder = Vec::new();
        for capacity in 0..lines.len() {
            let text = Vec::new();
            let mut disk = Disk { text, capacity };
            let mut write = |disk: &mut Disk| write(disk, &mut remainder, lines.as_bytes());

            assert!(write(&mut disk).is_err());
            assert!(write(&mut disk).is_err(), "the disk is still full");

            disk.capacity = 100;
            write(&mut disk).unwrap();

            let text = String::from_utf8(disk.text).unwrap();
            assert!(text.ends_with(lines), "{capacity}: {text}");
            let is_complete = |line: &str| ["one", "two"].contains(&line);
            assert!(text.lines().all(is_complete), "{capacity}: {text}");
        }
    }
}
