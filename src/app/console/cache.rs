//! Answers of the database that many pages share.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use tokio::sync::Mutex;

/// How long an answer is kept at least.
const LEAST: Duration = Duration::from_secs(1);

/// An answer is kept for so many times as long as it took: no more than a twentieth of the time is spent on asking.
const SHARE: u32 = 20;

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
        asked: impl Future<Output = Result<T, E>>,
    ) -> Result<Arc<T>, E> {
        let mut last = self.0.lock().await;
        if let Some((value, _)) = last.as_ref().filter(|(_, until)| Instant::now() < *until) {
            return Ok(value.clone());
        }
        let began = Instant::now();
        let value = Arc::new(asked.await?);
        let until = Instant::now() + LEAST.max(began.elapsed() * SHARE);
        *last = Some((value.clone(), until));
        Ok(value)
    }

    /// Has the next one ask again.
    pub(super) async fn forget(&self) {
        *self.0.lock().await = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_answer_is_shared_until_it_is_forgotten() {
        let cached = Cached::default();
        let get = async |value: u8| *cached.get(async { Ok::<_, ()>(value) }).await.unwrap();
        assert_eq!((get(1).await, get(2).await), (1, 1));
        cached.forget().await;
        assert_eq!(get(3).await, 3);
    }

    #[tokio::test]
    async fn a_failure_is_not_kept() {
        let cached = Cached::default();
        assert_eq!(
            cached.get(async { Err::<u8, _>("away") }).await,
            Err("away")
        );
        assert_eq!(*cached.get(async { Ok::<_, ()>(1) }).await.unwrap(), 1);
    }
}
