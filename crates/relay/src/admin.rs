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

mod action;
pub(crate) mod audit;
pub(crate) mod audit_log;
pub(crate) mod causes;
pub(crate) mod delivery;
pub(crate) mod details;
pub(crate) mod diff;
pub(crate) mod failures;
mod filter;
mod handle;
pub(crate) mod limits;
pub(crate) mod lookup;
pub(crate) mod preview;
pub(crate) mod replay;
mod reports;
pub(crate) mod rows;
pub(crate) mod sinks;
pub(crate) mod stats;
pub(crate) mod status;
pub(crate) mod timeline;

use std::{collections::HashMap, sync::Arc};

use self::preview::Preview;
use crate::{
    error::{Error, Result},
    model::retention::Retention,
    registry::{Registry, RegistrySnapshot},
    routing::{component::Component, outbox_name::OutboxNames, routes::Routes},
    settings::mask_uris,
    store::{DEFAULT_RETENTION, DatabaseRef, FinishedRows, StoreRef},
};

pub use self::{
    action::Action,
    delivery::Delivery,
    details::RowDetails,
    filter::Filter,
    handle::Admin,
    limits::ActionLimits,
    replay::Summary,
    reports::{ListedRow, OutboxStatus, RowList, SinkSummary},
    timeline::{TimelineEntry, TimelineKind},
};
pub use crate::{
    model::{issue::SinkState, pause::Pause},
    store::inspect::{Cursor, DeliveryState, StateFilter},
};

pub(crate) use crate::{model::row::Date, util::clock::format_secs};

/// The outboxes that a query or an action applies to, and the terms of whoever asks for it.
#[derive(Clone, Copy)]
pub(crate) struct Operator<'a> {
    pub(crate) database: &'a DatabaseRef,
    pub(crate) outboxes: &'a [OutboxHandle],
    pub(crate) terms: &'static Terms,
}

/// What messages call the options and commands: flags in the binary, methods in the library.
pub(crate) struct Terms {
    pub(crate) ids: &'static str,
    pub(crate) sink: &'static str,
    pub(crate) state: &'static str,
    /// The filter that selects all dead letters.
    pub(crate) all_dead: &'static str,
    pub(crate) approval: &'static str,
    pub(crate) max_rows: &'static str,
    pub(crate) max_bytes: &'static str,
    pub(crate) max_time: &'static str,
    pub(crate) dry_run: &'static str,
    pub(crate) show: &'static str,
    pub(crate) status: &'static str,
}

/// Reads the registry, and includes the sinks of those `outboxes` that no relay has attached yet.
pub(crate) async fn load_registry(
    database: &DatabaseRef,
    outboxes: &[OutboxHandle],
) -> Result<RegistrySnapshot> {
    let mut snapshot = Registry::new(database).load().await?;
    for outbox in outboxes {
        snapshot.include(outbox.name());
    }
    Ok(snapshot)
}

/// Returns the names of `outboxes`, and of the other outboxes in the registry.
pub(crate) fn outbox_names(outboxes: &[OutboxHandle], registry: &RegistrySnapshot) -> OutboxNames {
    registry.names(
        outboxes
            .iter()
            .map(|outbox| outbox.component.table_and_name()),
    )
}

/// A component's outbox, with the routes from the local configuration.
pub(crate) struct OutboxHandle {
    pub(crate) component: Component,
    pub(crate) store: StoreRef,
    pub(crate) routes: Arc<Routes>,
    /// Whether `routes` are only the defaults, because nothing is configured here.
    pub(crate) has_assumed_routes: bool,
    /// By sink name.
    pub(crate) previews: HashMap<String, Preview>,
}

impl OutboxHandle {
    pub(crate) fn name(&self) -> &str {
        self.store.outbox()
    }

    /// Returns the stored retention, or the one that the first relay would store by default.
    /// Returns `None` if no row may be deleted.
    pub(crate) async fn retention(&self, registry: &RegistrySnapshot) -> Option<Retention> {
        if let Some(manifest) = registry
            .manifest(self.name())
            .filter(|manifest| manifest.is_settled())
        {
            return manifest.retention();
        }
        match self.store.finished_rows().await {
            Ok(FinishedRows::Retained) => None,
            Ok(FinishedRows::Expiring(retention)) => Some(retention),
            // Counting the rows fails too, which reports the error.
            Ok(FinishedRows::None) | Err(_) => Some(DEFAULT_RETENTION),
        }
    }
}

/// Builds an invalid-argument error. Masks `value`, which may be a misplaced connection string.
pub(crate) fn invalid_arg(name: &str, value: &str, expected: impl Into<String>) -> Error {
    Error::setting(name, "argument", mask_uris(value), expected)
}
