//! The options of `init --from`.
//!
//! They describe a trigger that copies each insert into an existing SQL table to the outbox. A
//! `Field` is a column that Debezium's outbox event router expects in such a table: `type` is the
//! event's name, and `aggregateid` is its key.

use clap::{Args, ValueEnum};
use toa_outbox_core::{
    error::Result,
    model::{
        event::source_record::{CONTENT_TYPE, is_reserved},
        json,
        payload::check_content_type,
    },
    store::copy_trigger::{CopyTrigger, Header, Identifier, PayloadFormat, SourceTable},
};
use toa_outbox_relay::admin::invalid_arg;

use crate::app::config::Config;

/// Characters with a meaning in an SQL literal, or in the PostgreSQL code that generates one.
const SQL_SYNTAX: [char; 4] = ['\'', '\\', '$', '%'];

/// A function of PostgreSQL takes at most 100 arguments, and each header needs two.
const MAX_HEADERS: usize = 48;

/// The types of MySQL whose values are not simply copied as text.
const DECLARED_TYPES: [&str; 10] = [
    "timestamp",
    "datetime",
    "date",
    "time",
    "json",
    "bit",
    "int",
    "bigint",
    "decimal",
    "double",
];

/// The warning of `--print`.
const UNCHECKED_TYPES: &str = "--print cannot see the types of the columns; to learn where \
    messages would differ from Debezium's, run the command without it on a test database. On MySQL \
    and MariaDB, declare each column that is not text, binary or a plain integer with --column-type, or \
    it is sent as the writer's session prints it";

#[derive(Args)]
#[command(next_help_heading = "Existing outbox tables")]
pub(super) struct FromTable {
    /// Also install a trigger that copies each insert into this SQL table to the outbox, so that
    /// the application need not change. Give it as TABLE or SCHEMA.TABLE. Quote a name that has
    /// special characters, as in '"cap.published"'
    #[arg(long = "from", value_name = "TABLE", conflicts_with_all = ["migration", "shard"])]
    pub(super) source: Option<SourceTable>,
    /// Read a field from another column, or omit it with `none`. The fields and default columns
    /// are Debezium's: id, aggregatetype, aggregateid (the key), type (the event name) and
    /// payload. The first four also become headers
    #[arg(long = "column", value_name = "FIELD=COLUMN", requires = "source")]
    #[arg(value_delimiter = ',', value_parser = parse_column)]
    columns: Vec<(Field, Option<Identifier>)>,
    /// Also copy this column to a header. The header content-type sets the content type
    #[arg(long = "header", value_name = "[NAME=]COLUMN", requires = "source")]
    #[arg(value_delimiter = ',', value_parser = parse_header)]
    headers: Vec<(Identifier, Identifier)>,
    /// Also copy each member of the JSON object in this column to a header
    #[arg(long, value_name = "COLUMN", requires = "source")]
    headers_from: Option<Identifier>,
    /// Hold each event until the time in this column. A time without a zone is in UTC
    #[arg(long, value_name = "COLUMN", requires = "source")]
    not_before: Option<Identifier>,
    /// With --print for MySQL and MariaDB, the type of a column, such as created_at=timestamp
    #[arg(long = "column-type", value_name = "COLUMN=TYPE", requires_all = ["source", "print"])]
    #[arg(value_delimiter = ',', value_parser = parse_column_type)]
    types: Vec<(Identifier, String)>,
    /// Copy payloads of empty or blank text as null, which a Kafka sink with `tombstones` sends as
    /// a tombstone, like Debezium's route.tombstone.on.empty.payload
    #[arg(long, requires = "source")]
    empty_as_null: bool,
    /// Copy payloads byte for byte, as binary payloads of this type [default: JSON stays JSON]
    #[arg(long, value_name = "TYPE", requires = "source", value_parser = parse_content_type)]
    content_type: Option<String>,
    /// Copy payloads as JSON strings, like Kafka Connect's JsonConverter
    #[arg(long, requires = "source", conflicts_with = "content_type")]
    quote: bool,
    /// With --quote, wrap payloads in an envelope with this Kafka Connect schema
    #[arg(long, value_name = "JSON", requires = "quote", value_parser = parse_schema)]
    envelope: Option<String>,
    /// Also copy the existing rows that match this SQL condition, such as 'sent_at IS NULL' or
    /// 'true'. Repeating the same condition does not copy them again
    #[arg(long, value_name = "CONDITION", requires_all = ["source", "order_by"])]
    unsent: Option<String>,
    /// With --unsent, the columns that sort these rows from oldest to newest, such as created_at
    #[arg(
        long,
        value_name = "COLUMN",
        requires = "unsent",
        value_delimiter = ','
    )]
    order_by: Vec<Identifier>,
    /// Only remove the trigger. The outbox keeps its events
    #[arg(long, requires = "source")]
    pub(super) remove: bool,
}

/// A column of the table that Debezium's outbox event router expects by default.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
#[value(rename_all = "lower")]
enum Field {
    Id,
    AggregateType,
    AggregateId,
    Type,
    Payload,
}

impl Field {
    fn name(self) -> Option<Identifier> {
        self.to_possible_value()?.get_name().parse().ok()
    }
}

impl FromTable {
    /// Returns the trigger that the options describe, or `None` without `--from`.
    pub(super) fn trigger(&self) -> Result<Option<CopyTrigger>> {
        let Some(source) = self.source.clone() else {
            return Ok(None);
        };

        let headers = self.headers()?;
        let no_payload = || invalid_arg("--column", "payload=none", "an event needs a payload");
        // `--content-type` copies the payload's bytes. `--quote` sends it as a JSON string, like
        // Kafka Connect, and inside Connect's schema envelope if `envelope` is set. By default,
        // text that is JSON stays JSON, and anything else becomes a binary payload.
        let format = match self.content_type.clone() {
            Some(content_type) => PayloadFormat::Binary { content_type },
            None if self.quote => PayloadFormat::Quoted {
                schema: self.envelope.clone(),
            },
            None => PayloadFormat::Detect,
        };

        let trigger = CopyTrigger {
            source,
            name: self.column(Field::Type),
            key: self.column(Field::AggregateId),
            payload: self.column(Field::Payload).ok_or_else(no_payload)?,
            format,
            is_empty_null: self.empty_as_null,
            headers,
            headers_from: self.headers_from.clone(),
            not_before: self.not_before.clone(),
            types: self.types.clone(),
            // The rows that already exist are copied too if they meet the SQL condition `unsent`,
            // sorted by the columns `order_by`.
            unsent: self.unsent.clone(),
            order_by: self.order_by.clone(),
        };

        // A `--column-type` for a column that the trigger does not read is probably a typo.
        let mapped = trigger.columns();
        if let Some((column, _)) = self
            .types
            .iter()
            .find(|(column, _)| !mapped.contains(&column))
        {
            let expected = "expected a column that is copied, spelled as in the other options";
            return Err(invalid_arg("--column-type", column.as_str(), expected));
        }
        Ok(Some(trigger))
    }

    /// Returns the column that `field` is read from, or `None` if it is omitted.
    fn column(&self, field: Field) -> Option<Identifier> {
        match self.columns.iter().rfind(|(other, _)| *other == field) {
            Some((_, column)) => column.clone(),
            None => field.name(),
        }
    }

    /// Returns the headers for Debezium's fields, and then those of `--header`. A later header
    /// replaces an earlier one of the same name.
    ///
    /// Each header copies one column into the event, where a sink's templates can read it.
    /// `is_in_record` says that Debezium would send it as a header of its Kafka record, and
    /// `is_key` that templates read the record's key from it.
    fn headers(&self) -> Result<Vec<Header>> {
        let mut headers: Vec<_> = [
            Field::Id,
            Field::AggregateType,
            Field::AggregateId,
            Field::Type,
        ]
        .into_iter()
        .filter_map(|field| {
            Some(Header {
                name: field.name()?,
                // `--column FIELD=none` omits the field, and so its header.
                column: self.column(field)?,
                // Of these fields, Debezium sends only the id as a header.
                is_in_record: field == Field::Id,
                is_key: field == Field::AggregateId,
            })
        })
        .collect();

        for (name, column) in &self.headers {
            // Names are case-sensitive, except that all spellings of `content-type` are one header.
            let is_replaced = |header: &mut Header| {
                header.name == *name || (is_content_type(&header.name) && is_content_type(name))
            };
            let replaced = headers.extract_if(.., is_replaced).last();
            // A header that replaces the key's header with the same column still holds the key.
            headers.push(Header {
                name: name.clone(),
                column: column.clone(),
                is_in_record: true,
                is_key: replaced.is_some_and(|header| header.is_key && header.column == *column),
            });
        }

        // The trigger passes all headers to one function, and PostgreSQL limits its arguments.
        if headers.len() > MAX_HEADERS {
            let expected = format!(
                "expected at most {MAX_HEADERS} headers; put more in a column for --headers-from"
            );
            return Err(invalid_arg("--header", "", expected));
        }
        Ok(headers)
    }

    /// Returns a warning for each `--header` that a sink would not forward. If the statements are
    /// only printed, also warns that the column types were not checked.
    pub(super) fn warnings(&self, config: &Config, statements: Statements) -> Vec<String> {
        let mut warnings = Vec::new();
        // No trigger is being installed.
        if self.source.is_none() || self.remove {
            return warnings;
        }

        // `content-type` sets the event's content type, and is not forwarded as a header.
        for (name, _) in self
            .headers
            .iter()
            .filter(|(name, _)| !is_content_type(name))
        {
            let name = name.as_str();
            let configured = config
                .sinks
                .iter()
                .find(|sink| !sink.target.forwards_header(name))
                .map(|sink| format!("sink {}", sink.name));
            // Also name the kinds of sink that reserve this header, even if none is configured
            // here.
            let sinks = dropping_sinks(name)
                .into_iter()
                .chain(configured.as_deref());
            warnings.extend(sinks.map(|sink| {
                format!(
                    "the header {name} is not forwarded by {sink}; if it is needed there, choose \
                     another name, or set it with a template in the sink's `headers`"
                )
            }));
        }

        if statements == Statements::Printed {
            warnings.push(UNCHECKED_TYPES.into());
        }
        warnings
    }
}

fn is_content_type(name: &Identifier) -> bool {
    name.as_str().eq_ignore_ascii_case(CONTENT_TYPE)
}

/// Describes the sinks to which a header means something, so that an event may not set it. They are
/// often not configured yet, or not where `init` runs.
fn dropping_sinks(name: &str) -> Option<&'static str> {
    let lowercase = name.to_ascii_lowercase();
    if lowercase.starts_with("nats-") {
        Some("NATS sinks")
    } else if matches!(name, "CC" | "BCC") || name.starts_with("x-amqp-1.0-") {
        Some("RabbitMQ sinks")
    } else if lowercase.starts_with("ce-") || lowercase.starts_with("ce_") {
        Some("sinks with `cloud_events`")
    } else {
        None
    }
}

/// What `init` does with the statements that install a trigger.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Statements {
    Executed,
    Printed,
}

fn parse_column(text: &str) -> Result<(Field, Option<Identifier>), &'static str> {
    let expected = "expected FIELD=COLUMN, where FIELD is id, aggregatetype, aggregateid, type or \
                    payload; for other columns, use --header";
    let (field, column) = text.split_once('=').ok_or(expected)?;
    let ignore_case = true;
    let field = Field::from_str(field, ignore_case).map_err(|_| expected)?;
    let column = if column == "none" {
        None
    } else {
        Some(column.parse()?)
    };
    Ok((field, column))
}

fn parse_header(text: &str) -> Result<(Identifier, Identifier), &'static str> {
    let (name, column) = match (text.parse::<Identifier>(), text.split_once('=')) {
        (Ok(column), _) => (column.clone(), column),
        // The name is not one of SQL, so it needs no quotes.
        (_, Some((name, column))) => {
            let name = name.parse().or_else(|_| Identifier::new(name))?;
            (name, column.parse()?)
        }
        (Err(expected), None) => return Err(expected),
    };

    if is_reserved(name.as_str()) {
        return Err("the relay sets this header itself; choose another name with NAME=COLUMN");
    }
    Ok((name, column))
}

fn parse_column_type(text: &str) -> Result<(Identifier, String), String> {
    let (column, kind) = text.rsplit_once('=').unwrap_or((text, ""));
    let kind = kind.to_lowercase();
    if !DECLARED_TYPES.contains(&&*kind) {
        let types = DECLARED_TYPES.join(", ");
        return Err(format!(
            "expected COLUMN=TYPE, where TYPE is one of {types}"
        ));
    }

    Ok((column.parse()?, kind))
}

fn parse_content_type(text: &str) -> Result<String, String> {
    check_content_type(text)?;
    as_literal(text)
}

fn parse_schema(text: &str) -> Result<String, String> {
    let expected = r#"expected a schema such as {"type":"string","optional":true}"#;
    json::validate(text).map_err(|_| expected)?;
    as_literal(text)
}

fn as_literal(text: &str) -> Result<String, String> {
    if text.contains(SQL_SYNTAX) {
        return Err(r"expected none of the characters ' \ $ %".into());
    }
    Ok(text.to_owned())
}
