//! A sink that appends to a JSON Lines file.
//!
//! Each batch is one write and one `fsync`, and the directory is synced on open. After a crash, a
//! trailing partial line is truncated. Complete lines are kept, as they may have been acknowledged.

#[cfg(feature = "cli")]
pub(super) mod config;

use std::{
    fs::{File, Metadata, OpenOptions, TryLockError},
    io::{self, Read, Seek, SeekFrom, Write},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::{Arc, Weak},
    time::Duration,
};

use tokio::sync::{Mutex, OnceCell};

use super::{
    BatchError, Limits, Outcome, Sink,
    common::json::{self, encode_lines},
};
use crate::{
    model::sink::HealthIssue,
    routing::{encoding::Encoding, format::Format, message::Message, template::Template},
    telemetry::log::LogThrottle,
    util::{file_lock::FileLock, lock::lock, task::spawn},
};

const OPEN_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Read size when scanning backwards for the last newline.
const CHUNK_SIZE: u64 = 64 * 1024;

/// A [`Sink`] that appends each message to a file as a line of JSON.
///
/// ```json
/// {"row":"0193…","label":"created","component":"tea.pots","entity":7,"time":"2026-01-02T03:04:05.000Z","body":{"_id":7}}
/// ```
///
/// `entity` and `time` are null if unknown, and a non-JSON body is base64 encoded. So is a binary
/// payload, and only its line has a `content_type`. A row with a [sequence
/// number](Message::sequence) also has `key` and `seq`. A batch is acknowledged once it is synced
/// to disk. A crash can cause duplicate lines.
///
/// Give each instance its own path. Exclusive access is enforced with `<path>.lock`, which is never
/// deleted. Tools such as `logrotate` may rename, truncate or delete the file at any time, and the
/// next batch recreates it. While the disk is full, the sink backs off without counting attempts.
pub struct JsonLines {
    file: Arc<LazyFile>,
    format: Format,
    /// Maximum file size in bytes, and the number of rotated files to keep.
    rotation: Option<(u64, usize)>,
}

/// A file that may not be open yet.
struct LazyFile {
    path: PathBuf,
    /// Locked during a write, which can outlive a cancelled `send`.
    writer: OnceCell<Arc<Mutex<FileWriter>>>,
    /// Why the last attempt to open the file failed.
    error: std::sync::Mutex<Option<String>>,
}

struct FileWriter {
    path: PathBuf,
    file: File,
    size: u64,
    /// Whether a failed write may have left bytes beyond `size`.
    is_torn: bool,
    _lock: FileLock,
}

impl JsonLines {
    /// Opens or creates the file in the background. Must be called within a Tokio runtime.
    ///
    /// While the file cannot be opened or another process has locked it, the sink reports a
    /// [health issue](Sink::health) and tries again every second. Messages stay in the outbox and
    /// use no attempts. The directory is not created.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        let file = Arc::new(LazyFile {
            path: path.into(),
            writer: OnceCell::new(),
            error: std::sync::Mutex::default(),
        });
        spawn(retry_open(Arc::downgrade(&file)));
        Self {
            file,
            format: Format::default(),
            rotation: None,
        }
    }

    /// Rotates the file before it would exceed `max_size` bytes.
    ///
    /// Keeps `max_files` old files (at least one), with `<path>.1` the newest. Batches are never
    /// split, so a single large batch can exceed `max_size`.
    #[must_use]
    pub fn rotate(mut self, max_size: u64, max_files: usize) -> Self {
        self.rotation = Some((max_size, max_files.max(1)));
        self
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

impl Sink for JsonLines {
    fn kind(&self) -> &'static str {
        "file"
    }

    async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BatchError> {
        let lines = encode_lines(batch).map_err(BatchError::failed)?;
        let writer = self.file.open().await.map_err(BatchError::Unavailable)?;
        let Ok(mut writer) = writer.clone().try_lock_owned() else {
            let reason = "the previous write is still in progress; check for a stalled disk";
            return Err(BatchError::unavailable(reason));
        };
        let rotation = self.rotation;
        // If `send` is cancelled, the write continues and the retry duplicates these lines.
        let task = tokio::task::spawn_blocking(move || {
            let result = writer.append(&lines, rotation);
            // I/O errors such as a full disk must not count as attempts.
            result.map_err(|error| {
                let path = writer.path.display();
                BatchError::Unavailable(format!(
                    "cannot append to {path}: {error}; check disk space and permissions"
                ))
            })
        });
        task.await.map_err(BatchError::failed)??;
        Ok(vec![Outcome::Delivered; batch.len()])
    }

    fn limits(&self) -> Limits {
        json::limits()
    }

    fn format(&self) -> Format {
        self.format.clone()
    }

    fn health(&self) -> Vec<HealthIssue> {
        Vec::from_iter(lock(&self.file.error).clone().map(HealthIssue::new))
    }
}

impl LazyFile {
    /// Returns the writer, opening the file first if necessary.
    async fn open(&self) -> Result<&Arc<Mutex<FileWriter>>, String> {
        let open = || async {
            let path = self.path.clone();
            let task = tokio::task::spawn_blocking(move || FileWriter::open(path));
            let result = task.await.unwrap_or_else(|error| Err(error.into()));
            let path = self.path.display();
            let result = result.map_err(|error| format!("cannot open {path}: {error}"));
            *lock(&self.error) = result.as_ref().err().cloned();
            result.map(|writer| Arc::new(Mutex::new(writer)))
        };
        self.writer.get_or_try_init(open).await
    }
}

/// Runs until the file is open or the sink is dropped, so that its health is known without traffic.
async fn retry_open(file: Weak<LazyFile>) {
    let mut log_throttle = LogThrottle::default();
    while let Some(strong) = file.upgrade() {
        let Err(error) = strong.open().await else {
            return;
        };
        drop(strong);
        log_throttle.log(&error, |count| {
            tracing::warn!(error, count, "file sink is unavailable, retrying");
        });
        tokio::time::sleep(OPEN_RETRY_DELAY).await;
    }
}

fn lock_file(path: &Path) -> io::Result<FileLock> {
    match FileLock::try_acquire(&with_suffix(path, "lock")) {
        Ok(lock) => Ok(lock),
        Err(TryLockError::Error(error)) => Err(error),
        Err(TryLockError::WouldBlock) => Err(io::Error::other(
            "locked by another process; give each instance its own file",
        )),
    }
}

/// Returns the directory that contains `path`.
fn directory(path: &Path) -> &Path {
    let parent = path.parent().filter(|it| !it.as_os_str().is_empty());
    parent.unwrap_or(Path::new("."))
}

/// Appends `.suffix` to the path, keeping any existing extension.
fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(format!(".{suffix}"));
    name.into()
}

impl FileWriter {
    fn open(path: PathBuf) -> io::Result<Self> {
        let lock = lock_file(&path)?;
        let (file, size) = open_and_repair(&path)?;
        Ok(Self {
            path,
            file,
            size,
            is_torn: false,
            _lock: lock,
        })
    }

    /// Appends and syncs `lines`, rolling back on failure.
    fn append(&mut self, lines: &[u8], rotation: Option<(u64, usize)>) -> io::Result<()> {
        self.reopen_if_moved()?;
        self.repair()?;
        let size = self.size + lines.len() as u64;
        if let Some((max_size, max_files)) = rotation
            && self.size > 0
            && size > max_size
        {
            self.rotate(max_files)?;
        }
        let result = self.file.write_all(lines);
        if let Err(error) = result.and_then(|()| self.file.sync_data()) {
            // Roll back the partial write. If that fails, the next append repairs the file first.
            self.is_torn = true;
            let _ = self.repair();
            return Err(error);
        }
        self.size += lines.len() as u64;
        Ok(())
    }

    /// Handles external rotation: reopens a renamed or deleted file, and detects truncation.
    fn reopen_if_moved(&mut self) -> io::Result<()> {
        let current = self.file.metadata()?;
        self.size = self.size.min(current.len());
        let is_same_file = |metadata: &Metadata| {
            (metadata.dev(), metadata.ino()) == (current.dev(), current.ino())
        };
        match std::fs::metadata(&self.path) {
            Ok(metadata) if is_same_file(&metadata) => return Ok(()),
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            Ok(_) | Err(_) => {}
        }
        // Best effort: a failure only leaves a partial line in the old file.
        let _ = self.repair();
        self.reopen()
    }

    fn reopen(&mut self) -> io::Result<()> {
        (self.file, self.size) = open_and_repair(&self.path)?;
        self.is_torn = false;
        Ok(())
    }

    /// Truncates the bytes left by a failed write.
    fn repair(&mut self) -> io::Result<()> {
        if self.is_torn {
            self.file.set_len(self.size)?;
            self.is_torn = false;
        }
        Ok(())
    }

    fn rotate(&mut self, max_files: usize) -> io::Result<()> {
        let rotated_path = |number: usize| match number {
            0 => self.path.clone(),
            _ => with_suffix(&self.path, &number.to_string()),
        };
        for number in (0..max_files).rev() {
            match std::fs::rename(rotated_path(number), rotated_path(number + 1)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        self.reopen()
    }
}

/// Opens the file, syncs its directory and truncates a partial last line. Also returns the size.
fn open_and_repair(path: &Path) -> io::Result<(File, u64)> {
    let mut options = OpenOptions::new();
    let mut file = options.create(true).read(true).append(true).open(path)?;
    File::open(directory(path))?.sync_all()?;
    let size = file.metadata()?.len();
    let mut end = size;
    while end > 0 {
        let start = end.saturating_sub(CHUNK_SIZE);
        let mut chunk = Vec::new();
        file.seek(SeekFrom::Start(start))?;
        (&file).take(end - start).read_to_end(&mut chunk)?;
        if let Some(newline) = chunk.iter().rposition(|&byte| byte == b'\n') {
            end = start + newline as u64 + 1;
            break;
        }
        end = start;
    }
    if end < size {
        file.set_len(end)?;
        file.sync_data()?;
    }
    Ok((file, end))
}

#[cfg(test)]
mod tests;
