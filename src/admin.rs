//! What an operator can ask and do, as functions that return data. The command line prints it, and the
//! console shows it.
//!
//! | part | |
//! | --- | --- |
//! | [`status`] | what waits in each collection, for how long, and who sees to it |
//! | [`rows`] | rows that are looked for, and what became of one of them, route by route |
//! | [`failures`] | why deliveries fail, and how many for each reason |
//! | [`history`] | how many rows were done in each minute of the last hour, and how long they took |
//! | [`live`] | rows as they are committed |
//! | [`replay`] | replays or discards deliveries |
//! | [`sinks`] | who serves each sink, and what it is owed; to pause, resume and remove one |
//! | [`check`] | what is wrong, and how to mend it |

pub(crate) mod check;
pub(crate) mod diff;
pub(crate) mod failures;
pub(crate) mod history;
pub(crate) mod limits;
pub(crate) mod replay;
pub(crate) mod rows;
pub(crate) mod sinks;
pub(crate) mod status;
pub(crate) mod tail;

use mongodb::Database;

use crate::{
    error::{Error, Result},
    model::settings::{Settings, mask_uris},
    routing::{component::Component, routes::Routes},
    store::{SkipReason, Store, discover, undeclared_outboxes},
};

pub(crate) use crate::model::row::Date;

/// The part of the configuration that determines outboxes and their routes.
pub(crate) struct Topology<'a> {
    pub(crate) settings: &'a Settings,
    /// Declared components. If there are none, outboxes are discovered.
    pub(crate) components: &'a [Component],
    /// The name and event patterns of each sink other than the broker.
    pub(crate) sinks: Vec<(&'a str, &'a [String])>,
}

impl Topology<'_> {
    /// Returns the routes of `component`. The broker is a sink unless only others are configured.
    pub(crate) fn routes(&self, component: &Component) -> Result<Routes> {
        let has_broker = !self.settings.amqp.is_empty() || self.sinks.is_empty();
        let sinks = self
            .sinks
            .iter()
            .map(|&(name, patterns)| (name.into(), patterns));
        component.all_routes(has_broker, &self.settings.events, sinks)
    }
}

/// What a question is about.
pub(crate) struct Outboxes {
    pub(crate) database: Database,
    pub(crate) collections: Vec<OutboxHandle>,
    /// What a sidecar that is told of no component leaves alone of all that is called like an outbox, and why. Some are among the
    /// collections all the same: those that a service publishes itself, or that are empty.
    pub(crate) skipped: Vec<(String, SkipReason)>,
}

impl Outboxes {
    /// Finds the outboxes of the declared components, or all that the database has if none is declared. If `only` names some, by component or
    /// collection, it finds no others.
    pub(crate) async fn find(
        database: &Database,
        topology: &Topology<'_>,
        only: &[String],
    ) -> Result<Self> {
        let (mut components, mut skipped) = (topology.components.to_vec(), Vec::new());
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
            let undeclared_names = undeclared_outboxes(database, &components)
                .await?
                .into_iter();
            skipped.extend(undeclared_names.map(|collection| (collection, SkipReason::Undeclared)));
        }
        if !only.is_empty() {
            retain_named(&mut components, &mut skipped, only, database)?;
        }
        let open = |component| OutboxHandle::new(component, database, topology);
        let collections: Result<_> = components.into_iter().map(open).collect();
        Ok(Self {
            database: database.clone(),
            collections: collections?,
            skipped,
        })
    }
}

/// Leaves nothing but the components that are named. It is an error if there is none of a name.
fn retain_named(
    components: &mut Vec<Component>,
    skipped: &mut Vec<(String, SkipReason)>,
    only: &[String],
    database: &Database,
) -> Result<()> {
    let has_name = |component: &Component, name: &String| {
        component.id() == *name || component.outbox_collection() == *name
    };
    let is_unknown = |name: &&String| !components.iter().any(|component| has_name(component, name));
    if let Some(unknown) = only.iter().find(is_unknown) {
        let skip = skipped.iter().find(|(collection, _)| collection == unknown);
        let ids: Vec<String> = components.iter().map(Component::id).collect();
        let expected = match (skip, ids.as_slice()) {
            (Some((_, reason)), _) => format!("it is left alone: {reason}"),
            (None, []) => {
                let database = database.name();
                format!("there is no outbox collection in the database {database}")
            }
            (None, ids) => format!("there is no such component; there are {}", ids.join(", ")),
        };
        return Err(invalid_arg("--component", unknown, expected));
    }
    components.retain(|component| only.iter().any(|name| has_name(component, name)));
    skipped.retain(|(collection, _)| {
        components
            .iter()
            .any(|component| component.outbox_collection() == *collection)
    });
    Ok(())
}

/// The outbox collection of one component, as it is configured here.
pub(crate) struct OutboxHandle {
    pub(crate) component: Component,
    pub(crate) store: Store,
    pub(crate) routes: Routes,
}

impl OutboxHandle {
    fn new(component: Component, database: &Database, topology: &Topology<'_>) -> Result<Self> {
        Ok(Self {
            routes: topology.routes(&component)?,
            store: Store::new(database, &component.outbox_collection())
                .require_digest(component.integrity),
            component,
        })
    }

    /// The collection's name in its database.
    pub(crate) fn name(&self) -> &str {
        self.store.collection()
    }
}

/// A length of time as people say it, in two units at most.
pub(crate) fn format_millis(millis: i64) -> String {
    let seconds = millis / 1000;
    match seconds.abs() {
        0..60 => format!("{seconds}s"),
        60..3600 => format!("{}m {}s", seconds / 60, (seconds % 60).abs()),
        3600..86_400 => format!("{}h {}m", seconds / 3600, (seconds / 60 % 60).abs()),
        _ => format!("{}d {}h", seconds / 86_400, (seconds / 3600 % 24).abs()),
    }
}

/// The same of whole seconds.
pub(crate) fn format_secs(format_secs: impl TryInto<i64>) -> String {
    let seconds = format_secs.try_into().unwrap_or(i64::MAX);
    format_millis(seconds.saturating_mul(1000))
}

/// Why something that was asked for was not done.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AdminError {
    /// The crate says why.
    #[error(transparent)]
    Outbox(#[from] Error),
    /// A reason of the operation's own.
    #[error("{0}")]
    Failed(String),
}

/// An argument that cannot be used. It may be a connection string in the wrong place.
pub(crate) fn invalid_arg(name: &str, value: &str, expected: impl Into<String>) -> Error {
    Error::setting(name, "argument", mask_uris(value), expected)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_show_at_most_two_units() {
        assert_eq!(format_millis(999), "0s");
        assert_eq!(format_millis(61_000), "1m 1s");
        assert_eq!(format_millis(7_260_000), "2h 1m");
        assert_eq!(format_millis(90_000_000), "1d 1h");
        assert_eq!(format_secs(61_u64), "1m 1s");
    }
}
