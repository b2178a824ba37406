//! The expressions that turn a row of the source into a row of the outbox.
//!
//! They run in the application's insert, so they must accept any value. And `init --print` does not
//! connect, so they must accept a column of any type.

use crate::{
    model::row::{MAX_KEY_LEN, MAX_NAME_LEN},
    store::{
        copy_trigger::{CopyTrigger, Identifier, PayloadFormat},
        sql::{
            dialect::Dialect,
            schema::{columns::MAYBE_JSON, section::not_in_name},
        },
    },
};

/// In the order of [`Values::list`].
pub(super) const COLUMNS: &str = "name, msg_key, headers, payload, content_type, payload_bytes";

/// The name of an event whose row has none.
const DEFAULT_NAME: &str = "event";

const OCTET_STREAM: &str = "application/octet-stream";

/// MySQL's `json_valid` fails on more levels, instead of returning false.
const MYSQL_MAX_DEPTH: usize = 100;

/// Returns the select list for PostgreSQL's variables `field_texts` and `field_is_binary`.
pub(super) fn postgres_fields(trigger: &CopyTrigger) -> String {
    let (mut texts, mut flags) = (Vec::new(), Vec::new());
    for column in trigger.columns() {
        // `coalesce` resolves a domain to its base type.
        let kind = format!("pg_catalog.pg_typeof(coalesce(\"{column}\", NULL))");
        // Not a cast: the source's owner can define one, and it would run as the trigger's owner.
        let text = format!("pg_catalog.concat(\"{column}\")");
        texts.push(format!(
            "CASE WHEN pg_catalog.num_nulls(\"{column}\") = 1 THEN NULL \
             WHEN {kind} = 'boolean'::regtype THEN ({text} = 't')::text \
             WHEN {kind} = 'character'::regtype THEN pg_catalog.rtrim({text}) ELSE {text} END"
        ));
        flags.push(format!("{kind} = 'bytea'::regtype"));
    }
    format!("ARRAY[{}], ARRAY[{}]", texts.join(", "), flags.join(", "))
}

pub(super) struct Values<'a> {
    pub(super) dialect: Dialect,
    pub(super) trigger: &'a CopyTrigger,
    /// `NEW`, or the quoted name of the source. PostgreSQL uses [`postgres_fields`] instead.
    pub(super) row: &'a str,
}

impl Values<'_> {
    pub(super) fn list(&self) -> Vec<String> {
        let mut values = vec![self.name(), self.key(), self.headers()];
        values.extend(self.content());
        values
    }

    /// Returns the expression whose failure leaves PostgreSQL's variable `is_json` false.
    pub(super) fn parse(&self) -> String {
        match self.trigger.format {
            PayloadFormat::Detect => format!("{}::json", self.text(&self.trigger.payload)),
            PayloadFormat::Binary { .. } | PayloadFormat::Quoted { .. } => "NULL".into(),
        }
    }

    /// Replaces what [`event_name_error`](crate::model::row::event_name_error) would refuse.
    fn name(&self) -> String {
        let Some(column) = &self.trigger.name else {
            return format!("'{DEFAULT_NAME}'");
        };
        let name = format!("substr({}, 1, {MAX_NAME_LEN})", self.label(column));
        let forbidden = not_in_name(self.dialect);
        let name = match self.dialect {
            Dialect::Postgres => {
                format!("regexp_replace({name} COLLATE \"C\", {forbidden}, '_', 'g')")
            }
            Dialect::MySql => format!("regexp_replace({name}, {forbidden}, '_')"),
            // It has no regular expressions, and cannot nest one call for each character.
            Dialect::Sqlite => format!(
                "(WITH RECURSIVE cleaned(name, rest) AS (SELECT {name}, {forbidden} \
                 UNION ALL SELECT replace(name, substr(rest, 1, 1), '_'), substr(rest, 2) \
                 FROM cleaned WHERE rest <> '') SELECT name FROM cleaned WHERE rest = '')"
            ),
        };
        format!("coalesce(nullif({name}, ''), '{DEFAULT_NAME}')")
    }

    /// An empty key becomes null, and one that is too long a substitute.
    fn key(&self) -> String {
        let Some(column) = &self.trigger.key else {
            return "NULL".into();
        };
        let key = self.label(column);
        let bytes = self.utf8(&key);
        let substitute = match self.dialect {
            Dialect::Postgres => format!("encode(sha256({bytes}), 'hex')"),
            Dialect::MySql => format!("sha2({key}, 256)"),
            // It has no hash function. A character has up to 4 bytes.
            Dialect::Sqlite => format!("substr({key}, 1, 31) || substr({key}, -31)"),
        };
        format!(
            "CASE WHEN length({bytes}) > {MAX_KEY_LEN} THEN {substitute} \
             WHEN length({bytes}) > 0 THEN {key} END"
        )
    }

    fn headers(&self) -> String {
        let headers = self.trigger.headers.iter();
        let pairs = headers.map(|(name, column)| format!("'{name}', {}", self.label(column)));
        let function = match self.dialect {
            Dialect::Postgres => "json_build_object",
            Dialect::MySql | Dialect::Sqlite => "json_object",
        };
        format!("{function}({})", Vec::from_iter(pairs).join(", "))
    }

    /// Returns `payload`, `content_type` and `payload_bytes`.
    fn content(&self) -> [String; 3] {
        let column = &self.trigger.payload;
        let (value, text) = (self.value(column), self.text(column));
        let is_binary = self.is_binary(column);
        // The condition for a payload that goes into `payload`, its JSON, and the content type.
        let (is_json, json, content_type) = match &self.trigger.format {
            PayloadFormat::Detect => (
                format!(
                    "CASE WHEN {is_binary} THEN false ELSE {} END",
                    self.is_json(&text)
                ),
                format!("coalesce({text}, 'null')"),
                format!("CASE WHEN {is_binary} THEN '{OCTET_STREAM}' ELSE '{MAYBE_JSON}' END"),
            ),
            PayloadFormat::Binary { content_type } => {
                ("false".into(), "'null'".into(), format!("'{content_type}'"))
            }
            PayloadFormat::Quoted { schema } => (
                format!("NOT ({is_binary})"),
                self.quote(&text, schema.as_deref()),
                format!("CASE WHEN {is_binary} THEN '{OCTET_STREAM}' END"),
            ),
        };
        let is_json = format!("{value} IS NULL OR {is_json}");
        let raw = match self.dialect {
            Dialect::Postgres => format!("{text}::bytea"),
            Dialect::MySql => format!("CAST({value} AS binary)"),
            Dialect::Sqlite => value,
        };
        let payload = format!("CASE WHEN {is_json} THEN {json} END");
        [
            self.dialect.cast(&payload, "json"),
            content_type,
            format!(
                "CASE WHEN {is_json} THEN NULL WHEN {is_binary} THEN {raw} ELSE {} END",
                self.utf8(&text)
            ),
        ]
    }

    /// Returns a condition under which the column `payload` is sure to accept `text`.
    fn is_json(&self, text: &str) -> String {
        match self.dialect {
            Dialect::Postgres => "is_json".into(),
            Dialect::MySql => format!(
                "IF(length({text}) - length(replace(replace({text}, '[', ''), '{{', '')) \
                 < {MYSQL_MAX_DEPTH}, json_valid({text}), false)"
            ),
            Dialect::Sqlite => format!("json_valid({text})"),
        }
    }

    fn quote(&self, text: &str, schema: Option<&str>) -> String {
        let function = match self.dialect {
            Dialect::Postgres => "to_json",
            Dialect::MySql | Dialect::Sqlite => "json_quote",
        };
        let string = self.dialect.cast(&format!("{function}({text})"), "text");
        let string = format!("coalesce({string}, 'null')");
        let Some(schema) = schema else {
            return string;
        };
        let parts = [
            &format!(r#"'{{"schema":{schema},"payload":'"#),
            &string,
            "'}'",
        ];
        match self.dialect {
            Dialect::MySql => format!("concat({})", parts.join(", ")),
            Dialect::Postgres | Dialect::Sqlite => parts.join(" || "),
        }
    }

    fn value(&self, column: &Identifier) -> String {
        match self.dialect {
            Dialect::Postgres => format!("field_texts[{}]", self.position(column)),
            Dialect::MySql | Dialect::Sqlite => {
                format!("{}.{}", self.row, self.dialect.quote(column.as_str()))
            }
        }
    }

    /// Starts at 1.
    fn position(&self, column: &Identifier) -> usize {
        self.trigger.columns().partition_point(|it| *it <= column)
    }

    fn is_binary(&self, column: &Identifier) -> String {
        let value = self.value(column);
        match self.dialect {
            Dialect::Postgres => format!("field_is_binary[{}]", self.position(column)),
            // Without `concat`, numbers and dates are binary too.
            Dialect::MySql => format!("charset(concat({value})) = 'binary'"),
            Dialect::Sqlite => format!("typeof({value}) = 'blob'"),
        }
    }

    /// On MySQL, evaluating this fails for a binary column.
    fn text(&self, column: &Identifier) -> String {
        let value = self.value(column);
        match self.dialect {
            Dialect::Postgres => value,
            Dialect::MySql => format!("CONVERT({value} USING utf8mb4)"),
            // Unlike a cast, this keeps `json_object` from embedding the value as JSON.
            Dialect::Sqlite => format!("({value} || '')"),
        }
    }

    /// Like [`text`](Self::text), but formats 16 bytes as a UUID and other bytes in hexadecimal.
    fn label(&self, column: &Identifier) -> String {
        let (value, text) = (self.value(column), self.text(column));
        let hex = match self.dialect {
            Dialect::Postgres => format!("encode({text}::bytea, 'hex')"),
            Dialect::MySql => format!("CONVERT(lower(hex({value})) USING utf8mb4)"),
            Dialect::Sqlite => format!("lower(hex({value}))"),
        };
        let uuid = match self.dialect {
            Dialect::Postgres => format!("{hex}::uuid::text"),
            Dialect::MySql => [9, 14, 19, 24].iter().fold(hex.clone(), |text, position| {
                format!("insert({text}, {position}, 0, '-')")
            }),
            Dialect::Sqlite => ["1, 8", "9, 4", "13, 4", "17, 4", "21"]
                .map(|range| format!("substr({hex}, {range})"))
                .join(" || '-' || "),
        };
        format!(
            "CASE WHEN {value} IS NULL OR NOT ({}) THEN {text} WHEN length({hex}) = 32 THEN {uuid} \
             ELSE {hex} END",
            self.is_binary(column)
        )
    }

    fn utf8(&self, text: &str) -> String {
        match self.dialect {
            // In a `SQL_ASCII` database, a conversion would only reject invalid text.
            Dialect::Postgres => format!(
                "convert_to({text}, CASE getdatabaseencoding() WHEN 'SQL_ASCII' THEN 'SQL_ASCII' \
                 ELSE 'UTF8' END)"
            ),
            Dialect::MySql => format!("CAST({text} AS binary)"),
            Dialect::Sqlite => format!("CAST({text} AS blob)"),
        }
    }
}
