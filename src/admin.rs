//! The operator API: inspect rows, replay or discard deliveries, and pause sinks.
//!
//! Get an [`Admin`] from `Outbox::admin` or `SqlOutbox::admin`. The `toa-outbox` commands and the
//! console run the same code, with the same safety rules:
//!
//! - A replay or discard needs row ids, a sink or a state, and selects every row that matches.
//! - Replaying or resuming more than 100 rows needs an [approval](ActionLimits::approval).
//! - A sink that no outbox of the database has is an error, not an empty result.
//! - Actions are recorded in the audit log, which the console shows. If that fails, one that would
//!   drop events from the backlog is refused, and the others log a warning.
//!
//! ```no_run
//! use toa_outbox::admin::{Admin, Filter, ActionLimits, StateFilter};
//!
//! async fn repair(admin: Admin) -> toa_outbox::Result<()> {
//!     let dead = Filter::new().state(StateFilter::Dead).sink("billing");
//!     for row in admin.list(dead.clone()).await?.rows {
//!         for delivery in &row.undelivered {
//!             println!("{} to {}: {:?}", row.id, delivery.sink(), delivery.error());
//!         }
//!     }
//!
//!     // Sends one row first, and the rest only if that is delivered.
//!     let summary = admin.replay(dead).limits(ActionLimits::new().canary(true)).await?;
//!     println!("replayed {} deliveries", summary.deliveries);
//!
//!     let pause = admin.pause("billing", "the ledger is being migrated").await?;
//!     admin.resume("billing", &pause.circuit, ActionLimits::new()).await?;
//!     Ok(())
//! }
//! ```

pub use toa_outbox_core::{
    model::{issue::SinkState, pause::Pause},
    store::inspect::{Cursor, DeliveryState, StateFilter},
};
pub use toa_outbox_relay::admin::{
    Action, ActionLimits, Admin, Delivery, Filter, ListedRow, OutboxStatus, RowDetails, RowList,
    SinkSummary, Summary, TimelineEntry, TimelineKind,
};
