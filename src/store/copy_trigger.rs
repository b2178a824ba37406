//! Triggers that copy the inserts into an application's own outbox table, the *source*, to ours.
//!
//! Polling the source cannot work, because many writers delete the row in the same transaction.

use std::{fmt, str::FromStr};

use async_trait::async_trait;

use crate::error::Result;

/// The name of a schema, table, column or header. It needs no escaping within SQL quotes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Identifier(String);

impl FromStr for Identifier {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let is_allowed = |c: char| c.is_alphanumeric() || "_- ".contains(c);
        if text.is_empty() || text.chars().count() > 64 || !text.chars().all(is_allowed) {
            return Err("expected a name of up to 64 letters, digits, `_` and `-`, without quotes");
        }
        Ok(Self(text.into()))
    }
}

impl Identifier {
    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Identifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[derive(Clone, Debug)]
pub(crate) struct SourceTable {
    /// Defaults to the schema of the outbox.
    pub(crate) schema: Option<Identifier>,
    pub(crate) table: Identifier,
}

impl FromStr for SourceTable {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (schema, table) = match text.split_once('.') {
            Some((schema, table)) => (Some(schema.parse()?), table),
            None => (None, text),
        };
        let table = table.parse()?;
        Ok(Self { schema, table })
    }
}

impl fmt::Display for SourceTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.schema {
            Some(schema) => write!(f, "{schema}.{}", self.table),
            None => self.table.fmt(f),
        }
    }
}

/// How a row of the source becomes an event.
pub(crate) struct CopyTrigger {
    pub(crate) source: SourceTable,
    /// The column of the event name.
    pub(crate) name: Option<Identifier>,
    pub(crate) key: Option<Identifier>,
    pub(crate) payload: Identifier,
    pub(crate) format: PayloadFormat,
    /// The name and the column of each header.
    pub(crate) headers: Vec<(Identifier, Identifier)>,
    /// An SQL condition for the existing rows that are copied too.
    pub(crate) unsent: Option<String>,
    /// The columns by which those rows are sorted.
    pub(crate) order_by: Vec<Identifier>,
}

impl CopyTrigger {
    /// Returns each column that the trigger reads, once.
    pub(crate) fn columns(&self) -> Vec<&Identifier> {
        let headers = self.headers.iter().map(|(_, column)| column);
        let mut columns = Vec::from_iter(headers.chain(&self.name).chain(&self.key));
        columns.push(&self.payload);
        columns.sort();
        columns.dedup();
        columns
    }
}

/// What becomes of a payload. Its texts must need no escaping in SQL.
pub(crate) enum PayloadFormat {
    /// Text that is JSON becomes a JSON payload, and anything else a binary one.
    Detect,
    Binary {
        content_type: String,
    },
    /// Text becomes a JSON string, in Kafka Connect's envelope if there is a `schema`.
    Quoted {
        schema: Option<String>,
    },
}

pub(crate) struct Installed {
    pub(crate) trigger: String,
    /// The MySQL account that the trigger runs as.
    pub(crate) definer: Option<String>,
}

#[async_trait]
pub(crate) trait CopyTriggers: Send + Sync {
    /// Fails unless the source is a table with the columns that `trigger` needs. Changes nothing.
    async fn check_source(&self, trigger: &CopyTrigger) -> Result<()>;

    /// Creates or replaces the source's trigger, and copies the unsent rows under the same lock,
    /// unless the trigger is in place and the last copy had the same condition.
    async fn install(&self, trigger: &CopyTrigger, outbox: &str) -> Result<Installed>;

    /// Returns `false` if the source had no trigger.
    async fn remove(&self, source: &SourceTable) -> Result<bool>;
}
