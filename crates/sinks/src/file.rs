//! A sink that appends to a JSON Lines file.
//!
//! Each batch is one write and one `fsync`, and the directory is synced on open. After a crash, a
//! trailing partial line is truncated. Complete lines are kept, as they may have been acknowledged.

#[cfg(feature = "config")]
pub(super) mod config;

use std::{
    fmt,
    fs::{File, Metadata, OpenOptions, TryLockError},
    io::{self, Read, Seek, SeekFrom, Write},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use toa_outbox_core::{
    model::sink::HealthIssue,
    routing::{encoding::Encoding, format::Format, message::Message, template::Template},
    sink::{BatchError, Limits, Outcome, Sink},
    util::{file_lock::FileLock, task::spawn},
};
use tokio::sync::{Mutex, OnceCell, watch};

use super::common::{
    json::{self, encode_lines},
    output::{Output, OutputStatus},
};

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
/// next batch recreates it.
///
/// While the file cannot be opened, locked or written, the sink is not [ready](Sink::readiness) and
/// tries again every second. Messages use no attempts, and other instances take them over.
pub struct JsonLines {
    file: Arc<LazyFile>,
    format: Format,
    rotation: Option<Rotation>,
}

impl fmt::Debug for JsonLines {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JsonLines")
            .field("path", &self.file.path)
            .finish_non_exhaustive()
    }
}

#[derive(Clone, Copy)]
struct Rotation {
    /// In bytes.
    max_size: u64,
    /// The number of rotated files to keep.
    max_files: usize,
}

/// A file that may not be open yet.
struct LazyFile {
    path: PathBuf,
    /// Locked during a write, which can outlive a cancelled `send`.
    writer: OnceCell<Arc<Mutex<FileWriter>>>,
    status: OutputStatus,
}

struct FileWriter {
    path: PathBuf,
    file: File,
    size: u64,
    /// Whether a failed write may have left bytes beyond `size`.
    is_torn: bool,
    /// The size and the rotation of the last batch, which a probe repeats.
    last_append: (u64, Option<Rotation>),
    _lock: FileLock,
}

impl JsonLines {
    /// Opens or creates the file in the background. Must be called within a Tokio runtime.
    ///
    /// The directory is not created.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        let file = Arc::new(LazyFile {
            path: path.into(),
            writer: OnceCell::new(),
            status: OutputStatus::default(),
        });

        // Open it now, so that its health is known without traffic.
        let opening = Arc::downgrade(&file);
        spawn(async move {
            if let Some(file) = opening.upgrade()
                && let Err(reason) = file.open().await
            {
                file.suspend(reason);
            }
        });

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
        self.rotation = Some(Rotation {
            max_size,
            max_files: max_files.max(1),
        });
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
        let rotation = self.rotation;

        // If `send` is cancelled, the write continues and the retry duplicates these lines.
        let append = self
            .file
            .write(move |writer| writer.append(&lines, rotation));
        append.await.map_err(|reason| self.file.suspend(reason))?;
        Ok(vec![Outcome::Delivered; batch.len()])
    }

    fn limits(&self) -> Limits {
        json::limits()
    }

    fn format(&self) -> Format {
        self.format.clone()
    }

    fn readiness(&self) -> Option<watch::Receiver<bool>> {
        Some(self.file.status.readiness())
    }

    fn health(&self) -> Vec<HealthIssue> {
        self.file.status.issues()
    }
}

impl Output for LazyFile {
    fn status(&self) -> &OutputStatus {
        &self.status
    }

    async fn probe(&self) -> Result<(), String> {
        self.write(FileWriter::probe).await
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
            let writer = result.map_err(|error| format!("cannot open {path}: {error}"))?;
            Ok(Arc::new(Mutex::new(writer)))
        };
        self.writer.get_or_try_init(open).await
    }

    /// Runs `operation` on the blocking pool.
    async fn write(
        &self,
        operation: impl FnOnce(&mut FileWriter) -> io::Result<()> + Send + 'static,
    ) -> Result<(), String> {
        let Ok(mut writer) = self.open().await?.clone().try_lock_owned() else {
            return Err("the previous write is still in progress; check for a stalled disk".into());
        };

        let task = tokio::task::spawn_blocking(move || operation(&mut writer));
        let result = task.await.unwrap_or_else(|error| Err(error.into()));
        result.map_err(|error| {
            let path = self.path.display();
            format!("cannot append to {path}: {error}; check disk space and permissions")
        })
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
    let parent = path
        .parent()
        .filter(|parent| !parent.as_os_str().is_empty());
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
            last_append: (0, None),
            _lock: lock,
        })
    }

    /// Makes the file ready for `len` more bytes.
    fn prepare(&mut self, len: u64, rotation: Option<Rotation>) -> io::Result<()> {
        self.reopen_if_moved()?;
        self.repair()?;

        if let Some(Rotation {
            max_size,
            max_files,
        }) = rotation
            && self.size > 0
            && self.size + len > max_size
        {
            self.rotate(max_files)?;
        }
        Ok(())
    }

    /// Fails if the last batch still would. Adds nothing to the file, which others may be reading.
    fn probe(&mut self) -> io::Result<()> {
        let (len, rotation) = self.last_append;
        self.prepare(len, rotation)?;
        // Some devices refuse even an empty write.
        self.file.write(&[]).map(drop)?;
        self.file.sync_data()?;

        let mut scratch = match tempfile::tempfile_in(directory(&self.path.canonicalize()?)) {
            Ok(scratch) => scratch,
            Err(error) if error.kind() == io::ErrorKind::StorageFull => return Err(error),
            // The file may be writable although its directory is not.
            Err(_) => return Ok(()),
        };
        io::copy(&mut io::repeat(b' ').take(len), &mut scratch)?;
        scratch.sync_data()
    }

    /// Appends and syncs `lines`, rolling back on failure.
    fn append(&mut self, lines: &[u8], rotation: Option<Rotation>) -> io::Result<()> {
        self.last_append = (lines.len() as u64, rotation);
        self.prepare(lines.len() as u64, rotation)?;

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
    let mut file = OpenOptions::new()
        .create(true)
        .read(true)
        .append(true)
        .open(path)?;
    File::open(directory(path))?.sync_all()?;

    let size = file.metadata()?.len();
    let end = end_of_last_line(&mut file, size)?;
    if end < size {
        file.set_len(end)?;
        file.sync_data()?;
    }
    Ok((file, end))
}

/// Returns the offset behind the last newline in the first `end` bytes, or 0 if there is none.
fn end_of_last_line(file: &mut File, mut end: u64) -> io::Result<u64> {
    while end > 0 {
        let start = end.saturating_sub(CHUNK_SIZE);
        let mut chunk = Vec::new();
        file.seek(SeekFrom::Start(start))?;
        file.take(end - start).read_to_end(&mut chunk)?;

        if let Some(newline) = chunk.iter().rposition(|&byte| byte == b'\n') {
            return Ok(start + newline as u64 + 1);
        }
        end = start;
    }
    Ok(0)
}

#[cfg(test)]
mod tests;
