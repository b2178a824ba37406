//! Finds the outboxes of a configuration, and compares them with it.
//!
//! An outbox is *skipped* if the sidecar would not relay it.
//!
//! See the [glossary](toa_outbox_core::glossary) for *component*, *declared*, *discovered* and
//! *registry*.

use std::{collections::BTreeMap, mem, slice, sync::Arc};

use toa_outbox_core::{
    error::{Error, Result},
    model::sink::endpoint::is_fanout,
    routing::{component::Component, outbox_name::OutboxNames, selector::Selector},
    store::{DatabaseRef, open_store},
};
use toa_outbox_relay::{
    admin::{
        Operator, OutboxHandle, Terms, invalid_arg,
        status::{OutboxBacklog, load_status},
    },
    health::{
        Observations,
        probe::Probe,
        sink::{ConfiguredSink, Pattern},
    },
    registry::{
        Registry, RegistrySnapshot,
        discovery::{Exclusion, discover, undeclared_outboxes},
        renamed::RenamedOutbox,
    },
};

use super::config::{Config, sinks::validate_patterns};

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
    pub(crate) skipped: Vec<(String, Exclusion)>,
    /// Whether the command named some components, so that there may be other outboxes.
    is_filtered: bool,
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
        let mut candidates = if config.components.is_empty() {
            Candidates::discovered(database).await?
        } else {
            Candidates::declared(database, &config.components, &registry).await?
        };
        // `candidates` has the outboxes to open, and the `skipped` ones with a reason to report.
        // Add those whose table was renamed, because the new name may not look like an outbox.
        candidates.skip_renamed(database, &registry).await?;

        let names = registry.names(candidates.components.iter().map(Component::table_and_name));
        if !only.is_empty() {
            candidates.retain_named(only, database, &names, &registry)?;
        }

        let mut handles = Vec::new();
        for component in candidates.components {
            let mut routes = config.routes(&component)?;
            if let Some(tenancy) = database.tenancy() {
                routes.set_tenant(&tenancy.tenant);
            }

            handles.push(OutboxHandle {
                // How each sink would render a message, for display without starting the sink.
                previews: config.previews()?,
                routes: Arc::new(routes),
                // With nothing configured, `routes` are only the defaults, and a running relay may
                // have others.
                has_assumed_routes: config.components.is_empty() && config.sinks.is_empty(),
                store: open_store(database, &component),
                component,
            });
        }

        Ok(Self {
            database: database.clone(),
            handles,
            names,
            skipped: candidates.skipped,
            is_filtered: !only.is_empty(),
        })
    }

    /// Adds to `skipped` the outboxes whose rows wait because they are neither declared anywhere
    /// nor named for discovery. Too slow to repeat, because it looks at every table.
    pub(crate) async fn find_undiscoverable(&mut self) -> Result<()> {
        if self.is_filtered {
            return Ok(());
        }

        let registry = Registry::new(&self.database).load_optional().await?;
        // Only a declaration, perhaps that of another instance, gives such an outbox a sink.
        let is_known = |name: &str| {
            registry.needs_rows(name)
                || self.handles.iter().any(|outbox| outbox.name() == name)
                || self.skipped.iter().any(|(outbox, _)| outbox == name)
        };
        let mut found = self.database.list_undiscoverable(&is_known).await?;
        found.sort();

        for outbox in found {
            self.skipped
                .push((outbox.clone(), Exclusion::Undiscoverable { outbox }));
        }
        Ok(())
    }

    /// Returns the table of the one outbox that the `value` of an argument selects, or else
    /// `value`.
    pub(crate) fn table(&self, argument: &str, value: &str) -> Result<String> {
        self.names
            .table(value)
            .map(str::to_owned)
            .map_err(|problem| invalid_arg(argument, value, problem))
    }

    /// Returns `true` if the database is a home, and only its tenants have outboxes.
    pub(crate) fn are_in_tenants(&self, config: &Config) -> bool {
        config.is_home(&self.database) && self.handles.is_empty() && self.skipped.is_empty()
    }

    /// Fails if a command for rows needs the `argument` that selects a tenant.
    pub(crate) fn require_tenant(&self, config: &Config, argument: &str) -> Result<()> {
        if self.are_in_tenants(config) {
            let remedy = format!("the events are in the tenants' databases; pass {argument}");
            return Err(Error::setting(argument, "not set", "", remedy));
        }
        Ok(())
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

    /// Compares the configuration with the outboxes that were found, and adds the results to
    /// `observed`: skipped outboxes, unused variables, and what each sink's patterns match.
    pub(crate) fn compare(
        &self,
        config: &Config,
        registry: &RegistrySnapshot,
        observed: &mut Observations,
    ) {
        for (table, reason) in &self.skipped {
            observed.probes.push(Probe::Skipped {
                name: self.names.get(table).with_table(),
                reason: reason.clone(),
            });
        }

        if config.settings.backlog_limit.is_some() {
            observed.probes.push(Probe::BacklogLimit);
        }

        // If `--outbox` selected only some outboxes, a setting that looks unused may apply to one
        // that was left out, as it may to those of tenants.
        if self.is_filtered || self.are_in_tenants(config) {
            return;
        }

        let handles = &self.handles;
        observed.is_new_database = handles.is_empty();
        if handles.is_empty() && self.skipped.is_empty() {
            let database = self.database.name().to_owned();
            observed.probes.push(Probe::NoOutbox { database });
        }

        // Report the `TOA_EVENTS_*` environment variables that name none of these components.
        let components = handles.iter().map(|outbox| &outbox.component);
        let unused = config.env_selector.unused_variables(components);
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
    let known: Vec<_> = discover(database, |_| false)
        .await
        .unwrap_or_default()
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

        if let Some(other) = located.iter().find(|other| other.outbox_name() == outbox) {
            return Err(Error::component(
                component.id(),
                format!(
                    "{} also uses {outbox}; give each its own `outbox`",
                    other.id()
                ),
            ));
        }

        located.push(component);
    }
    Ok(located)
}

/// The outboxes that were found, before they are opened.
#[derive(Default)]
struct Candidates {
    components: Vec<Component>,
    /// See [`Outboxes::skipped`].
    skipped: Vec<(String, Exclusion)>,
}

impl Candidates {
    async fn discovered(database: &DatabaseRef) -> Result<Self> {
        let mut found = Self::default();
        for outbox in discover(database, |_| false).await? {
            if let Some(reason) = outbox.sidecar_skip_reason {
                found.skipped.push((outbox.component.outbox_name(), reason));
            }
            if outbox.skip_reason.is_none() {
                found.components.push(outbox.component);
            }
        }
        Ok(found)
    }

    /// Locates the `declared` outboxes. Skips all others, and those that a newer version wrote.
    /// Fails if one has to be upgraded first.
    async fn declared(
        database: &DatabaseRef,
        declared: &[Component],
        registry: &RegistrySnapshot,
    ) -> Result<Self> {
        let located = locate_all(database, declared, registry).await?;

        let mut found = Self::default();
        for name in undeclared_outboxes(database, &located).await? {
            found.skipped.push((name, Exclusion::Undeclared));
        }
        for component in located {
            let name = component.outbox_name();
            match registry.newer_format(&name) {
                Some(cause) => found.skipped.push((name, Exclusion::NewerFormat { cause })),
                None => {
                    open_store(database, &component).check_format().await?;
                    found.components.push(component);
                }
            }
        }
        Ok(found)
    }

    /// Reports the outboxes that were renamed in the database, and that no component uses. Their
    /// new names need not look like an outbox.
    async fn skip_renamed(
        &mut self,
        database: &DatabaseRef,
        registry: &RegistrySnapshot,
    ) -> Result<()> {
        for renamed in RenamedOutbox::find_all(database, registry).await? {
            let name = renamed.outbox.clone();
            if self
                .components
                .iter()
                .any(|component| component.outbox_name() == name)
            {
                continue;
            }

            self.skipped.retain(|(other, _)| *other != name);
            if renamed.has_unfinished_rows(database).await {
                self.skipped.push((name, Exclusion::Renamed(renamed)));
            } else if registry.component(&name).is_some() {
                let former = renamed.former;
                self.skipped.push((name, Exclusion::Archived { former }));
            }
        }
        Ok(())
    }

    /// Keeps only the outboxes named in `only`. Fails on an unknown name.
    fn retain_named(
        &mut self,
        only: &[String],
        database: &DatabaseRef,
        names: &OutboxNames,
        registry: &RegistrySnapshot,
    ) -> Result<()> {
        let Self {
            components,
            skipped,
        } = self;
        // `names.select` resolves an outbox name or a table name to the tables that it refers to.
        let has_name = |component: &Component, name: &String| {
            names.select(name).contains(&&*component.outbox_name())
        };

        let is_unknown =
            |name: &&String| !components.iter().any(|component| has_name(component, name));
        if let Some(unknown) = only.iter().find(is_unknown) {
            // The name may be the table or the component id of a skipped outbox. Then say why it is
            // skipped, rather than call it unknown.
            let skip = skipped.iter().find(|(outbox, _)| {
                outbox == unknown
                    || registry
                        .component(outbox)
                        .is_some_and(|component| component.id() == *unknown)
            });
            let ids: Vec<String> = components.iter().map(Component::id).collect();
            let problem = if let Some((_, reason)) = skip {
                format!("the outbox is skipped: {reason}")
            } else if ids.is_empty() {
                format!("database {} has no outbox", database.name())
            } else {
                format!("unknown outbox; expected one of {}", ids.join(", "))
            };
            return Err(invalid_arg("--outbox", unknown, problem));
        }

        components.retain(|component| only.iter().any(|name| has_name(component, name)));
        // An outbox that the sidecar skips, such as an empty one, can still be inspected, and is
        // then in both lists. Keep its `skipped` entry only if it is selected.
        skipped.retain(|(outbox, _)| {
            components
                .iter()
                .any(|component| component.outbox_name() == *outbox)
        });
        Ok(())
    }
}

/// Lists every known sink, with what its event patterns match in `outboxes`.
///
/// These are the sinks in the local configuration, those that sidecars in discovery mode have
/// stored in the registry, and those that were paused before their first start.
fn configured_sinks(
    outboxes: &[OutboxHandle],
    config: &Config,
    registry: &RegistrySnapshot,
) -> Vec<ConfiguredSink> {
    let registered = registry.sink_names();
    let mut sinks: BTreeMap<String, Selector> = BTreeMap::new();
    // A selector holds the event patterns of a sink. Add the sinks of discovering sidecars only if
    // `outboxes` was discovered too. Against a declared subset, their patterns could seem to match
    // nothing.
    if config.components.is_empty() {
        for route in registry.latest_selectors() {
            sinks.insert(route.sink.to_string(), Selector::from_route(route));
        }
    }

    // The local configuration overrides the registry.
    for sink in &config.sinks {
        sinks.insert(sink.name.clone(), sink.selector.clone());
    }
    // Of a sink that was paused before it ever registered, only the name is known, so assume that
    // it selects all events.
    for sink in registry.paused.keys() {
        if !registered.contains(sink.as_str()) {
            sinks.entry(sink.clone()).or_insert_with(Selector::all);
        }
    }

    sinks
        .into_iter()
        .map(|(name, selector)| {
            let mut patterns = selector.full_names(outboxes.iter().map(|outbox| &outbox.component));
            // That is not the user's pattern, and its outbox may not exist before the first event.
            patterns.retain(|pattern| !is_fanout(pattern));
            ConfiguredSink {
                is_registered: registered.contains(&*name),
                paused: registry.paused.get(&name).cloned(),
                patterns: patterns
                    .into_iter()
                    .map(|text| match_pattern(outboxes, &name, text))
                    .collect(),
                name,
            }
        })
        .collect()
}

/// Checks whether the pattern `text` of `sink` matches an outbox, and looks for a likely typo.
fn match_pattern(outboxes: &[OutboxHandle], sink: &str, text: String) -> Pattern {
    let has_match = outboxes.iter().any(|OutboxHandle { component, .. }| {
        !component
            .sink_routes(&sink.into(), slice::from_ref(&text))
            .is_empty()
    });
    let suggestion = outboxes.iter().find_map(|OutboxHandle { component, .. }| {
        component
            .suggest_prefix(&text)
            .or_else(|| component.suggest_label(&text))
    });

    Pattern {
        has_match,
        suggestion,
        text,
    }
}
