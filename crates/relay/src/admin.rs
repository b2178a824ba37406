//! The queries and actions of operators. [`Admin`] offers them to services, and the CLI and the
//! console call them with an [`Operator`], so that all three have the same safety rules.

mod action;
pub mod audit;
pub mod audit_log;
pub mod causes;
pub mod delivery;
pub mod details;
pub mod diff;
pub mod failures;
mod filter;
mod handle;
pub mod limits;
pub mod lookup;
pub mod preview;
pub mod replay;
mod reports;
pub mod rows;
pub mod sinks;
pub mod stats;
pub mod status;
pub(crate) mod timeline;

use std::{collections::HashMap, sync::Arc};

use toa_outbox_core::{
    error::{Error, Result},
    model::retention::Retention,
    routing::{component::Component, outbox_name::OutboxNames, routes::Routes},
    settings::mask_uris,
    store::{DEFAULT_RETENTION, DatabaseRef, FinishedRows, StoreRef},
};

use self::preview::Preview;
use crate::registry::{Registry, RegistrySnapshot};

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
pub(crate) use toa_outbox_core::{
    model::{issue::SinkState, pause::Pause},
    store::inspect::{Cursor, DeliveryState, StateFilter},
};

pub(crate) use toa_outbox_core::{model::row::Date, util::clock::format_secs};

/// The outboxes that a query or an action applies to, and the terms of whoever asks for it.
#[derive(Clone, Copy)]
pub struct Operator<'a> {
    pub database: &'a DatabaseRef,
    pub outboxes: &'a [OutboxHandle],
    pub terms: &'static Terms,
}

/// What messages call the options and commands: flags in the binary, methods in the library.
pub struct Terms {
    pub ids: &'static str,
    pub sink: &'static str,
    pub state: &'static str,
    /// The filter that selects all dead letters.
    pub all_dead: &'static str,
    pub approval: &'static str,
    pub max_rows: &'static str,
    pub max_bytes: &'static str,
    pub max_time: &'static str,
    pub dry_run: &'static str,
    pub show: &'static str,
    pub status: &'static str,
}

/// Reads the registry, and includes the sinks of those `outboxes` that no relay has attached yet.
pub async fn load_registry(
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
pub struct OutboxHandle {
    pub component: Component,
    pub store: StoreRef,
    pub routes: Arc<Routes>,
    /// Whether `routes` are only the defaults, because nothing is configured here.
    pub has_assumed_routes: bool,
    /// By sink name.
    pub previews: HashMap<String, Preview>,
}

impl OutboxHandle {
    pub fn name(&self) -> &str {
        self.store.outbox()
    }

    /// Returns the stored retention, or the one that the first relay would store by default.
    /// Returns `None` if no row may be deleted.
    pub async fn retention(&self, registry: &RegistrySnapshot) -> Option<Retention> {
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
pub fn invalid_arg(name: &str, value: &str, expected: impl Into<String>) -> Error {
    Error::setting(name, "argument", mask_uris(value), expected)
}
