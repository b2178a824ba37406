//! Keeps relays from sending the deliveries that a discard changes.
//!
//! A relay may have read a due delivery long before a slow sink has room for it. A *hold* is a
//! pause that ends by itself: relays return what they have queued, and afterwards read it again.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use futures::future::join;
use toa_outbox_core::{error::Result, store::DatabaseRef};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::registry::{Registry, cache::MAX_NOTICE};

/// How long a hold lasts after each renewal, and the remainder at which it is renewed.
const DURATION: Duration = Duration::from_secs(3);
const MIN_REMAINING: Duration = Duration::from_secs(2);

pub(super) struct Hold {
    sinks: BTreeSet<String>,
    ends_at: Instant,
}

impl Hold {
    /// Returns a hold that has not begun.
    pub(super) fn new(sinks: BTreeSet<String>) -> Self {
        Self {
            sinks,
            ends_at: Instant::now(),
        }
    }

    /// Begins or renews the hold, and waits until the relays know of it. Returns the wait.
    pub(super) async fn ensure(
        &mut self,
        database: &DatabaseRef,
        stop: &CancellationToken,
    ) -> Result<Duration> {
        let remaining = self.ends_at.saturating_duration_since(Instant::now());
        if remaining > MIN_REMAINING {
            return Ok(Duration::ZERO);
        }

        if !remaining.is_zero() {
            let ended_at = self.ends_at;
            self.extend(database, DURATION).await?;
            if Instant::now() < ended_at {
                return Ok(Duration::ZERO);
            }
            // The renewal came too late. A relay may have resumed meanwhile, so begin again.
        }

        let membership = Registry::new(database).load_membership().await?;
        let is_running = |sink: &String| !membership.live_instances(sink).is_empty();
        let notice = if self.sinks.iter().any(is_running) {
            MAX_NOTICE
        } else {
            Duration::ZERO
        };

        self.extend(database, notice + DURATION).await?;
        stop.run_until_cancelled(sleep(notice)).await;
        Ok(notice)
    }

    /// Keeps renewing the hold while `write` runs.
    pub(super) async fn during(
        &mut self,
        database: &DatabaseRef,
        write: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        let written = CancellationToken::new();
        let write = async {
            let _guard = written.drop_guard_ref();
            write.await
        };
        let renew = async {
            let pause = || written.run_until_cancelled(sleep(DURATION - MIN_REMAINING));
            while pause().await.is_some() {
                // After a lapse, the next batch begins the hold again.
                let ended_at = self.ends_at;
                self.extend(database, DURATION).await?;
                if Instant::now() >= ended_at {
                    self.ends_at = ended_at;
                }
            }
            Ok(())
        };

        let (written, renewed) = join(write, renew).await;
        written.and(renewed)
    }

    async fn extend(&mut self, database: &DatabaseRef, duration: Duration) -> Result<()> {
        let registry = Registry::new(database);
        self.ends_at = Instant::now() + duration;
        for sink in &self.sinks {
            registry.hold(sink, duration).await?;
        }
        Ok(())
    }
}
