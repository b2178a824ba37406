//! Triggers that copy the inserts into an application's own outbox table, the *source*, to ours.
//!
//! Polling the source cannot work, because many writers delete the row in the same transaction.

use std::{fmt, str::FromStr};

use async_trait::async_trait;

use crate::error::Result;

/// The name of a schema, table, column or header.
///
/// Only its quotes need escaping in SQL. It has nothing that is special in a string on MySQL, in
/// PostgreSQL's `format` and dollar quotes, or in our templates.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Identifier(String);

const EXPECTED_NAME: &str = "expected a name of letters, digits, `_` and `-`, or any other name in \
    double quotes or backticks";

impl Identifier {
    /// Takes the name as it is, without quotes.
    pub fn new(name: &str) -> Result<Self, &'static str> {
        let is_special = |c: char| c.is_control() || r"\%{}".contains(c);
        if !(1..=64).contains(&name.chars().count())
            || name.contains(is_special)
            || name.matches('$').count() > 1
        {
            return Err(
                "expected a name of 1 to 64 characters, without \\ % { }, control characters or a \
                 second $",
            );
        }
        Ok(Self(name.into()))
    }

    /// Parses the name at the start of `text`, and returns what follows it.
    ///
    /// As in SQL, a quote within a quoted name is doubled. Both kinds work on every database.
    fn parse_prefix(text: &str) -> Result<(Self, &str), &'static str> {
        let Some(quote) = text.chars().next().filter(|c| matches!(c, '"' | '`')) else {
            let end = text.find(|c| !is_plain(c)).unwrap_or(text.len());
            let (name, rest) = text.split_at(end);
            return Ok((Self::new(name).map_err(|_| EXPECTED_NAME)?, rest));
        };

        // A doubled quote ends one quoted part and starts the next.
        let mut parts = Vec::new();
        let mut rest = text;
        while let Some(quoted) = rest.strip_prefix(quote) {
            let (part, after) = quoted.split_once(quote).ok_or("expected a closing quote")?;
            parts.push(part);
            rest = after;
        }
        Ok((Self::new(&parts.join(&quote.to_string()))?, rest))
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// Returns `true` if the character needs no quotes in an argument.
fn is_plain(c: char) -> bool {
    c.is_alphanumeric() || "_- $".contains(c)
}

impl FromStr for Identifier {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match Self::parse_prefix(text)? {
            (name, "") => Ok(name),
            _ => Err(EXPECTED_NAME),
        }
    }
}

/// The inverse of parsing.
impl fmt::Display for Identifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.chars().all(is_plain) {
            return f.write_str(&self.0);
        }
        write!(f, "\"{}\"", self.0.replace('"', "\"\""))
    }
}

#[derive(Clone, Debug)]
pub struct SourceTable {
    /// Defaults to the schema of the outbox.
    pub schema: Option<Identifier>,
    pub table: Identifier,
}

impl FromStr for SourceTable {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (first, rest) = Identifier::parse_prefix(text)?;
        let (schema, table) = match rest.strip_prefix('.') {
            Some(table) => (Some(first), table),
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
#[derive(Clone)]
pub struct CopyTrigger {
    pub source: SourceTable,
    /// The column of the event name.
    pub name: Option<Identifier>,
    pub key: Option<Identifier>,
    pub payload: Identifier,
    pub format: PayloadFormat,
    /// Whether a payload that is null or blank text becomes a plain null, in any `format`.
    pub is_empty_null: bool,
    pub headers: Vec<Header>,
    /// A column with a JSON object of further headers.
    pub headers_from: Option<Identifier>,
    /// The column of the time at which the row is due.
    pub not_before: Option<Identifier>,
    /// The types of columns, which MySQL's triggers cannot look up. They need no escaping in SQL.
    pub types: Vec<(Identifier, String)>,
    /// An SQL condition for the existing rows that are copied too.
    pub unsent: Option<String>,
    /// The columns by which those rows are sorted.
    pub order_by: Vec<Identifier>,
}

impl CopyTrigger {
    /// Returns each column that the trigger reads, once.
    pub fn columns(&self) -> Vec<&Identifier> {
        let mut columns: Vec<_> = self.headers.iter().map(|header| &header.column).collect();
        let optional = [&self.name, &self.key, &self.headers_from, &self.not_before];
        columns.extend(optional.into_iter().flatten());
        columns.push(&self.payload);

        columns.sort();
        columns.dedup();
        columns
    }

    pub fn type_of(&self, column: &Identifier) -> Option<&str> {
        let found = self.types.iter().rfind(|(name, _)| name == column);
        found.map(|(_, kind)| &**kind)
    }
}

#[derive(Clone)]
pub struct Header {
    pub name: Identifier,
    pub column: Identifier,
    /// `false` if the header only serves templates, and Debezium would not send it.
    pub is_in_record: bool,
    /// Whether templates read the record's key from this header.
    pub is_key: bool,
}

/// What becomes of a payload. Its texts must need no escaping in SQL.
#[derive(Clone)]
pub enum PayloadFormat {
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

pub struct Installed {
    pub trigger: String,
    /// The MySQL account that the trigger runs as.
    pub definer: Option<String>,
    /// How messages differ from what the user may expect, given the types of the columns.
    pub warnings: Vec<String>,
}

#[async_trait]
pub trait CopyTriggers: Send + Sync {
    /// Fails unless the source is a table with the columns that `trigger` needs. Changes nothing.
    async fn check_source(&self, trigger: &CopyTrigger) -> Result<()>;

    /// Creates or replaces the source's trigger, and copies the unsent rows under the same lock,
    /// unless the trigger is in place and the last copy had the same condition.
    async fn install(&self, trigger: &CopyTrigger, outbox: &str) -> Result<Installed>;

    /// Returns `false` if the source had no trigger.
    async fn remove(&self, source: &SourceTable) -> Result<bool>;
}
