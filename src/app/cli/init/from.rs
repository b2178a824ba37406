//! The options of `init --from`.

use clap::{Args, ValueEnum};

use crate::{
    admin::invalid_arg,
    error::Error,
    model::{json, payload::check_content_type},
    store::copy_trigger::{CopyTrigger, Identifier, PayloadFormat, SourceTable},
};

/// Characters with a meaning in an SQL literal, or in the PostgreSQL code that generates one.
const SQL_SYNTAX: [char; 4] = ['\'', '\\', '$', '%'];

#[derive(Args)]
#[command(next_help_heading = "Existing outbox tables")]
pub(super) struct FromTable {
    /// Also install a trigger that copies each insert into this SQL table to the outbox, so that
    /// the application need not change. Give it as TABLE or SCHEMA.TABLE
    #[arg(long = "from", value_name = "TABLE", conflicts_with_all = ["migration", "shard"])]
    pub(super) source: Option<SourceTable>,
    /// Read a field from another column, or omit it with `none`. The fields and default columns
    /// are Debezium's: id, aggregatetype, aggregateid (the key), type (the event name) and
    /// payload. The first four also become headers
    #[arg(long = "column", value_name = "FIELD=COLUMN", requires = "source")]
    #[arg(value_delimiter = ',', value_parser = parse_column)]
    columns: Vec<(Field, Option<Identifier>)>,
    /// Also copy this column to a header
    #[arg(long = "header", value_name = "[NAME=]COLUMN", requires = "source")]
    #[arg(value_delimiter = ',', value_parser = parse_header)]
    headers: Vec<(Identifier, Identifier)>,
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
    pub(super) fn trigger(&self) -> Result<Option<CopyTrigger>, Error> {
        let Some(source) = self.source.clone() else {
            return Ok(None);
        };
        let column = |field: Field| match self.columns.iter().rfind(|it| it.0 == field) {
            Some((_, column)) => column.clone(),
            None => field.name(),
        };
        let no_payload = || invalid_arg("--column", "payload=none", "an event needs a payload");
        let fields = [
            Field::Id,
            Field::AggregateType,
            Field::AggregateId,
            Field::Type,
        ];
        let mut headers = Vec::from_iter(fields.iter().filter_map(|&it| it.name().zip(column(it))));
        for header in &self.headers {
            headers.retain(|(name, _)| *name != header.0);
            headers.push(header.clone());
        }
        let format = match self.content_type.clone() {
            Some(content_type) => PayloadFormat::Binary { content_type },
            None if self.quote => PayloadFormat::Quoted {
                schema: self.envelope.clone(),
            },
            None => PayloadFormat::Detect,
        };
        Ok(Some(CopyTrigger {
            source,
            name: column(Field::Type),
            key: column(Field::AggregateId),
            payload: column(Field::Payload).ok_or_else(no_payload)?,
            format,
            headers,
            unsent: self.unsent.clone(),
            order_by: self.order_by.clone(),
        }))
    }
}

fn parse_column(text: &str) -> Result<(Field, Option<Identifier>), &'static str> {
    let expected = "expected FIELD=COLUMN, where FIELD is id, aggregatetype, aggregateid, type or \
                    payload; for other columns, use --header";
    let (field, column) = text.split_once('=').ok_or(expected)?;
    let field = Field::from_str(field, true).map_err(|_| expected)?;
    Ok((
        field,
        (column != "none").then(|| column.parse()).transpose()?,
    ))
}

fn parse_header(text: &str) -> Result<(Identifier, Identifier), &'static str> {
    let (name, column) = text.split_once('=').unwrap_or((text, text));
    Ok((name.parse()?, column.parse()?))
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
