//! A cache for query results that pages share.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use tokio::sync::Mutex;

const MIN_TTL: Duration = Duration::from_secs(1);

/// Keeps one slow query from freezing a page.
const MAX_TTL: Duration = Duration::from_secs(10);

/// The TTL as a multiple of the load time, which limits loading to about 5% of the time.
const TTL_FACTOR: u32 = 20;

/// A value with an expiry time. Concurrent callers share a single load.
pub(super) struct Cached<T>(Mutex<Option<(Arc<T>, Instant)>>);

impl<T> Default for Cached<T> {
    fn default() -> Self {
        Self(Mutex::new(None))
    }
}

impl<T> Cached<T> {
    /// Returns the cached value, polling `load` only if the value is missing or expired.
    pub(super) async fn get<E>(
        &self,
        load: impl Future<Output = Result<T, E>>,
    ) -> Result<Arc<T>, E> {
        let mut entry = self.0.lock().await;
        if let Some((value, expires_at)) = &*entry
            && Instant::now() < *expires_at
        {
            return Ok(value.clone());
        }

        let started = Instant::now();
        let value = Arc::new(load.await?);

        let ttl = (started.elapsed() * TTL_FACTOR).clamp(MIN_TTL, MAX_TTL);
        *entry = Some((value.clone(), Instant::now() + ttl));
        Ok(value)
    }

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
            cached.get(async { Err::<u8, _>("unavailable") }).await,
            Err("unavailable")
        );
        assert_eq!(*cached.get(async { Ok::<_, ()>(1) }).await.unwrap(), 1);
    }
}
