//! Diagnoses problems and suggests remedies, without changing the database or the broker.

mod broker;
mod collections;
mod file;
mod server;

pub(crate) use crate::store::check::{Finding, Level};
pub(crate) use collections::quick_check;

use super::{OutboxHandle, Outboxes, Topology, load_registry, sinks::sink_statuses};
use crate::{
    error::{Error, Result},
    store::{
        DatabaseRef, SkipReason,
        members::{COLLECTION, snapshot::MembershipSnapshot},
        registry::RegistrySnapshot,
    },
};

#[derive(Debug, Default)]
pub(crate) struct Findings(pub(crate) Vec<Finding>);

/// The inputs of the checks. Parts that could not be loaded are empty.
struct CheckContext<'a> {
    database: &'a DatabaseRef,
    topology: &'a Topology<'a>,
    collections: Vec<OutboxHandle>,
    membership: Option<MembershipSnapshot>,
    registry: RegistrySnapshot,
}

/// Runs all checks. A non-empty `only` restricts them to the named components.
pub(crate) async fn check(
    database: &DatabaseRef,
    topology: &Topology<'_>,
    only: &[String],
) -> Result<Findings> {
    let mut findings = Findings::default();
    let mut ctx = CheckContext {
        database,
        topology,
        collections: Vec::new(),
        membership: None,
        registry: RegistrySnapshot::default(),
    };
    if findings.check_server(database).await {
        let outboxes = Outboxes::find(database, topology, only).await;
        let is_complete = outboxes.is_ok() && only.is_empty();
        ctx.collections = findings.check_discovery(database, outboxes)?;
        if is_complete {
            findings.check_patterns(&ctx);
        }
        let membership = MembershipSnapshot::load(database).await;
        ctx.membership = findings.ok_or_report(database, COLLECTION, membership);
        let registry = load_registry(database, &ctx.collections).await;
        let registry = findings.ok_or_report(database, "outbox_sinks", registry);
        ctx.registry = registry.unwrap_or_default();
        findings.check_privileges(&ctx).await;
        findings.check_outboxes(&ctx).await;
        if let Some(membership) = &ctx.membership {
            match sink_statuses(&ctx.collections, membership, &ctx.registry).await {
                Ok(sinks) => findings.check_sinks(&sinks),
                Err(error) => findings.error("sinks", error.to_string(), RETRY_HINT),
            }
        }
    }
    findings.check_brokers(&ctx).await?;
    findings.check_files(topology);
    Ok(findings)
}

impl Findings {
    fn ok(&mut self, subject: &str, message: impl Into<String>) {
        self.add(Level::Ok, subject, message.into(), None);
    }

    fn warn(&mut self, subject: &str, message: impl Into<String>, remedy: impl Into<String>) {
        self.add(Level::Warning, subject, message.into(), Some(remedy.into()));
    }

    fn error(&mut self, subject: &str, message: impl Into<String>, remedy: impl Into<String>) {
        self.add(Level::Error, subject, message.into(), Some(remedy.into()));
    }

    fn add(&mut self, level: Level, subject: &str, message: String, remedy: Option<String>) {
        self.0.push(Finding {
            level,
            subject: subject.to_owned(),
            message,
            remedy,
        });
    }

    /// Reports skipped collections and discovery errors, and returns the outboxes to check.
    fn check_discovery(
        &mut self,
        database: &DatabaseRef,
        result: Result<Outboxes>,
    ) -> Result<Vec<OutboxHandle>> {
        let outboxes = match result {
            Ok(outboxes) => outboxes,
            Err(error @ Error::Setting { .. }) => return Err(error),
            Err(error) => {
                let remedy = match error {
                    Error::Store { .. } => RETRY_HINT,
                    _ => "fix the component declarations",
                };
                self.error("components", error.to_string(), remedy);
                return Ok(Vec::new());
            }
        };
        if outboxes.collections.is_empty() && outboxes.skipped.is_empty() {
            self.warn(
                database.name(),
                "no component is configured and no outbox collection exists",
                "start your service to create one, or run `toa-outbox init <collection>_outbox`",
            );
        }
        for (collection, reason) in outboxes.skipped {
            let level = match reason {
                SkipReason::NewerFormat { .. } => Level::Error,
                SkipReason::Undeclared | SkipReason::Incomplete { .. } => Level::Warning,
                _ => Level::Ok,
            };
            let subject = format!("{}.{collection}", database.name());
            self.add(level, &subject, format!("skipped: {reason}"), None);
        }
        Ok(outboxes.collections)
    }

    fn ok_or_report<T>(
        &mut self,
        database: &DatabaseRef,
        collection: &str,
        result: Result<T>,
    ) -> Option<T> {
        let name = format!("{}.{collection}", database.name());
        if let Err(error) = &result {
            let remedy = database.wording().grant_read;
            self.error(&name, error.to_string(), remedy);
        }
        result.ok()
    }

    /// Warns about event variables and patterns that match nothing. Typos are otherwise silent.
    fn check_patterns(&mut self, ctx: &CheckContext<'_>) {
        let collections = &ctx.collections;
        for name in ctx.topology.settings.events.keys() {
            let is_for_variable =
                |outbox: &OutboxHandle| outbox.component.events_env_var() == *name;
            if !collections.iter().any(is_for_variable) {
                self.warn(
                    name,
                    "the variable matches no component and is ignored",
                    "rename it to TOA_EVENTS_<NAMESPACE>_<NAME>, or unset it",
                );
            }
        }
        for &(sink, patterns) in &ctx.topology.sinks {
            for pattern in patterns {
                let matches =
                    |outbox: &OutboxHandle| outbox.component.pattern_error(pattern).is_none();
                let suggestion = collections.iter().find_map(|outbox| {
                    let suggestion = outbox.component.suggest_prefix(pattern);
                    suggestion.or_else(|| outbox.component.suggest_label(pattern))
                });
                let remedy = match suggestion {
                    Some(suggestion) => format!("did you mean {suggestion}?"),
                    None if collections.iter().any(matches) => continue,
                    None => {
                        "use the form <namespace>.<name>.<label>, or ignore this if the outbox does not exist yet"
                            .into()
                    }
                };
                self.warn(
                    &format!("sink {sink}"),
                    format!("pattern {pattern:?} matches no label of any component"),
                    remedy,
                );
            }
        }
    }
}

const RETRY_HINT: &str = "fix the cause, such as a missing privilege, then run the check again";
