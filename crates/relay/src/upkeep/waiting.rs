//! Delivers the messages that wait for a consumer, once their partition has one.
//!
//! A destination does not announce a new consumer. Each round therefore sends the oldest message of
//! every partition as a probe, which changes no row unless it arrives. If it does, the others
//! return to the backlog. The instance that owns the lane of that row sends the probe.
//!
//! See the [glossary](toa_outbox_core::glossary) for *partition* and *probe*.

#![expect(
    clippy::disallowed_types,
    reason = "this module ends the wait of a delivery"
)]

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use toa_outbox_core::{
    error::Result,
    model::{
        route::RouteId,
        row::Row,
        sink::Order,
        transition::{Attempt, DeliveryUpdate, SkippedDelivery, Transition, Waiting},
    },
    operations::Operation,
    routing::{message::Message, routes::carries},
    sink::Outcome,
    store::{BATCH_SIZE, RowClass, any_rows, backlog::WaitingPartition, sanitize_error},
    util::clock::next_tick,
};
use tokio::{
    sync::Mutex,
    time::{Instant, sleep_until, timeout},
};

use super::handover::reassign_backlog;
use crate::{
    pipeline::{
        driver::{BatchResult, Unrouted},
        in_flight::Attempts,
        outbox_state::OutboxState,
        worker::SinkHandle,
    },
    registry::cache::refresh_interval,
};

/// The least time per partition between rounds, which bounds the rate of probes.
const PROBE_SPACING: Duration = Duration::from_millis(20);

/// How long a probe waits for a busy or failing partition, before it leaves it to the next round.
const SLOT_TIMEOUT: Duration = Duration::from_millis(250);

/// The most batches that a round updates per partition. Messages that find no consumer after all
/// wait again, so there may always be another batch.
const MAX_BATCHES: usize = 100;

/// How long the other instances keep polling an outbox after rows were resumed.
const ANNOUNCEMENT: Duration = Duration::from_secs(60);

/// The most partitions that one round names in the log.
const MAX_LOGGED: usize = 10;

/// The task for one sink and outbox.
pub(crate) struct Prober {
    outbox: Arc<OutboxState>,
    sink: Arc<SinkHandle>,
    /// The partitions that the last round found. Locked for a round, so that none overlap.
    known: Mutex<BTreeSet<String>>,
    is_clear: AtomicBool,
    has_resumed: AtomicBool,
}

/// What a probe says about the other messages of its partition.
#[derive(PartialEq, Eq)]
enum Verdict {
    Wait,
    Resume,
}

impl Prober {
    pub(crate) fn new(outbox: &Arc<OutboxState>, sink: &Arc<SinkHandle>) -> Self {
        Self {
            outbox: outbox.clone(),
            sink: sink.clone(),
            known: Mutex::default(),
            is_clear: AtomicBool::new(false),
            has_resumed: AtomicBool::new(false),
        }
    }

    /// Returns `true` if no message waited when it last looked.
    pub(crate) fn is_clear(&self) -> bool {
        self.is_clear.load(Ordering::Relaxed)
    }

    /// Returns `true` if any round has returned messages to the backlog.
    pub(crate) fn has_resumed(&self) -> bool {
        self.has_resumed.load(Ordering::Relaxed)
    }

    /// Runs a round every few seconds, until cancelled or no message can wait any more.
    pub(crate) async fn run(self: Arc<Self>, operation: Operation) {
        let period = refresh_interval(self.outbox.interval());

        // Toa's rows never wait, and without our indexes every round would scan them.
        let toa = operation.retry(|| self.outbox.store().toa_outbox()).await;
        if toa.is_some_and(|toa| !toa.has_our_indexes) {
            self.is_clear.store(true, Ordering::Relaxed);
            return;
        }

        loop {
            let activity = self.outbox.activity();
            let partitions = operation.record(self.run_once().await);

            let mut period = period;
            if partitions == Some(0) {
                period = self.outbox.quiet_period(period);
                // Such a sink has only the messages that another kind of sink left under its name.
                if !self.sink.driver().reports_unroutable() {
                    return;
                }
                // No message begins to wait while the outbox is idle.
                if activity.is_idle() {
                    self.outbox.wait_activity_change(activity).await;
                }
            }

            let spacing = PROBE_SPACING.mul_f64(partitions.unwrap_or(0) as f64);
            sleep_until(next_tick(Instant::now() + spacing, period)).await;
        }
    }

    /// Attends to each partition in which messages wait, and returns their number.
    pub(crate) async fn run_once(&self) -> Result<usize> {
        let mut known = self.known.lock().await;
        let sink = &**self.sink.name();
        let store = self.outbox.store();
        let partitions = store.waiting_partitions(sink, usize::MAX).await?;

        self.log_new(&partitions, &known);
        *known = partitions.iter().map(|it| it.name.clone()).collect();
        self.is_clear.store(known.is_empty(), Ordering::Relaxed);

        for partition in &partitions {
            let owned = self.outbox.lanes().routes_for(&[partition.lane]);
            if owned.intersects(self.sink.routes) {
                self.attend(partition).await?;
            }
        }
        Ok(partitions.len())
    }

    fn log_new(&self, partitions: &[WaitingPartition], known: &BTreeSet<String>) {
        let new = partitions
            .iter()
            .map(|partition| &partition.name)
            .filter(|name| {
                !known.contains(*name) && self.sink.driver().unrouted(name) == Unrouted::Wait
            });

        for partition in new.take(MAX_LOGGED) {
            tracing::warn!(
                outbox = self.outbox.name(),
                sink = &**self.sink.name(),
                partition,
                "no queue is bound, messages wait for one; `toa-outbox status` has the details"
            );
        }
    }

    async fn attend(&self, partition: &WaitingPartition) -> Result<()> {
        let waiting = Waiting {
            sink: self.sink.name(),
            partition: &partition.name,
            matcher: None,
        };

        let driver = self.sink.driver();
        let rule = driver.unrouted(waiting.partition);
        if rule == Unrouted::Skip || driver.is_forgotten(waiting.partition) {
            return self.update(waiting, Transition::StopWaiting(waiting)).await;
        }
        // They would arrive after later messages, so only an operator may send them.
        if self.sink.options().order != Order::None {
            return Ok(());
        }

        if rule == Unrouted::Retry || self.probe(partition, waiting).await? == Verdict::Resume {
            self.has_resumed.store(true, Ordering::Relaxed);
            self.update(waiting, Transition::Resume(waiting)).await?;
            // The sink's patterns may have changed while they waited.
            reassign_backlog(&self.outbox, &self.sink).await?;
            self.outbox.wake_pumps();
        }
        Ok(())
    }

    /// Applies `transition` to the rows that are `waiting`.
    async fn update(&self, waiting: Waiting<'_>, transition: Transition<'_>) -> Result<()> {
        let store = self.outbox.store();
        let registry = self.outbox.registry();

        for _ in 0..MAX_BATCHES {
            let rows = any_rows(store.first_ids(RowClass::Waiting(waiting)).await?);
            if matches!(transition, Transition::Resume(_)) {
                // The other instances own most of the lanes, and their outbox may be idle.
                registry
                    .announce_replay(store.outbox(), ANNOUNCEMENT)
                    .await?;
            }
            store.apply_stored(&rows, &transition).await?;
            self.outbox.wake_pumps();

            if rows.len() < BATCH_SIZE as usize {
                break;
            }
        }
        Ok(())
    }

    /// Sends the first message of `partition`, and records it if it is delivered.
    ///
    /// If anything but the lack of a consumer keeps that message from arriving, it says nothing
    /// about the others. They are then resumed too, so that each gets its own outcome.
    async fn probe(&self, partition: &WaitingPartition, waiting: Waiting<'_>) -> Result<Verdict> {
        let ids = std::slice::from_ref(&partition.row);
        let Some(stored) = self.outbox.store().describe(ids).await?.pop() else {
            return Ok(Verdict::Wait);
        };
        let Ok((row, _)) = stored.fetched else {
            return Ok(Verdict::Resume);
        };

        let mut entries = stored.summary.skipped;
        entries.retain(|entry| waiting.selects(entry));
        let Some(first) = entries.first() else {
            return Ok(Verdict::Wait);
        };
        // A named event has an entry for each pattern that selects it, but only one message.
        let name = row.event.name();
        let delivery = first.route.for_event(name);
        let routes: Vec<_> = entries
            .iter()
            .map(|entry| entry.route.clone())
            .filter(|route| route.for_event(name) == delivery)
            .collect();

        match self.render(&row, first) {
            Rendered::Elsewhere => Ok(Verdict::Wait),
            Rendered::Message(route, message)
                if *sanitize_error(message.partition()) == *waiting.partition =>
            {
                self.send(&row, route, *message, routes).await
            }
            // The sink's configuration has changed.
            Rendered::Message(..) | Rendered::Nothing => Ok(Verdict::Resume),
        }
    }

    /// Renders the message of `entry` on a local route, which may have another pattern.
    fn render(&self, row: &Arc<Row>, entry: &SkippedDelivery) -> Rendered {
        let all = self.outbox.routes();
        let name = row.event.name();
        let delivery = entry.route.for_event(name);
        let carriers =
            all.select(|route| carries(&route.id, name) && route.id.for_event(name) == delivery);

        let leases = self.outbox.lanes().leases(row.lane);
        let leased = leases.iter().find_map(|lease| {
            let route = lease.routes.intersection(carriers).iter().next()?;
            Some((route, lease))
        });
        let Some((route, lease)) = leased else {
            return Rendered::Elsewhere;
        };

        let mut attempts = Attempts::default();
        let attempt = Attempt {
            replays: entry.replays,
            attempts: 0,
        };
        attempts.add(route, attempt);

        let mut rendered = self.sink.render(row, &attempts, &lease.deadline);
        match rendered.messages.pop() {
            Some((_, message)) => Rendered::Message(route, Box::new(message)),
            None => Rendered::Nothing,
        }
    }

    /// Sends `message`, which the local `route` has rendered for the `listed` routes of `row`.
    async fn send(
        &self,
        row: &Row,
        route: usize,
        message: Message,
        listed: Vec<RouteId>,
    ) -> Result<Verdict> {
        let driver = self.sink.driver();
        let mut batch = [message];
        if !driver.is_available() {
            return Ok(Verdict::Wait);
        }
        let Ok(slot) = timeout(SLOT_TIMEOUT, driver.acquire(&batch)).await else {
            return Ok(Verdict::Wait);
        };
        let BatchResult::Outcomes(outcomes) = slot.send(&mut batch).await else {
            return Ok(Verdict::Wait);
        };

        match outcomes.first() {
            Some(outcome @ Outcome::Delivered) => {
                let name = row.event.name();
                self.sink
                    .record_metrics(&row.id, name, route, Attempt::default(), outcome);
                self.record_delivery(row, listed).await?;
                Ok(Verdict::Resume)
            }
            Some(Outcome::Retry(_) | Outcome::Reject(_)) => Ok(Verdict::Resume),
            _ => Ok(Verdict::Wait),
        }
    }

    async fn record_delivery(&self, row: &Row, routes: Vec<RouteId>) -> Result<()> {
        let store = self.outbox.store();
        let snapshot = self.outbox.registry_cache().fresh_snapshot().await?;
        let updates: Vec<_> = routes
            .into_iter()
            .map(|route| (route, DeliveryUpdate::Delivered))
            .collect();

        let transition = Transition::Complete {
            registry: &snapshot.registered_routes(store.outbox(), self.outbox.routes()),
            updates: &updates,
        };
        store.apply(&[row.to_ref()], &transition).await.map(drop)
    }
}

enum Rendered {
    /// With the index of its route.
    Message(usize, Box<Message>),
    /// The row yields no message any more, or fails to.
    Nothing,
    /// Another instance serves the row's event in its lane.
    Elsewhere,
}
