//! Answers of the database that many pages share.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use tokio::sync::Mutex;

/// How long an answer is kept at least.
const MIN_TTL: Duration = Duration::from_secs(1);

/// An answer is kept for so many times as long as it took: no more than a twentieth of the time is spent on asking.
const TTL_FACTOR: u32 = 20;

/// The last answer of the database, and until when pages are given it again. A page that asks while another one does waits for the same
/// answer, so ten open pages cost as much as one.
pub(super) struct Cached<T>(Mutex<Option<(Arc<T>, Instant)>>);

impl<T> Default for Cached<T> {
    fn default() -> Self {
        Self(Mutex::new(None))
    }
}

impl<T> Cached<T> {
    /// The last answer while it is new; otherwise the one to `asked`, which is not polled before.
    pub(super) async fn get<E>(
        &self,
        load: impl Future<Output = Result<T, E>>,
    ) -> Result<Arc<T>, E> {
        let mut entry = self.0.lock().await;
        if let Some((value, _)) = entry
            .as_ref()
            .filter(|(_, expires_at)| Instant::now() < *expires_at)
        {
            return Ok(value.clone());
        }
        let started = Instant::now();
        let value = Arc::new(load.await?);
        let expires_at = Instant::now() + MIN_TTL.max(started.elapsed() * TTL_FACTOR);
        *entry = Some((value.clone(), expires_at));
        Ok(value)
    }

    /// Has the next one ask again.
    pub(super) async fn invalidate(&self) {
        *self.0.lock().await = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn value_is_cached_until_invalidated() {
        let cached = Cached::default();
        let get = async |value: u8| *cached.get(async { Ok::<_, ()>(value) }).await.unwrap();
        assert_eq!((get(1).await, get(2).await), (1, 1));
        cached.invalidate().await;
        assert_eq!(get(3).await, 3);
    }

    #[tokio::test]
    async fn errors_are_not_cached() {
        let cached = Cached::default();
        assert_eq!(
            cached.get(async { Err::<u8, _>("away") }).await,
            Err("away")
        );
        assert_eq!(*cached.get(async { Ok::<_, ()>(1) }).await.unwrap(), 1);
    }
}
