//! Finds the outboxes of a configuration, and compares them with it.

use std::{collections::BTreeMap, mem, slice, sync::Arc};

use super::config::{Config, sinks::validate_patterns};
use crate::{
    admin::{
        Operator, OutboxHandle, Terms, invalid_arg,
        status::{OutboxBacklog, load_status},
    },
    error::{Error, Result},
    health::{
        Observations,
        probe::Probe,
        sink::{ConfiguredSink, Pattern},
    },
    registry::{
        Registry, RegistrySnapshot,
        discovery::{SkipReason, discover, undeclared_outboxes},
        renamed::RenamedOutbox,
    },
    routing::{component::Component, outbox_name::OutboxNames, selector::Selector},
    store::{DatabaseRef, open_store},
};

/// The console uses them too.
pub(crate) const CLI_TERMS: Terms = Terms {
    ids: "ID",
    sink: "--sink",
    state: "--state",
    all_dead: "--state dead",
    approval: "--approval",
    max_rows: "--max-rows",
    max_bytes: "--max-bytes",
    max_time: "--max-time",
    dry_run: "toa-outbox replay --dry-run",
    show: "toa-outbox show",
    status: "toa-outbox status",
};

/// The outboxes that an operator command applies to.
pub(crate) struct Outboxes {
    pub(crate) database: DatabaseRef,
    pub(crate) handles: Vec<OutboxHandle>,
    /// Also covers the outboxes that are not selected.
    pub(crate) names: OutboxNames,
    /// Outbox-like tables or collections that the sidecar skips. Empty outboxes and those that a
    /// service relays itself also appear in `handles`.
    pub(crate) skipped: Vec<(String, SkipReason)>,
    /// Whether the command named some components, so that there may be other outboxes.
    pub(crate) is_filtered: bool,
}

impl Outboxes {
    /// Opens the outboxes of the declared components, or discovers them if none are declared. A
    /// non-empty `only` filters them by name or table.
    pub(crate) async fn find(
        database: &DatabaseRef,
        config: &Config,
        only: &[String],
    ) -> Result<Self> {
        let registry = Registry::new(database).load_optional().await?;
        let mut components = locate_all(database, &config.components, &registry).await?;
        let mut skipped = Vec::new();
        if components.is_empty() {
            for outbox in discover(database, |_| false).await? {
                if let Some(reason) = outbox.sidecar_skip_reason {
                    skipped.push((outbox.component.outbox_name(), reason));
                }
                if outbox.skip_reason.is_none() {
                    components.push(outbox.component);
                }
            }
        } else {
            for name in undeclared_outboxes(database, &components).await? {
                skipped.push((name, SkipReason::Undeclared));
            }
            components.retain(|component| {
                let name = component.outbox_name();
                let Some(cause) = registry.newer_format(&name) else {
                    return true;
                };
                skipped.push((name, SkipReason::NewerFormat { cause }));
                false
            });
        }
        // These need not be named like an outbox.
        for renamed in RenamedOutbox::find_all(database, &registry).await? {
            let name = renamed.outbox.clone();
            if components.iter().any(|it| it.outbox_name() == name) {
                continue;
            }
            skipped.retain(|(other, _)| *other != name);
            if renamed.has_unfinished_rows(database).await {
                skipped.push((name, SkipReason::Renamed(renamed)));
            } else if registry.component(&name).is_some() {
                let former = renamed.former;
                skipped.push((name, SkipReason::Archived { former }));
            }
        }
        let names = registry.names(components.iter().map(Component::table_and_name));
        if !only.is_empty() {
            retain_named(
                &mut components,
                &mut skipped,
                only,
                database,
                &names,
                &registry,
            )?;
        }
        let open = |component: Component| -> Result<OutboxHandle> {
            Ok(OutboxHandle {
                previews: config.previews()?,
                routes: Arc::new(config.routes(&component)?),
                has_assumed_routes: config.components.is_empty() && config.sinks.is_empty(),
                store: open_store(database, &component),
                component,
            })
        };
        let handles: Result<_> = components.into_iter().map(open).collect();
        Ok(Self {
            database: database.clone(),
            handles: handles?,
            names,
            skipped,
            is_filtered: !only.is_empty(),
        })
    }

    /// Returns the table of the one outbox that the `value` of an argument selects, or else `value`.
    pub(crate) fn table(&self, argument: &str, value: &str) -> Result<String> {
        let table = self.names.table(value).map(str::to_owned);
        table.map_err(|problem| invalid_arg(argument, value, problem))
    }

    pub(crate) fn operator(&self) -> Operator<'_> {
        Operator {
            database: &self.database,
            outboxes: &self.handles,
            terms: &CLI_TERMS,
        }
    }

    /// Returns what [`load_status`] does, [compared](Self::compare) with the configuration.
    pub(crate) async fn status(
        &self,
        config: &Config,
        max_count: Option<u64>,
    ) -> Result<(Vec<OutboxBacklog>, Observations)> {
        let (statuses, mut observed, registry) = load_status(self.operator(), max_count).await?;
        // Issues with the configuration are reported before those with rows.
        let unreadable = mem::take(&mut observed.probes);
        self.compare(config, &registry, &mut observed);
        observed.probes.extend(unreadable);

        Ok((statuses, observed))
    }

    /// Adds the skipped outboxes to `observed`, and the settings that match no outbox.
    pub(crate) fn compare(
        &self,
        config: &Config,
        registry: &RegistrySnapshot,
        observed: &mut Observations,
    ) {
        let database = self.database.name();
        let handles = &self.handles;
        for (table, reason) in &self.skipped {
            observed.probes.push(Probe::Skipped {
                name: self.names.get(table).with_table(),
                reason: reason.clone(),
            });
        }

        // What matches none of the selected outboxes may match another.
        if self.is_filtered {
            return;
        }

        observed.is_new_database = handles.is_empty();
        if handles.is_empty() && self.skipped.is_empty() {
            let database = database.to_owned();
            observed.probes.push(Probe::NoOutbox { database });
        }

        let components = handles.iter().map(|outbox| &outbox.component);
        let unused = config.labels.unused_variables(components);
        observed
            .probes
            .extend(unused.into_iter().map(Probe::UnusedVariable));
        observed.configured = configured_sinks(handles, config, registry);
    }
}

/// Fails if a pattern can match no event. The error suggests the name of an existing outbox.
pub(crate) async fn check_patterns(database: &DatabaseRef, config: &Config) -> Result<()> {
    if validate_patterns(&config.sinks, &[], &config.layer).is_ok() {
        return Ok(());
    }

    // The outboxes only improve the error message.
    let outboxes = discover(database, |_| false).await.unwrap_or_default();
    let known: Vec<_> = outboxes
        .into_iter()
        .filter(|outbox| outbox.skip_reason.is_none())
        .map(|outbox| outbox.component)
        .collect();
    validate_patterns(&config.sinks, &known, &config.layer)
}

/// Points each of the `declared` components at [its outbox](Registry::locate).
pub(crate) async fn locate_all(
    database: &DatabaseRef,
    declared: &[Component],
    snapshot: &RegistrySnapshot,
) -> Result<Vec<Component>> {
    let registry = Registry::new(database);
    let mut located = Vec::<Component>::new();
    for component in declared {
        let component = registry.locate(component.clone(), snapshot).await?;
        let outbox = component.outbox_name();

        if let Some(other) = located.iter().find(|it| it.outbox_name() == outbox) {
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

/// Keeps only the components named in `only`. Fails on an unknown name.
fn retain_named(
    components: &mut Vec<Component>,
    skipped: &mut Vec<(String, SkipReason)>,
    only: &[String],
    database: &DatabaseRef,
    names: &OutboxNames,
    registry: &RegistrySnapshot,
) -> Result<()> {
    let has_name = |component: &Component, name: &String| {
        names.select(name).contains(&&*component.outbox_name())
    };

    let is_unknown = |name: &&String| !components.iter().any(|component| has_name(component, name));
    if let Some(unknown) = only.iter().find(is_unknown) {
        let skip = skipped.iter().find(|(outbox, _)| {
            let component = registry.component(outbox);
            outbox == unknown || component.is_some_and(|it| it.id() == *unknown)
        });
        let ids: Vec<String> = components.iter().map(Component::id).collect();
        let expected = match (skip, ids.as_slice()) {
            (Some((_, reason)), _) => format!("the outbox is skipped: {reason}"),
            (None, []) => format!("database {} has no outbox", database.name()),
            (None, ids) => format!("unknown outbox; expected one of {}", ids.join(", ")),
        };
        return Err(invalid_arg("--outbox", unknown, expected));
    }

    components.retain(|component| only.iter().any(|name| has_name(component, name)));
    let retained: Vec<_> = components.iter().map(Component::outbox_name).collect();
    skipped.retain(|(outbox, _)| retained.contains(outbox));
    Ok(())
}

/// Returns the sinks of the local configuration, those of discovering sidecars, and those that were
/// paused before their first start.
fn configured_sinks(
    outboxes: &[OutboxHandle],
    config: &Config,
    registry: &RegistrySnapshot,
) -> Vec<ConfiguredSink> {
    let registered = registry.sink_names();
    let mut sinks: BTreeMap<String, Selector> = BTreeMap::new();
    // With declared components, `outboxes` lacks some that a discovering sink may match.
    if config.components.is_empty() {
        for route in registry.latest_selectors() {
            sinks.insert(route.sink.to_string(), Selector::from_route(route));
        }
    }

    for sink in &config.sinks {
        sinks.insert(sink.name.clone(), sink.selector.clone());
    }
    for sink in registry
        .paused
        .keys()
        .filter(|it| !registered.contains(it.as_str()))
    {
        sinks.entry(sink.clone()).or_insert_with(Selector::all);
    }

    let compare = |sink: &str, text: String| {
        let matches = |outbox: &OutboxHandle| {
            let routes = outbox
                .component
                .sink_routes(&sink.into(), slice::from_ref(&text));
            !routes.is_empty()
        };
        let suggestion = outboxes.iter().find_map(|outbox| {
            let suggestion = outbox.component.suggest_prefix(&text);
            suggestion.or_else(|| outbox.component.suggest_label(&text))
        });
        Pattern {
            has_match: outboxes.iter().any(matches),
            suggestion,
            text,
        }
    };

    let sinks = sinks.into_iter().map(|(name, selector)| {
        let patterns = selector.full_names(outboxes.iter().map(|outbox| &outbox.component));
        ConfiguredSink {
            is_registered: registered.contains(&*name),
            paused: registry.paused.get(&name).cloned(),
            patterns: patterns.into_iter().map(|it| compare(&name, it)).collect(),
            name,
        }
    });
    sinks.collect()
}
