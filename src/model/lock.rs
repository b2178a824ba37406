//! How state is locked that tasks share.

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Waits for the lock. A panic under it ends the task that held it, and not everybody else who needs what it guards.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
