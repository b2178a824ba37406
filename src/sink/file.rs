//! A file of JSON lines.
//!
//! What was answered for is on the disk: each batch is one write and one `fsync`, and the directory is synced too when a file
//! is new in it. What a crash left of a batch is found when the file is opened: its whole lines stay, since nobody knows whether
//! they were answered for, and a piece of a line is cut off.

use std::{
    fs::{File, Metadata, OpenOptions, TryLockError},
    io::{self, Read, Seek, SeekFrom, Write},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use tokio::{sync::Mutex, time::Instant};

use super::{Outcome, Sink, Unavailable, json::encode_lines};
use crate::error::{BoxError, Error, Result};
use crate::routing::message::Message;

/// How long another process may hold the file before it is refused.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// From one attempt to the next.
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(100);

/// How much is read at once in looking for the end of the last whole line.
const CHUNK_SIZE: u64 = 64 * 1024;

/// A [`Sink`] that appends each message to a file, as a line of JSON:
///
/// ```json
/// {"row":"0193…","label":"created","component":"tea.pots","entity":7,"time":"2026-01-02T03:04:05Z","body":{"_id":7}}
/// ```
///
/// `entity` and `time` are null where nobody knows them. A body that is not JSON is base64 text. A batch is answered for when
/// it is on the disk. After a crash there are whole lines only, and some of them may be there twice.
///
/// One process has the file at a time: give each replica a path of its own. Beside the file there is one that
/// ends in `.lock`, which says so and stays. Others may rename, empty or delete the file at any time, as `logrotate` does: the next
/// batch begins it anew. While the disk is full the sink rests, and nothing is given up.
pub struct JsonLines {
    /// Held while something is written: an attempt that was given up may be at it still.
    writer: Arc<Mutex<FileWriter>>,
    /// How many bytes the file may have, and how many old ones are kept.
    rotation: Option<(u64, usize)>,
}

struct FileWriter {
    path: PathBuf,
    file: File,
    /// How long the file is, in bytes.
    size: u64,
    /// Whether there may be more in it than that: a piece of what failed.
    is_torn: bool,
    /// Held for as long as it is open.
    _lock: File,
}

impl JsonLines {
    /// Opens the file, or makes it, in a directory that is there.
    ///
    /// # Errors
    ///
    /// [`Error::File`] if it cannot be opened, or another process has had it for five seconds.
    pub async fn open(path: impl Into<PathBuf>) -> Result<Self> {
        let path = path.into();
        let open = async {
            let (path, lock) = (path.clone(), lock(&path).await?);
            let open_writer = move || FileWriter::open(path, lock);
            tokio::task::spawn_blocking(open_writer).await?
        };
        let writer = open.await.map_err(|source| Error::File { path, source })?;
        Ok(Self {
            writer: Arc::new(Mutex::new(writer)),
            rotation: None,
        })
    }

    /// Begins a new file before this one would have more than so many bytes, and keeps so many of the old ones, at least one:
    /// `path.1` is the latest. A batch is never split, so a file may be larger by as much as one that is too large alone.
    #[must_use]
    pub fn rotate(mut self, max_size: u64, max_files: usize) -> Self {
        self.rotation = Some((max_size, max_files.max(1)));
        self
    }
}

impl Sink for JsonLines {
    async fn send(&self, batch: &[Message]) -> Result<Vec<Outcome>, BoxError> {
        let lines = encode_lines(batch)?;
        let Ok(mut writer) = self.writer.clone().try_lock_owned() else {
            let reason = "the disk has not taken yet what was written before; see whether it hangs";
            return Err(Unavailable::new(reason).into());
        };
        let rotation = self.rotation;
        // Ended before it has answered, it goes on, and those lines are there twice in the end.
        let task = tokio::task::spawn_blocking(move || {
            let result = writer.append(&lines, rotation);
            // No message is to blame for a disk that is full.
            result.map_err(|error| {
                let path = writer.path.display();
                Unavailable::new(format!(
                    "appending to {path}: {error}; make room for it, or mend what is in its way"
                ))
            })
        });
        task.await??;
        Ok(vec![Outcome::Delivered; batch.len()])
    }
}

async fn lock(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    let path = with_suffix(path, "lock");
    let lock = options.create(true).append(true).open(path)?;
    let deadline = Instant::now() + LOCK_TIMEOUT;
    loop {
        match lock.try_lock() {
            Ok(()) => return Ok(lock),
            Err(TryLockError::Error(error)) => return Err(error),
            Err(TryLockError::WouldBlock) if Instant::now() >= deadline => {
                let reason = "another process has it; give each replica a file of its own";
                return Err(io::Error::other(reason));
            }
            Err(TryLockError::WouldBlock) => tokio::time::sleep(LOCK_RETRY_DELAY).await,
        }
    }
}

/// `path.suffix`, whatever the path ends in.
fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(format!(".{suffix}"));
    name.into()
}

impl FileWriter {
    fn open(path: PathBuf, lock: File) -> io::Result<Self> {
        let (file, size) = open_and_repair(&path)?;
        Ok(Self {
            path,
            file,
            size,
            is_torn: false,
            _lock: lock,
        })
    }

    /// All of it, on the disk, or nothing.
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
            // Not by halves; where that fails too, nothing is appended until it does not.
            self.is_torn = true;
            let _ = self.repair();
            return Err(error);
        }
        self.size += lines.len() as u64;
        Ok(())
    }

    /// Others rotate files too, and make room: what is appended to one that was renamed or deleted may be seen by nobody. So a file
    /// that is not at its path any more is begun anew, and one that was cut short goes on from there.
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
        // Where that fails, there is a piece of a line at the end of a file that is not ours any more.
        let _ = self.repair();
        self.reopen()
    }

    fn reopen(&mut self) -> io::Result<()> {
        (self.file, self.size) = open_and_repair(&self.path)?;
        self.is_torn = false;
        Ok(())
    }

    /// Cuts off what failed, and was not answered for.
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
                // Whether it was there or not.
                _ => {}
            }
        }
        self.reopen()
    }
}

/// The file, of which the directory knows for good, and how long it is. A piece of a line at its end is cut off.
fn open_and_repair(path: &Path) -> io::Result<(File, u64)> {
    let mut options = OpenOptions::new();
    let mut file = options.create(true).read(true).append(true).open(path)?;
    let directory = path
        .parent()
        .filter(|parent| !parent.as_os_str().is_empty());
    File::open(directory.unwrap_or(Path::new(".")))?.sync_all()?;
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
