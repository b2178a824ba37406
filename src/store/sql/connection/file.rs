//! The file of a SQLite database: the relay's lock on it, and noticing that it was replaced.

use std::{
    fs::{self, OpenOptions, TryLockError},
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::time::{Instant, sleep};

use crate::{
    error::{ConnectionError, Error, Result},
    store::sql::{SqlDatabase, database::MAX_POLL_DELAY},
    util::file_lock::FileLock,
};

/// The device and inode of a file.
type FileId = (u64, u64);

fn identify(path: &Path) -> Option<FileId> {
    let metadata = fs::metadata(path).ok()?;
    Some((metadata.dev(), metadata.ino()))
}

pub(crate) struct DatabaseFile {
    pub(crate) path: PathBuf,
    /// The file that the first connection opened.
    id: OnceLock<Option<FileId>>,
    /// Stays set, because this process cannot safely open the new file: SQLite would pair it with
    /// the old write-ahead log.
    is_replaced: AtomicBool,
}

/// The files that one connection has open. It would not notice that they are gone.
pub(super) struct OpenFiles {
    database: Arc<DatabaseFile>,
    wal: Option<(PathBuf, FileId)>,
}

impl DatabaseFile {
    pub(crate) fn new(path: PathBuf) -> Self {
        Self {
            path,
            id: OnceLock::new(),
            is_replaced: AtomicBool::new(false),
        }
    }

    /// Returns the path of a file that belongs to this one. Fails if this one does not exist.
    pub(crate) fn sibling(&self, suffix: &str) -> io::Result<PathBuf> {
        let mut path = self.path.canonicalize()?;
        path.as_mut_os_string().push(suffix);
        Ok(path)
    }

    /// Call this once a new connection has read the database.
    pub(super) fn opened(self: &Arc<Self>) -> OpenFiles {
        self.id.get_or_init(|| identify(&self.path));
        let wal = self.sibling("-wal").ok();
        OpenFiles {
            database: self.clone(),
            wal: wal.and_then(|path| identify(&path).map(|id| (path, id))),
        }
    }

    pub(super) fn was_opened(&self) -> bool {
        self.id.get().is_some()
    }

    /// Fails if the path no longer names the file that was opened.
    pub(crate) fn verify(&self) -> Result<(), ConnectionError> {
        if self.id.get().is_some_and(|id| *id != identify(&self.path)) {
            self.is_replaced.store(true, Relaxed);
        }
        if self.is_replaced.load(Relaxed) {
            return Err(ConnectionError::Replaced(self.path.clone()));
        }
        Ok(())
    }
}

impl OpenFiles {
    pub(crate) fn verify(&self) -> Result<(), ConnectionError> {
        // Copying over the database keeps its inode, but a restore also deletes the log.
        if let Some((path, id)) = &self.wal
            && identify(path) != Some(*id)
        {
            self.database.is_replaced.store(true, Relaxed);
        }
        self.database.verify()
    }
}

impl SqlDatabase {
    pub(crate) fn file(&self) -> Option<&DatabaseFile> {
        self.pool.connector.file.as_deref()
    }

    fn lock_path(&self, file: &DatabaseFile) -> Result<PathBuf> {
        let not_a_file = |_| self.unsupported("an outbox needs a file, not an in-memory database");
        file.sibling("-relay.lock").map_err(not_a_file)
    }

    /// Fails if the lock file exists but cannot be opened.
    pub(crate) fn check_lock(&self, file: &DatabaseFile) -> Result<()> {
        let path = self.lock_path(file)?;
        match OpenOptions::new().write(true).open(&path) {
            Err(source) if source.kind() != io::ErrorKind::NotFound => {
                Err(Error::File { path, source })
            }
            _ => Ok(()),
        }
    }

    /// Excludes other relays. Locks a separate file, because closing any descriptor of the database
    /// would release the locks of SQLite itself.
    ///
    /// Waits up to `timeout`, because the previous relay may still be shutting down.
    pub(crate) async fn lock(&self, file: &DatabaseFile, timeout: Duration) -> Result<FileLock> {
        let path = self.lock_path(file)?;
        let (started, mut result) = (Instant::now(), FileLock::try_acquire(&path));
        if matches!(result, Err(TryLockError::WouldBlock)) {
            tracing::info!(lock = %path.display(), ?timeout, "waiting for another relay to stop");
        }
        while matches!(result, Err(TryLockError::WouldBlock)) && started.elapsed() < timeout {
            sleep(MAX_POLL_DELAY).await;
            result = FileLock::try_acquire(&path);
        }
        match result {
            Ok(lock) => Ok(lock),
            Err(TryLockError::Error(source)) => Err(Error::File { path, source }),
            Err(TryLockError::WouldBlock) => Err(self.unsupported(format!(
                "another relay holds {}; a SQLite file has one relay, so stop the other first",
                path.display()
            ))),
        }
    }
}
