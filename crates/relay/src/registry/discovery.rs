//! Discovers the outboxes of a database. The name is not enough: an unrelated collection may be
//! called `mail_outbox`, and must never be indexed or modified.

use futures::{StreamExt, stream};
use toa_outbox_core::{
    error::Result,
    model::sink::endpoint::{fanout_outbox, is_fanout},
    routing::component::Component,
    store::{DatabaseRef, FinishedRows, KnownSchema, SampledContents, StoreOptions},
    telemetry::command::CliCommand,
};

use crate::registry::{Registry, RegistrySnapshot, renamed::RenamedOutbox};

const CONCURRENCY: usize = 16;

/// A collection that is named like an outbox.
pub struct Candidate {
    pub component: Component,
    /// Set if the collection is not known to be an outbox.
    pub skip_reason: Option<Exclusion>,
    /// Set if discovery must skip the collection. That includes embedded outboxes. A service flags
    /// its outbox before it writes, so the flag is reliable once there is a row.
    pub sidecar_skip_reason: Option<Exclusion>,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Exclusion {
    #[error("it is empty, and will be discovered when it has a row")]
    Empty,
    #[error("{}", SampledContents::describe_foreign(.missing))]
    Foreign { missing: String },
    #[error(
        "it was an outbox, but now lacks {missing}; undo that change, or give it a name that does \
         not end in outbox"
    )]
    Altered { missing: String },
    #[error(
        "it is relayed by the service that writes it{}; if that service is retired, run `{}`",
        except(.kept_by),
        CliCommand::new("init --clear-embedded").arg(.outbox)
    )]
    Embedded {
        outbox: String,
        /// The discovering sinks that were active on the outbox first.
        kept_by: Vec<String>,
    },
    #[error(
        "it has no [[component]] in the configuration file; add one, or remove all [[component]] tables to discover every outbox"
    )]
    Undeclared,
    #[error(
        "it has rows that no relay delivers, because discovery finds only names that end in \
         _outbox; write to such a name, or declare it in a [[component]] with \
         `outbox = {outbox:?}`, and the other outboxes too, because that turns discovery off"
    )]
    Undiscoverable { outbox: String },
    #[error(
        "{problem}; if it is not a copy, run `{}`, with the `--name`, `--retention` and \
         `--ordered` that it had",
        CliCommand::init(.outbox)
    )]
    Incomplete {
        outbox: String,
        problem: String,
        /// If `true`, it is not a copy.
        has_manifest: bool,
    },
    #[error("{cause}; upgrade toa-outbox")]
    NewerFormat { cause: String },
    #[error("it cannot be read: {cause}")]
    Unreadable { cause: String },
    #[error("{0}")]
    Renamed(RenamedOutbox),
    #[error("it was renamed from {former}, and all of its rows are finished")]
    Archived { former: String },
    /// It may have been restored under another name, which leaves no trace of the former one.
    #[error(
        "it was relayed before but has no name, and the outbox of {} is gone; give it that name or \
         another with `{}`",
        .vacant.join(", "),
        CliCommand::init(.outbox).flags("--name NAME")
    )]
    Unnamed { outbox: String, vacant: Vec<String> },
}

impl Exclusion {
    /// Returns why a collection with these `contents` is not known to be a usable outbox.
    fn of(
        outbox: &str,
        contents: SampledContents,
        is_initialized: bool,
        registry: &RegistrySnapshot,
    ) -> Option<Self> {
        let is_known = is_initialized || registry.outbox(outbox).is_some();
        let is_unrelated = !is_known && matches!(contents, SampledContents::Foreign(_));
        if !is_unrelated && let Some(cause) = registry.newer_format(outbox) {
            return Some(Self::NewerFormat { cause });
        }

        match contents {
            SampledContents::Empty if !is_known => Some(Self::Empty),
            SampledContents::Foreign(missing) if !is_initialized => {
                if registry.manifest(outbox).is_some() {
                    Some(Self::Altered { missing })
                } else {
                    Some(Self::Foreign { missing })
                }
            }
            SampledContents::Incomplete(problem) => Some(Self::Incomplete {
                outbox: outbox.to_owned(),
                problem,
                has_manifest: registry.manifest(outbox).is_some(),
            }),
            _ => None,
        }
    }

    /// Returns `true` if the collection may have rows that wait for an operator.
    pub fn needs_action(&self) -> bool {
        !matches!(
            self,
            Self::Empty | Self::Foreign { .. } | Self::Embedded { .. } | Self::Archived { .. }
        )
    }

    /// Returns `true` if the collection is an outbox whose rows cannot be delivered.
    pub fn is_error(&self) -> bool {
        match self {
            Self::Incomplete { has_manifest, .. } => *has_manifest,
            reason => matches!(
                reason,
                Self::Altered { .. }
                    | Self::NewerFormat { .. }
                    | Self::Unreadable { .. }
                    | Self::Undiscoverable { .. }
            ),
        }
    }
}

/// Returns `true` for the two outboxes of a table of endpoints, which no service relays.
fn is_written_by_relay(outbox: &str, registry: &RegistrySnapshot) -> bool {
    let has_fanout = |table| registry.outbox(&fanout_outbox(table)).is_some();
    is_fanout(outbox) || outbox.strip_suffix("_outbox").is_some_and(has_fanout)
}

fn except(sinks: &[String]) -> String {
    match sinks {
        [] => String::new(),
        sinks => format!(" (sinks that had it before keep it: {})", sinks.join(", ")),
    }
}

impl Candidate {
    /// Classifies a collection by its sampled `contents`. `is_initialized` says that it has the
    /// schema of an outbox.
    ///
    /// `skip_reason` is set if it is not a usable outbox. `sidecar_skip_reason` is also set if the
    /// outbox is [embedded](super::snapshot), or was never used.
    fn new(
        component: Component,
        contents: SampledContents,
        is_initialized: bool,
        registry: &RegistrySnapshot,
    ) -> Self {
        let outbox = component.outbox_name();
        let record = registry.outbox(&outbox);
        let is_empty = matches!(contents, SampledContents::Empty);
        let skip_reason = Exclusion::of(&outbox, contents, is_initialized, registry);

        let sidecar_skip_reason = if skip_reason.is_some() {
            skip_reason.clone()
        } else if let Some(record) = record
            && record.is_embedded()
        {
            Some(Exclusion::Embedded {
                outbox,
                // These sinks had the outbox before the service embedded a relay, and keep it.
                kept_by: record.discovered_by().to_vec(),
            })
        } else if is_empty
            && !is_written_by_relay(&outbox, registry)
            && record.is_none_or(|record| !record.is_used())
        {
            // A service flags its outbox as embedded before it writes the first row. Until then, it
            // is unknown whether a sidecar should relay it.
            Some(Exclusion::Empty)
        } else {
            None
        };

        Self {
            component,
            skip_reason,
            sidecar_skip_reason,
        }
    }

    fn skipped(component: Component, reason: Exclusion) -> Self {
        Self {
            component,
            skip_reason: Some(reason.clone()),
            sidecar_skip_reason: Some(reason),
        }
    }

    /// Marks the candidate as skipped if it is, or may be, another outbox under a new table name.
    ///
    /// `renamed` are the known renames. `vacant` are the component names whose table is gone.
    async fn check_renamed(
        self,
        database: &DatabaseRef,
        registry: &RegistrySnapshot,
        renamed: &[RenamedOutbox],
        vacant: &[String],
    ) -> Result<Self> {
        let outbox = self.component.outbox_name();
        if let Some(renamed) = renamed.iter().find(|renamed| renamed.outbox == outbox) {
            return Ok(Self::skipped(
                self.component,
                Exclusion::Renamed(renamed.clone()),
            ));
        }

        // An outbox that was restored under another table name leaves no trace of a rename. Suspect
        // that if a table is gone, and this one is usable, has no stored component name, and would
        // not get the vacant name anyway.
        if vacant.is_empty()
            || vacant.contains(&self.component.id())
            || self.skip_reason.is_some()
            || registry.stored_name(&outbox).is_some()
        {
            return Ok(self);
        }

        // Only finished rows show that it was relayed before. Otherwise treat it as new.
        let store = database.store(&outbox, StoreOptions::default());
        if store.finished_rows().await? == FinishedRows::None {
            return Ok(self);
        }
        let vacant = vacant.to_vec();
        Ok(Self::skipped(
            self.component,
            Exclusion::Unnamed { outbox, vacant },
        ))
    }
}

/// Returns the collections that are named like an outbox and are not `is_known`, sorted by name.
///
/// # Errors
///
/// [`Error::Store`](toa_outbox_core::error::Error::Store) if the collections cannot be listed, if
/// none of them can be read, or if the registry cannot be.
pub async fn discover(
    database: &DatabaseRef,
    is_known: impl Fn(&str) -> bool + Sync,
) -> Result<Vec<Candidate>> {
    let mut outboxes = database.list_outboxes(&is_known).await?;
    let listed: Vec<String> = outboxes.iter().map(|(name, _)| name.clone()).collect();
    outboxes.retain(|(name, _)| !is_known(name));
    outboxes.sort();

    let mut sampled: Vec<_> = stream::iter(outboxes)
        .map(async |(name, is_initialized)| {
            let schema = if is_initialized {
                KnownSchema::Ours
            } else {
                KnownSchema::Unknown
            };
            let contents = database.sample_contents(&name, schema).await;
            (name, contents, is_initialized)
        })
        .buffered(CONCURRENCY)
        .collect()
        .await;

    if sampled.is_empty() {
        return Ok(Vec::new());
    }
    // An unreadable collection is only skipped. But if every listed one is unreadable, the database
    // is probably at fault, so return the first error.
    let failures = sampled
        .iter()
        .filter(|(_, contents, _)| contents.is_err())
        .count();
    if failures == listed.len() {
        let (_, contents, _) = sampled.swap_remove(0);
        contents?;
    }

    // Load the registry after sampling. A service that relays its own outbox records that before it
    // writes a row, so the record is then visible for every outbox in which we saw a row.
    let registry = Registry::new(database).load().await?;
    // Looking for renamed tables takes queries, so skip it if possible: the registry is keyed by
    // table name, so a renamed table has no stored component name.
    let are_all_named = sampled
        .iter()
        .all(|(name, ..)| registry.stored_name(name).is_some());
    let renamed = if are_all_named {
        Vec::new()
    } else {
        RenamedOutbox::find_all(database, &registry).await?
    };
    // The component names whose table is gone. A new table may be one of those, renamed.
    let vacant = registry.vacant_names(&listed);

    let mut candidates = Vec::new();
    for (name, contents, is_initialized) in sampled {
        // `None` if no component name can be derived from the table's name.
        let Some(component) = registry.component(&name) else {
            continue;
        };

        let inspect = async {
            let contents = contents?;
            let named = Registry::new(database).component(&name, &registry).await?;
            let component = named.unwrap_or_else(|| component.clone());
            Candidate::new(component, contents, is_initialized, &registry)
                .check_renamed(database, &registry, &renamed, &vacant)
                .await
        };
        candidates.push(inspect.await.unwrap_or_else(|error| {
            let cause = error.to_string();
            Candidate::skipped(component, Exclusion::Unreadable { cause })
        }));
    }
    Ok(candidates)
}

/// Returns the names of the outboxes that discovery would relay but that are not `declared`.
pub async fn undeclared_outboxes(
    database: &DatabaseRef,
    declared: &[Component],
) -> Result<Vec<String>> {
    let declared: Vec<_> = declared.iter().map(Component::outbox_name).collect();
    let candidates = discover(database, |name| declared.iter().any(|other| other == name)).await?;
    Ok(candidates
        .iter()
        .filter(|candidate| {
            matches!(
                candidate.sidecar_skip_reason,
                None | Some(Exclusion::Unnamed { .. })
            )
        })
        .map(|candidate| candidate.component.outbox_name())
        .collect())
}
