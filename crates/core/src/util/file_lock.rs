//! An exclusive advisory lock on a file.

use std::{
    fs::{File, OpenOptions, TryLockError},
    path::Path,
};

/// Holds the lock until it is dropped or the process exits.
pub struct FileLock(File);

impl FileLock {
    /// Locks `path` without waiting, creating the file if necessary.
    pub fn try_acquire(path: &Path) -> Result<Self, TryLockError> {
        let file = OpenOptions::new()
            .create(true)
            .append(true)
            .open(path)
            .map_err(TryLockError::Error)?;
        file.try_lock()?;
        Ok(Self(file))
    }
}

impl Drop for FileLock {
    fn drop(&mut self) {
        // Closing the file is not enough: a child that another thread has forked shares the
        // descriptor, and with it the lock, until it calls `exec`. If unlocking fails, the last
        // close still releases the lock.
        let _ = self.0.unlock();
    }
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    #[test]
    fn drop_releases_the_lock_while_a_child_shares_the_descriptor() {
        let dir = TempDir::new().unwrap();
        let path = dir.path().join("lock");
        let lock = FileLock::try_acquire(&path).unwrap();
        let _inherited = lock.0.try_clone().unwrap();

        let second = FileLock::try_acquire(&path);
        assert!(matches!(second, Err(TryLockError::WouldBlock)));

        drop(lock);
        FileLock::try_acquire(&path).unwrap();
    }
}
