//! The demo's writer: a shop that stores each change of an order with its event.

use std::path::Path;

use serde_json::{Value, json};
use sqlx::{Sqlite, SqlitePool, sqlite::SqliteConnectOptions};
use toa_outbox::{Event, SqlOutbox};
use toa_outbox_core::{routing::component::Component, settings::Settings};

use super::Result;

const FIRST_ORDER: u32 = 1001;
const ROLL_BACK_EVERY: usize = 10;

/// Why the warehouse fails an event until it is fixed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum InjectedFault {
    /// Rejected, so it becomes a dead letter.
    UnknownCarrier,
    /// Rejected too, with another cause.
    UnknownReason,
    /// Retried, so it blocks the later events of its order.
    LedgerLocked,
}

#[derive(Clone)]
pub(super) struct OrderEvent {
    pub(super) order: u32,
    /// The event's position in its order, from 1.
    pub(super) step: u32,
    pub(super) name: &'static str,
    details: Value,
    pub(super) fault: Option<InjectedFault>,
}

impl OrderEvent {
    pub(super) fn key(&self) -> String {
        format!("order-{}", self.order)
    }
}

/// Returns the first `count` events of the shop.
pub(super) fn events(count: usize) -> Vec<OrderEvent> {
    (FIRST_ORDER..).flat_map(order_events).take(count).collect()
}

/// Returns the events of one order. Some orders in every seven get a fault.
///
/// Only an order's last event is ever rejected. A dead letter does not block its key, so replaying
/// an earlier one could not restore the order.
///
/// A fault is the error with which the demo's webhook answers the event until it is fixed. A locked
/// ledger is retried, whereas the other faults are rejections, which leave a dead letter.
fn order_events(order: u32) -> Vec<OrderEvent> {
    // An arbitrary price that varies between orders.
    let total = format!("{}.90", 12 + order * 7 % 60);
    let placed = (
        "order.placed",
        json!({ "item": "teapot", "total": total }),
        None,
    );
    let paid = |fault| ("order.paid", json!({ "amount": total }), fault);
    let shipped = |carrier, fault| ("order.shipped", json!({ "carrier": carrier }), fault);
    let cancelled = |reason, fault| ("order.cancelled", json!({ "reason": reason }), fault);

    let steps = match (order - FIRST_ORDER) % 7 {
        1 | 6 => vec![
            placed,
            paid(None),
            shipped("pigeon", Some(InjectedFault::UnknownCarrier)),
        ],
        3 => vec![
            placed,
            paid(Some(InjectedFault::LedgerLocked)),
            shipped("post", None),
        ],
        4 => vec![
            placed,
            cancelled("prefers_coffee", Some(InjectedFault::UnknownReason)),
        ],
        _ => vec![placed, paid(None), shipped("post", None)],
    };

    let event = |(step, (name, details, fault))| OrderEvent {
        order,
        step,
        name,
        details,
        fault,
    };
    (1..).zip(steps).map(event).collect()
}

pub(super) struct Shop {
    pool: SqlitePool,
    outbox: SqlOutbox<Sqlite>,
}

impl Shop {
    pub(super) async fn create(path: &Path) -> Result<Self> {
        let database = SqliteConnectOptions::new().filename(path);
        let pool = SqlitePool::connect_with(database.create_if_missing(true)).await?;
        sqlx::query("CREATE TABLE orders (number integer PRIMARY KEY, status text)")
            .execute(&pool)
            .await?;

        let component = Component::new("shop", "orders").ordered(true);
        let outbox = SqlOutbox::writer(&pool, component, Settings::default()).await?;
        Ok(Self { pool, outbox })
    }

    /// Commits `events`. In between, it rolls back some refunds, and returns their number.
    pub(super) async fn write(&self, events: &[OrderEvent]) -> Result<usize> {
        for (number, event) in (1..).zip(events) {
            self.change(event).await?.commit().await?;
            if number % ROLL_BACK_EVERY == 0 {
                let refund = OrderEvent {
                    name: "order.refunded",
                    step: 0,
                    ..event.clone()
                };
                self.change(&refund).await?.rollback().await?;
            }
        }
        Ok(events.len() / ROLL_BACK_EVERY)
    }

    /// Updates an order and emits its event, in a transaction that is left open.
    async fn change(&self, event: &OrderEvent) -> Result<sqlx::Transaction<'static, Sqlite>> {
        let mut tx = self.pool.begin().await?;
        sqlx::query("INSERT OR REPLACE INTO orders VALUES (?, ?)")
            .bind(event.order)
            .bind(event.name)
            .execute(&mut *tx)
            .await?;

        let mut payload = event.details.clone();
        payload["order"] = event.order.into();
        payload["version"] = event.step.into();
        let event = Event::named(event.name, payload).key(event.key());
        self.outbox.emit(&mut tx, event).await?;
        Ok(tx)
    }
}
