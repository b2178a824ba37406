//! Stages the demo's incident, tells its story and follows its resolution.

use std::time::{Duration, Instant};

use toa_outbox_core::{
    store::inspect::{RowQuery, StateFilter},
    util::text::{counted, plural},
};
use toa_outbox_relay::admin::{
    limits::{ActionLimits, POLL_INTERVAL},
    replay::{Plan, RowAction},
};
use tokio::{sync::watch, time::sleep};
use tokio_util::sync::CancellationToken;

use super::{
    Result, print,
    shop::{InjectedFault, OrderEvent},
    warehouse::Warehouse,
};
use crate::app::{cli::options::actor, config::Config, outboxes::Outboxes};

/// How long the relay may make no progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Incident<'a> {
    outboxes: Outboxes,
    warehouse: &'a watch::Sender<Warehouse>,
    events: usize,
    dead: usize,
    retrying: usize,
    /// The events behind those that are retrying.
    waiting: usize,
}

impl<'a> Incident<'a> {
    /// Waits until the relay has stored every failure of `events`, and then fixes the warehouse.
    ///
    /// Returns the incident, with the number of events in each state. An event's `fault` is the
    /// error with which the warehouse answers it until the fix.
    pub(super) async fn stage(
        config: &Config,
        events: &[OrderEvent],
        warehouse: &'a watch::Sender<Warehouse>,
    ) -> Result<Self> {
        // A locked ledger is retried, which blocks the later events of the same order. Every other
        // fault ends in a dead letter.
        let is_retried = |event: &OrderEvent| event.fault == Some(InjectedFault::LedgerLocked);
        let failed = events.iter().filter(|event| event.fault.is_some()).count();
        let retrying = events.iter().filter(|event| is_retried(event)).count();
        // The events that follow the retried one within each order.
        let waiting = events
            .chunk_by(|a, b| a.order == b.order)
            .flat_map(|order| order.iter().skip_while(|event| !is_retried(event)).skip(1));

        let incident = Self {
            outboxes: Outboxes::find(&config.connect().await?, config, &[]).await?,
            warehouse,
            events: events.len(),
            dead: failed - retrying,
            retrying,
            waiting: waiting.count(),
        };

        // Wait until each event that the warehouse lacks is a stored failure, or blocked by one.
        wait_for_zero(async || {
            let mut stored = 0;
            for outbox in &incident.outboxes.handles {
                for group in outbox.store.failure_stats(u64::MAX).await? {
                    stored += group.deliveries as usize;
                }
            }
            let missing = warehouse.borrow().missing();
            Ok(missing.saturating_sub(stored + incident.waiting))
        })
        .await?;

        warehouse.send_modify(|warehouse| warehouse.is_fixed = true);
        Ok(incident)
    }

    pub(super) fn describe(&self) -> String {
        let Self {
            events,
            dead,
            retrying,
            waiting,
            ..
        } = self;
        let delivered = events - dead - retrying - waiting;
        let events = plural(events, "order event");
        format!(
            "A shop committed {events}. An event shares a transaction with its order. The relay
sends events to a warehouse's webhook, in order for each key. The warehouse had a bad deploy:

  {delivered:>3} delivered
  {dead:>3} rejected with HTTP 422; such dead letters are never retried
  {retrying:>3} failed with HTTP 500; the next attempt is hours away
  {waiting:>3} waiting, because a failing event blocks its key

The warehouse is fixed now, and nothing is lost.\n"
        )
    }

    /// Prints instructions, and then each event that reaches the warehouse. Runs until it fails.
    pub(super) async fn guide(&self, link: &str) -> Result<()> {
        print(&format!(
            "Sign in: {link}

  1. The overview lists three causes. Unfold one to see its error and its rows.
  2. Replay the dead letters of both causes.
  3. Choose Retry now for the retrying deliveries. The events behind it then follow.

Waiting for you. Press Ctrl-C to stop.\n"
        ))?;

        let mut updates = self.warehouse.subscribe();
        let mut reported = 0;
        let mut is_resolved = false;
        loop {
            // Copy the new arrivals out, so that the lock on the warehouse is released before
            // printing.
            let (arrivals, missing) = {
                let warehouse = updates
                    .wait_for(|warehouse| warehouse.arrivals.len() > reported)
                    .await?;
                (warehouse.arrivals[reported..].to_vec(), warehouse.missing())
            };
            reported += arrivals.len();

            for arrival in arrivals {
                print(&format!("  {arrival}"))?;
            }

            // Announce the resolution once, but keep going: the visitor may replay events.
            if missing == 0 && !is_resolved {
                is_resolved = true;
                print(&format!(
                    "\n{}\nThe console stays open until Ctrl-C. Try to replay an order's first event.",
                    self.verdict()
                ))?;
            }
        }
    }

    /// Does what the visitor would do, and waits until every event has arrived.
    pub(super) async fn resolve(&self) -> Result<()> {
        print("Replaying the dead letters, and retrying the failed events now.")?;

        let limits = ActionLimits {
            approval: Some("demo".into()),
            ..ActionLimits::default()
        };
        let operator = self.outboxes.operator();
        let stop = CancellationToken::new();

        for state in [StateFilter::Dead, StateFilter::Retrying] {
            let filter = RowQuery {
                state: Some(state),
                ..RowQuery::default()
            };
            let mut plan = Plan::new(operator, RowAction::Replay, filter, &limits).await?;
            plan.run(&actor(), &stop, |_: &str, _: &_, _: Option<&_>| {})
                .await?;
        }

        wait_for_zero(async || Ok(self.warehouse.borrow().missing())).await?;
        Ok(print(&self.verdict())?)
    }

    fn verdict(&self) -> String {
        let events = counted(self.events, "event was", "events were");
        match self.warehouse.borrow().out_of_order {
            0 => format!("Resolved: {events} delivered, in order for each key."),
            early => format!(
                "Resolved: {events} delivered, but {early} overtook an earlier \
                 event. Discarding an event unblocks its key."
            ),
        }
    }
}

/// Polls the number of events that the relay has yet to handle, until there are none.
async fn wait_for_zero(remaining: impl AsyncFn() -> Result<usize>) -> Result<()> {
    let mut lowest = usize::MAX;
    let mut last_progress = Instant::now();
    loop {
        let count = remaining().await?;
        if count == 0 {
            return Ok(());
        }

        if count < lowest {
            lowest = count;
            last_progress = Instant::now();
        } else if last_progress.elapsed() > STALL_TIMEOUT {
            let remedy = "if you use an HTTP proxy, set NO_PROXY=127.0.0.1";
            return Err(format!("{} did not arrive; {remedy}", plural(count, "event")).into());
        }
        sleep(POLL_INTERVAL).await;
    }
}
