//! What is wrong, and how to mend it. Nothing is changed, neither in the database nor at the broker.

mod broker;
mod collections;
mod server;

pub(crate) use collections::at_a_glance;

use mongodb::Database;
use serde::Serialize;

use super::{Collection, Outboxes, sinks::sinks};
use crate::{
    admin::Topology,
    error::{Error, Result},
    store::{
        LeftAlone,
        members::{COLLECTION, snapshot::Census},
        registry::{Known, Registry},
    },
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Level {
    Ok,
    Warning,
    Wrong,
}

#[derive(Debug, Serialize)]
pub(crate) struct Finding {
    pub(crate) level: Level,
    /// What it is about.
    pub(crate) subject: String,
    pub(crate) finding: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) remedy: Option<String>,
}

#[derive(Debug, Default)]
pub(crate) struct Findings(pub(crate) Vec<Finding>);

/// What is looked at, as far as it could be read.
struct Observed<'a> {
    database: &'a Database,
    topology: &'a Topology<'a>,
    collections: Vec<Collection>,
    census: Option<Census>,
    known: Known,
}

/// Looks at everything that can be reached; where components are named, `only` at these.
pub(crate) async fn check(
    database: &Database,
    topology: &Topology<'_>,
    only: &[String],
) -> Result<Findings> {
    let mut findings = Findings::default();
    let mut subject = Observed {
        database,
        topology,
        collections: Vec::new(),
        census: None,
        known: Known::default(),
    };
    if findings.server(database).await {
        let outboxes = Outboxes::find(database, topology, only).await;
        subject.collections = findings.found(database, outboxes)?;
        if only.is_empty() {
            findings.unheard(&subject);
        }
        subject.census = findings.asked(database, COLLECTION, Census::take(database).await);
        let known = Registry::new(database).look().await;
        let known = findings.asked(database, "outbox_sinks", known);
        subject.known = known.unwrap_or_default();
        findings.rights(&subject).await;
        findings.collections(&subject).await;
        if let Some(census) = &subject.census {
            match sinks(&subject.collections, census, &subject.known).await {
                Ok(sinks) => findings.owed(&sinks),
                Err(error) => findings.wrong("sinks", error.to_string(), ASK_AGAIN),
            }
        }
    }
    findings.broker(&subject).await?;
    Ok(findings)
}

impl Findings {
    fn fine(&mut self, subject: &str, finding: impl Into<String>) {
        self.add(Level::Ok, subject, finding.into(), None);
    }

    fn warn(&mut self, subject: &str, finding: impl Into<String>, remedy: impl Into<String>) {
        self.add(Level::Warning, subject, finding.into(), Some(remedy.into()));
    }

    fn wrong(&mut self, subject: &str, finding: impl Into<String>, remedy: impl Into<String>) {
        self.add(Level::Wrong, subject, finding.into(), Some(remedy.into()));
    }

    fn add(&mut self, level: Level, subject: &str, finding: String, remedy: Option<String>) {
        self.0.push(Finding {
            level,
            subject: subject.to_owned(),
            finding,
            remedy,
        });
    }

    /// The collections that were found; and why others are left alone, or none could be.
    fn found(&mut self, database: &Database, answer: Result<Outboxes>) -> Result<Vec<Collection>> {
        let outboxes = match answer {
            Ok(outboxes) => outboxes,
            Err(error @ Error::Setting { .. }) => return Err(error),
            Err(error) => {
                self.wrong(
                    "components",
                    error.to_string(),
                    "mend the declaration, or what keeps the collections from being listed",
                );
                return Ok(Vec::new());
            }
        };
        if outboxes.collections.is_empty() && outboxes.alone.is_empty() {
            self.warn(
                database.name(),
                "no component is configured, and there is no outbox collection",
                "start your service, which creates it, or run `toa-outbox init <collection>_outbox`",
            );
        }
        for (collection, alone) in outboxes.alone {
            let level = match alone {
                LeftAlone::Undeclared | LeftAlone::OfServiceAway { .. } => Level::Warning,
                _ => Level::Ok,
            };
            let subject = format!("{}.{collection}", database.name());
            self.add(level, &subject, format!("it is left alone: {alone}"), None);
        }
        Ok(outboxes.collections)
    }

    /// What a collection of ours has answered; none, and a finding, if it may not be read.
    fn asked<T>(&mut self, database: &Database, collection: &str, answer: Result<T>) -> Option<T> {
        let name = format!("{}.{collection}", database.name());
        let told = |error: Error| self.wrong(&name, error.to_string(), "grant find on it");
        answer.map_err(told).ok()
    }

    /// What the settings say of labels that no component here has: a misspelt one is no error anywhere else.
    fn unheard(&mut self, of: &Observed<'_>) {
        let collections = &of.collections;
        for name in of.topology.settings.events.keys() {
            let is_its = |one: &Collection| one.component.variable() == *name;
            if !collections.iter().any(is_its) {
                self.warn(
                    name,
                    "no component here is called so, and nothing reads it",
                    "correct the name: TOA_EVENTS_<NAMESPACE>_<NAME>, or remove it",
                );
            }
        }
        for &(sink, patterns) in &of.topology.sinks {
            for pattern in patterns {
                let fits = |one: &Collection| one.component.problem(pattern).is_none();
                let meant = collections.iter().find_map(|one| {
                    let meant = one.component.meant(pattern);
                    meant.or_else(|| one.component.misspelt(pattern))
                });
                let remedy = match meant {
                    Some(meant) => format!("did you mean {meant}?"),
                    None if collections.iter().any(fits) => continue,
                    None => {
                        "correct it, unless its collection is yet to come: <namespace>.<name>.<label>"
                            .into()
                    }
                };
                self.warn(
                    &format!("sink {}", sink),
                    format!("{pattern:?} fits no label of any component here"),
                    remedy,
                );
            }
        }
    }
}

const ASK_AGAIN: &str = "if it is a missing privilege, grant it; otherwise try again";
