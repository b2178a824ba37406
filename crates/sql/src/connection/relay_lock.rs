//! The lock that gives a SQLite file a single relay.

use std::{
    fs::{OpenOptions, TryLockError},
    io,
    path::PathBuf,
    time::Duration,
};

use toa_outbox_core::{
    error::{Error, Result},
    util::{clock::format_duration, file_lock::FileLock},
};
use tokio::time::{Instant, sleep};

use super::{file::DatabaseFile, handle::SqlHandle};

/// The delay between attempts to take the lock.
const RETRY_DELAY: Duration = Duration::from_millis(100);

impl SqlHandle {
    fn lock_path(&self, file: &DatabaseFile) -> Result<PathBuf> {
        let not_a_file = |_| self.unsupported("an outbox needs a file, not an in-memory database");
        file.sibling("-relay.lock").map_err(not_a_file)
    }

    /// Fails if the lock file exists but cannot be opened.
    pub(crate) fn check_lock(&self, file: &DatabaseFile) -> Result<()> {
        let path = self.lock_path(file)?;
        match OpenOptions::new().write(true).open(&path) {
            Err(source) if source.kind() != io::ErrorKind::NotFound => {
                Err(Error::file(path, source))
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

        let started = Instant::now();
        let mut result = FileLock::try_acquire(&path);
        if matches!(result, Err(TryLockError::WouldBlock)) {
            tracing::info!(
                lock = %path.display(),
                timeout = format_duration(timeout),
                "waiting for another relay to stop"
            );
        }
        while matches!(result, Err(TryLockError::WouldBlock)) && started.elapsed() < timeout {
            sleep(RETRY_DELAY).await;
            result = FileLock::try_acquire(&path);
        }

        match result {
            Ok(lock) => Ok(lock),
            Err(TryLockError::Error(source)) => Err(Error::file(path, source)),
            Err(TryLockError::WouldBlock) => Err(self.unsupported(format!(
                "another relay holds {}; a SQLite file has one relay, so stop the other first",
                path.display()
            ))),
        }
    }
}
