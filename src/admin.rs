//! Operator queries and actions. They return data, which the CLI and the console render.

pub(crate) mod audit_log;
pub(crate) mod diff;
pub(crate) mod failures;
pub(crate) mod limits;
mod overtaken;
pub(crate) mod replay;
pub(crate) mod rows;
pub(crate) mod sinks;
pub(crate) mod stats;
pub(crate) mod status;

use std::collections::HashMap;

use crate::{
    app::topology::{Preview, Topology},
    error::{Error, Result},
    model::retention::Retention,
    registry::{
        Registry, RegistrySnapshot,
        discovery::{SkipReason, discover, undeclared_outboxes},
        renamed::RenamedOutbox,
    },
    routing::{component::Component, routes::Routes},
    settings::mask_uris,
    store::{DEFAULT_RETENTION, DatabaseRef, FinishedRows, StoreRef, open_store},
};

pub(crate) use crate::{
    model::row::Date,
    util::clock::{format_millis, format_secs},
};

/// The outboxes that an operator command applies to.
pub(crate) struct Outboxes {
    pub(crate) database: DatabaseRef,
    pub(crate) collections: Vec<OutboxHandle>,
    /// Outbox-like collections that the sidecar skips. Empty outboxes and those that a service
    /// relays itself also appear in `collections`.
    pub(crate) skipped: Vec<(String, SkipReason)>,
    /// Whether the command named some components, so that there may be other outboxes.
    pub(crate) is_filtered: bool,
}

impl Outboxes {
    /// Opens the outboxes of the declared components, or discovers them if none are declared. A
    /// non-empty `only` filters them by component id or collection name.
    pub(crate) async fn find(
        database: &DatabaseRef,
        topology: &Topology<'_>,
        only: &[String],
    ) -> Result<Self> {
        let registry = Registry::new(database).load_optional().await?;
        let mut components = locate_all(database, topology.components, &registry).await?;
        let mut skipped = Vec::new();
        if components.is_empty() {
            for outbox in discover(database, |_| false).await? {
                if let Some(reason) = outbox.sidecar_skip_reason {
                    skipped.push((outbox.component.outbox_collection(), reason));
                }
                if outbox.skip_reason.is_none() {
                    components.push(outbox.component);
                }
            }
        } else {
            for collection in undeclared_outboxes(database, &components).await? {
                skipped.push((collection, SkipReason::Undeclared));
            }
            components.retain(|component| {
                let collection = component.outbox_collection();
                let Some(cause) = registry.newer_format(&collection) else {
                    return true;
                };
                skipped.push((collection, SkipReason::NewerFormat { cause }));
                false
            });
        }
        // These need not be named like an outbox.
        for renamed in RenamedOutbox::find_all(database, &registry).await? {
            let collection = renamed.collection.clone();
            if components
                .iter()
                .any(|it| it.outbox_collection() == collection)
            {
                continue;
            }
            skipped.retain(|(other, _)| *other != collection);
            if renamed.has_unfinished_rows(database).await {
                skipped.push((collection, SkipReason::Renamed(renamed)));
            } else if registry.component(&collection).is_some() {
                let former = renamed.former;
                skipped.push((collection, SkipReason::Archived { former }));
            }
        }
        if !only.is_empty() {
            retain_named(&mut components, &mut skipped, only, database, &registry)?;
        }
        let open = |component| OutboxHandle::new(component, database, topology, &registry);
        let collections: Result<_> = components.into_iter().map(open).collect();
        Ok(Self {
            database: database.clone(),
            collections: collections?,
            skipped,
            is_filtered: !only.is_empty(),
        })
    }
}

/// Points each of the `declared` components at [its outbox](Registry::locate).
pub(crate) async fn locate_all(
    database: &DatabaseRef,
    declared: &[Component],
    snapshot: &RegistrySnapshot,
) -> Result<Vec<Component>> {
    let (registry, mut located) = (Registry::new(database), Vec::<Component>::new());
    for component in declared {
        let component = registry.locate(component.clone(), snapshot).await?;
        let outbox = component.outbox_collection();
        if let Some(other) = located.iter().find(|it| it.outbox_collection() == outbox) {
            return Err(Error::Component {
                component: component.id(),
                problem: format!(
                    "{} also uses {outbox}; give each its own `outbox`",
                    other.id()
                ),
            });
        }
        located.push(component);
    }
    Ok(located)
}

/// Reads the registry, and includes the sinks of those `outboxes` that no relay has attached yet.
pub(crate) async fn load_registry(
    database: &DatabaseRef,
    outboxes: &[OutboxHandle],
) -> Result<RegistrySnapshot> {
    let mut snapshot = Registry::new(database).load().await?;
    outboxes.iter().for_each(|it| snapshot.include(it.name()));
    Ok(snapshot)
}

/// Keeps only the components named in `only`. Fails on an unknown name.
fn retain_named(
    components: &mut Vec<Component>,
    skipped: &mut Vec<(String, SkipReason)>,
    only: &[String],
    database: &DatabaseRef,
    registry: &RegistrySnapshot,
) -> Result<()> {
    let has_name = |component: &Component, name: &String| {
        component.id() == *name || component.outbox_collection() == *name
    };
    let is_unknown = |name: &&String| !components.iter().any(|component| has_name(component, name));
    if let Some(unknown) = only.iter().find(is_unknown) {
        let skip = skipped.iter().find(|(collection, _)| {
            let component = registry.component(collection);
            collection == unknown || component.is_some_and(|it| it.id() == *unknown)
        });
        let ids: Vec<String> = components.iter().map(Component::id).collect();
        let expected = match (skip, ids.as_slice()) {
            (Some((_, reason)), _) => format!("the outbox is skipped: {reason}"),
            (None, []) => format!("database {} has no outbox", database.name()),
            (None, ids) => format!("unknown component; expected one of {}", ids.join(", ")),
        };
        return Err(invalid_arg("--component", unknown, expected));
    }
    components.retain(|component| only.iter().any(|name| has_name(component, name)));
    let retained: Vec<_> = components
        .iter()
        .map(Component::outbox_collection)
        .collect();
    skipped.retain(|(collection, _)| retained.contains(collection));
    Ok(())
}

/// A component's outbox collection, with the routes from the local configuration.
pub(crate) struct OutboxHandle {
    pub(crate) component: Component,
    pub(crate) store: StoreRef,
    pub(crate) routes: Routes,
    /// By sink name.
    previews: HashMap<String, Preview>,
}

impl OutboxHandle {
    fn new(
        component: Component,
        database: &DatabaseRef,
        topology: &Topology<'_>,
        registry: &RegistrySnapshot,
    ) -> Result<Self> {
        Ok(Self {
            previews: topology.previews(),
            routes: topology.routes(&component, registry)?,
            store: open_store(database, &component),
            component,
        })
    }

    pub(crate) fn name(&self) -> &str {
        self.store.collection()
    }

    /// Returns the stored retention, or the one that the first relay would store by default.
    /// Returns `None` if no row may be deleted.
    async fn retention(&self, registry: &RegistrySnapshot) -> Option<Retention> {
        if let Some(manifest) = registry.manifest(self.name()).filter(|it| it.is_settled()) {
            return manifest.retention();
        }
        match self.store.schema().finished_rows().await {
            Ok(FinishedRows::Retained) => None,
            Ok(FinishedRows::Expiring(retention)) => Some(retention),
            // Counting the rows fails too, which reports the error.
            Ok(FinishedRows::None) | Err(_) => Some(DEFAULT_RETENTION),
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum AdminError {
    #[error(transparent)]
    Outbox(#[from] Error),
    #[error("{0}")]
    Failed(String),
}

/// Builds an invalid-argument error. Masks `value`, which may be a misplaced connection string.
pub(crate) fn invalid_arg(name: &str, value: &str, expected: impl Into<String>) -> Error {
    Error::setting(name, "argument", mask_uris(value), expected)
}
