//! Delivers the rows of one outbox to an ordered sink in commit order, from one instance at a time.
//!
//! The cursor's phases are snapshot, backlog and stream. Rows that predate the sink are delivered
//! in id order. Later rows follow the change stream, which, unlike paging by id, cannot miss a
//! transaction that commits late with an older id.
//!
//! - **No gaps.** The snapshot covers the rows committed before the cursor's [Start] and the stream
//!   covers the others. A row in both is delivered twice only if id order differed from commit
//!   order, or if the owner changed in between.
//! - **Missed rows**, such as a malformed row that was fixed later, are found by the [reader] and
//!   get a `nextAttemptAt`. The owner's pump then delivers them like any retry, out of order.
//!   A route that the owner does not serve is delivered the same way by another instance.
//! - **Scheduled rows** bypass the cursor. Once one is due, the reader's scan finds it and the
//!   owner routes it, unless another sink has done so. The pump then delivers it.
//! - **Rows that Toa manages** cannot record a result, so only the cursor tracks them. They are
//!   delivered even if Toa has published them, and are never dead-lettered or left to a pump.
//! - **One owner.** The cursor is [leased](toa_outbox_core::lease) to one instance. Leases do not
//!   overlap, and a rebalance waits until what was sent is recorded. If there are two owners
//!   anyway, the cursor's epoch lets only the newer one save.
//! - **Outcomes are written before the cursor advances.** A crash in between repeats the rows of
//!   one [checkpoint]. In the opposite order, it would leave outstanding rows behind the cursor.

mod checkpoint;
mod delivery;
mod item;
mod policy;
mod reader;
mod recovery;

use std::{
    sync::{Arc, LazyLock},
    time::Duration,
};

use toa_outbox_core::{
    error::{Error, Result},
    model::{retry::RetryPolicy, route::RouteId, row::Date, sink::IssueScope},
    operations::{Operation, Operations},
    routing::routes::Routes,
    sink::options::OrderOptions,
    store::feed::ordered::{FeedError, Phase},
    telemetry::{log::LogThrottle, metrics},
    util::clock::{LEASE_CHECK_INTERVAL, LeaseDeadline},
};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::{
    pipeline::{
        driver::Driver, malformed::MalformedReporter, outbox_state::OutboxState, worker::SinkHandle,
    },
    registry::cursors::{Cursor, SinkCursor, Start},
};
use delivery::DeliveryLoop;
use item::Item;

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Delivery from one outbox to one ordered sink.
#[derive(Clone)]
pub(crate) struct CommitOrderDelivery {
    outbox: Arc<OutboxState>,
    malformed: Arc<MalformedReporter>,
    sink: Arc<SinkHandle>,
    order: OrderOptions,
    cursors: SinkCursor,
    operation: Operation,
    saves: Operation,
}

#[derive(Debug)]
enum StopReason {
    /// The relay is shutting down or the lease has ended.
    Cancelled,
    /// Another instance has taken over the cursor.
    Superseded,
    /// The change stream cannot resume from the saved position.
    HistoryLost(String),
    Failed(Error),
}

impl From<Error> for StopReason {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

impl From<FeedError> for StopReason {
    fn from(error: FeedError) -> Self {
        match error {
            FeedError::HistoryLost(reason) => Self::HistoryLost(reason),
            FeedError::Failed(error) => Self::Failed(error),
        }
    }
}

impl CommitOrderDelivery {
    pub(crate) fn new(
        outbox: &Arc<OutboxState>,
        malformed: &Arc<MalformedReporter>,
        sink: &Arc<SinkHandle>,
        operations: &Operations,
    ) -> Option<Self> {
        Some(Self {
            outbox: outbox.clone(),
            malformed: malformed.clone(),
            sink: sink.clone(),
            order: sink.options().cursor()?,
            cursors: outbox.registry().cursor(outbox.store(), sink.name()),
            saves: operations.add_for_sink(
                format!("saving the cursor of sink {}", sink.name()),
                sink.name(),
                IssueScope::Results(outbox.table().to_owned()),
            ),
            operation: outbox.add_read(operations, sink, "following"),
        })
    }

    /// Delivers whenever this instance owns the sink's cursor, until `stop` is cancelled. After a
    /// failure, resumes from the saved cursor.
    pub(crate) async fn run(self, stop: CancellationToken) {
        let mut lanes = self.outbox.ownership_of(self.sink.routes);
        let mut log_throttle = LogThrottle::default();

        // The snapshot marks the existing rows as outstanding for this sink. Every instance runs
        // it, because retention could delete those rows before an owner is chosen. If it fails, the
        // owner tries again.
        if let Some(Err(reason)) = stop.run_until_cancelled(self.snapshot()).await {
            self.report_stop(&reason, &mut log_throttle);
        }

        while !stop.is_cancelled() {
            match lanes.lanes().cursor_lease() {
                Some(lease) => {
                    let owner = Owner {
                        stream: &self,
                        deadline: lease.deadline,
                        stop: &stop,
                    };
                    if let Err(reason) = owner.run(&mut log_throttle).await {
                        self.report_stop(&reason, &mut log_throttle);
                    }
                }
                None => {
                    // This instance is not the owner, so clear the lag and the error that it may
                    // have reported while it was.
                    self.record_lag(None);
                    self.operation.set_error(None);
                }
            }

            tokio::select! {
                () = stop.cancelled() => return,
                () = lanes.changed() => {}
                () = sleep(RETRY_DELAY) => {}
            }
        }
    }

    /// Completes the snapshot phase. A sink that starts now gets only rows that are outstanding.
    async fn snapshot(&self) -> Result<(), StopReason> {
        let served = self
            .outbox
            .snapshot()
            .served(self.outbox.table(), self.routes());
        if !served.intersects(self.sink.routes) {
            // The cursor belongs to a declaration, whose routes may differ from ours.
            Err(StopReason::Cancelled)
        } else if self.sink.options().starts_now {
            Ok(self.cursors.end_snapshot().await?)
        } else {
            Ok(self.cursors.snapshot(self.routes()).await?)
        }
    }

    fn driver(&self) -> &Driver {
        self.sink.driver()
    }

    fn policy(&self, item: &Item) -> &RetryPolicy {
        static FOREVER: LazyLock<RetryPolicy> = LazyLock::new(RetryPolicy::forever);
        if item.is_toa_managed {
            &FOREVER
        } else {
            &self.sink.options().retry
        }
    }

    fn routes(&self) -> &Routes {
        self.outbox.routes()
    }

    /// Returns this instance's routes to the sink.
    fn route_ids(&self) -> Vec<RouteId> {
        self.routes().ids(self.sink.routes)
    }

    /// Returns the sink's registered routes that this instance does not have.
    fn remote_routes(&self) -> Vec<RouteId> {
        let snapshot = self.outbox.snapshot();
        let routes = self.routes();
        snapshot
            .registered_routes(self.outbox.table(), routes)
            .routes
            .into_iter()
            .map(|entry| entry.route)
            .filter(|route| route.sink == *self.sink.name() && routes.index_of(route).is_none())
            .collect()
    }

    /// Records the age of the next undelivered row, or zero if there is none.
    fn record_lag(&self, created_at: Option<i64>) {
        let age = created_at.map_or(Duration::ZERO, |at| Date::now().duration_since(Date(at)));
        metrics::set_cursor_lag(self.routes().component(), self.driver().name(), age);
    }

    fn report_stop(&self, stop_reason: &StopReason, log_throttle: &mut LogThrottle) {
        let message = match stop_reason {
            StopReason::Cancelled => return,
            StopReason::Superseded => "another instance took over the cursor".to_owned(),
            StopReason::HistoryLost(reason) => reason.clone(),
            StopReason::Failed(error) => return self.operation.set_error(Some(error)),
        };

        log_throttle.log_similar(&message, |count| {
            tracing::warn!(
                outbox = self.outbox.name(),
                sink = self.driver().name(),
                count,
                error = message,
                "ordered delivery interrupted, resuming from the saved cursor"
            );
        });
    }
}

/// Ownership of an ordered sink for the duration of one lease.
struct Owner<'a> {
    stream: &'a CommitOrderDelivery,
    deadline: LeaseDeadline,
    stop: &'a CancellationToken,
}

impl Owner<'_> {
    /// Takes over the cursor and delivers from it, until the lease ends or something fails.
    async fn run(&self, log_throttle: &mut LogThrottle) -> Result<(), StopReason> {
        let mut cursor = self.take_over().await?;
        loop {
            while cursor.phase == Phase::Snapshot {
                // A snapshot can be slow, so check the lease and acquire the cursor again after it.
                let result = self.stop.run_until_cancelled(self.stream.snapshot()).await;
                result.ok_or(StopReason::Cancelled)??;
                self.check_lease()?;
                cursor = self.take_over().await?;
            }

            self.wait_for_operator(&cursor).await?;
            self.stream
                .cursors
                .rewind(&mut cursor, &self.stream.route_ids())
                .await?;

            match DeliveryLoop::new(self, &mut cursor, log_throttle)
                .run()
                .await
            {
                Err(StopReason::HistoryLost(reason)) => self.recover(&mut cursor, &reason).await?,
                result => return result,
            }
        }
    }

    async fn take_over(&self) -> Result<Cursor, StopReason> {
        loop {
            if let Some(cursor) = self.stream.cursors.acquire().await? {
                tracing::info!(
                    outbox = self.stream.outbox.name(),
                    sink = self.stream.driver().name(),
                    phase = ?cursor.phase,
                    "acquired the cursor of an ordered sink"
                );
                return Ok(cursor);
            }

            // The cursor was deleted. Starting over repeats rows, but never loses any.
            self.stream.cursors.create(Start::Existing).await?;
        }
    }

    fn check_lease(&self) -> Result<(), StopReason> {
        if self.deadline.is_valid() && !self.stop.is_cancelled() {
            Ok(())
        } else {
            Err(StopReason::Cancelled)
        }
    }

    /// Awaits `future` while updating the lag metric. Fails on shutdown or lease expiry.
    async fn wait<T>(
        &self,
        created_at: Option<i64>,
        future: impl Future<Output = T>,
    ) -> Result<T, StopReason> {
        tokio::pin!(future);
        loop {
            self.stream.record_lag(created_at);
            self.check_lease()?;
            tokio::select! {
                biased;
                () = self.stop.cancelled() => {}
                output = &mut future => return Ok(output),
                () = sleep(LEASE_CHECK_INTERVAL) => {}
            }
        }
    }
}

fn check_saved(saved: bool) -> Result<(), StopReason> {
    if saved {
        Ok(())
    } else {
        Err(StopReason::Superseded)
    }
}
