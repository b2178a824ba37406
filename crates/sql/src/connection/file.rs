//! The file of a SQLite database, and noticing that it was replaced.

use std::{
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use toa_outbox_core::error::Result;

use crate::error::ConnectionError;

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
    pub(super) fn sibling(&self, suffix: &str) -> io::Result<PathBuf> {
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
