//! The SQL expressions with which a trigger turns a row of the
//! [source](toa_outbox_core::store::copy_trigger) into a row of our outbox.
//!
//! They run in the application's insert, so they must accept any value. And `init --print` does not
//! connect, so they must accept a column of any type. They therefore copy values as text, which
//! the relay converts when it reads the row.

use toa_outbox_core::{
    model::{event::MAX_NAME_LEN, row::MAX_KEY_LEN},
    store::copy_trigger::{CopyTrigger, Identifier, PayloadFormat},
};

use crate::{
    column_type::{BINARY, ColumnType},
    connection::driver::list,
    dialect::Dialect,
    schema::{
        columns::{COPY_NOTES, MAYBE_JSON},
        section::not_in_name,
    },
};

/// In the order of [`Values::list`].
pub(super) const COLUMNS: &str =
    "name, msg_key, headers, payload, content_type, payload_bytes, not_before";

/// The name of an event whose row has none.
const DEFAULT_NAME: &str = "event";

const OCTET_STREAM: &str = "application/octet-stream";

/// MySQL's `json_valid` fails on more levels, instead of returning false.
const MYSQL_MAX_DEPTH: usize = 100;

/// The end of the year 9999, in Unix milliseconds.
const MAX_TIME: i64 = 253_402_300_799_999;

/// A row that is due within this many milliseconds is not scheduled. A column that defaults to the
/// current time may round it up, or get it from a clock that is slightly ahead.
const DUE_TOLERANCE: i64 = 1000;

/// Quotes a text without backslashes, whose meaning would depend on the session.
pub(super) fn literal(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}

/// Returns the select list for PostgreSQL's variables `field_texts` and `field_is_binary`.
pub(super) fn postgres_fields(trigger: &CopyTrigger) -> String {
    let mut texts = Vec::new();
    let mut flags = Vec::new();
    for column in trigger.columns() {
        let column = Dialect::Postgres.quote(column.as_str());
        // `coalesce` resolves a domain to its base type.
        let kind = format!("pg_catalog.pg_typeof(coalesce({column}, NULL))");
        // Not a cast: the source's owner can define one, and it would run as the trigger's owner.
        let text = format!("pg_catalog.concat({column})");

        texts.push(format!(
            "CASE WHEN pg_catalog.num_nulls({column}) = 1 THEN NULL \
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
        values.push(self.not_before());
        values
    }

    /// Returns the expression whose failure leaves PostgreSQL's variable `is_json` false.
    pub(super) fn parse(&self) -> String {
        match self.trigger.format {
            PayloadFormat::Detect => format!("{}::json", self.text(&self.trigger.payload)),
            PayloadFormat::Binary { .. } | PayloadFormat::Quoted { .. } => "NULL".into(),
        }
    }

    /// Returns the expression whose failure leaves PostgreSQL's variable `due` null.
    pub(super) fn postgres_due(&self) -> String {
        let Some(column) = &self.trigger.not_before else {
            return "NULL".into();
        };

        let text = self.text(column);
        format!(
            "CASE WHEN {text} ~ '^[0-9.]+(e[+][0-9]+)?$' THEN {} \
             ELSE extract(epoch FROM {text}::timestamptz) * 1000 END",
            unix_millis(&format!("{text}::numeric"))
        )
    }

    /// Returns the SQL expression for the row's `not_before` in Unix milliseconds, clamped to the
    /// range of valid times.
    ///
    /// A row that is already due gets null, because a scheduled row would bypass ordering.
    fn not_before(&self) -> String {
        let Some(column) = &self.trigger.not_before else {
            return "NULL".into();
        };

        let value = self.value(column);
        // A column that defaults to the current time may be slightly ahead, and still counts as
        // due.
        let now = format!("({} + {DUE_TOLERANCE})", self.dialect.now());

        let due = match (self.dialect, self.known_type(column)) {
            // The trigger's function has computed it into a variable.
            (Dialect::Postgres, _) => "due".into(),
            // A `timestamp` has a time zone. The date types below have none, and are read as UTC.
            (Dialect::MySql, Some(ColumnType::Instant(_))) => {
                format!("unix_timestamp({value}) * 1000")
            }
            // MySQL allows a zero year, month or day, but arithmetic on those fails in strict mode.
            (Dialect::MySql, Some(ColumnType::DateTime(_) | ColumnType::Date)) => format!(
                "IF({} REGEXP '^0000|-00', NULL, \
                 timestampdiff(MICROSECOND, '1970-01-01', {value}) / 1000)",
                self.text(column)
            ),
            // A Unix time, whose unit `unix_millis` infers from its magnitude.
            (Dialect::MySql, _) => unix_millis(&format!("greatest({value}, 0)")),
            // `julianday` reads text and small numbers as dates, and 2440587.5 is the Unix epoch in
            // Julian days. It returns null for any other value, which is then read as a Unix time.
            (Dialect::Sqlite, _) => {
                let due = format!(
                    "coalesce((julianday({value}) - 2440587.5) * 86400000, {})",
                    unix_millis(&format!("CAST({value} AS real)"))
                );
                return format!(
                    "nullif(CAST(round(min(max({due}, {now}), {MAX_TIME})) AS integer), {now})"
                );
            }
        };

        // Past times are raised to `now`, which `nullif` then turns into null.
        format!("nullif(least(greatest(ceil({due}), {now}), {MAX_TIME}), {now})")
    }

    /// Replaces what [`event_name_error`](toa_outbox_core::model::event::event_name_error) would
    /// refuse.
    fn name(&self) -> String {
        let Some(column) = &self.trigger.name else {
            return format!("'{DEFAULT_NAME}'");
        };

        let name = format!("substr({}, 1, {MAX_NAME_LEN})", self.readable_text(column));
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

        let key = self.readable_text(column);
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
        let headers = self
            .trigger
            .headers
            .iter()
            .map(|header| (header.name.as_str(), self.header(&header.column)));
        self.object(headers.chain([(COPY_NOTES, self.notes())]))
    }

    fn header(&self, column: &Identifier) -> String {
        if self.known_type(column) != Some(ColumnType::Instant(None)) {
            return self.readable_text(column);
        }

        // The text of MySQL's `timestamp` is in the writer's time zone. The check keeps inserts
        // working after the type of the column has changed.
        let value = self.value(column);
        let text = self.readable_text(column);
        format!(
            "IF(charset({value}) = 'binary' AND {text} REGEXP '^[1-9].{{9}} ', \
             CAST(unix_timestamp({value}) AS char CHARACTER SET utf8mb4), {text})"
        )
    }

    /// Returns the value of [`COPY_NOTES`].
    fn notes(&self) -> String {
        let trigger = self.trigger;
        let types = trigger
            .headers
            .iter()
            .filter(|header| header.is_in_record)
            .map(|header| (header.name.as_str(), self.type_name(&header.column)));
        let mut notes = vec![("types", self.object(types))];

        let pair = |first: String, column| {
            let function = self.json_function("array");
            let kind = self.type_name(column);
            format!("{function}({first}, {kind})")
        };
        if let Some(key) = trigger.headers.iter().find(|header| header.is_key) {
            notes.push(("key", pair(literal(key.name.as_str()), &key.column)));
        }
        if let Some(column) = &trigger.headers_from {
            notes.push(("headers", pair(self.readable_text(column), column)));
        }
        if self.known_type(&trigger.payload) == Some(ColumnType::Json) {
            notes.push(("payload", self.type_name(&trigger.payload)));
        }

        self.object(notes.into_iter())
    }

    fn object<'n>(&self, members: impl Iterator<Item = (&'n str, String)>) -> String {
        let members = members.map(|(name, value)| format!("{}, {value}", literal(name)));
        let members = members.collect::<Vec<_>>().join(", ");
        format!("{}({members})", self.json_function("object"))
    }

    fn json_function(&self, kind: &str) -> String {
        match self.dialect {
            Dialect::Postgres => format!("json_build_{kind}"),
            Dialect::MySql | Dialect::Sqlite => format!("json_{kind}"),
        }
    }

    /// Returns an expression for the name of the column's type.
    fn type_name(&self, column: &Identifier) -> String {
        let name = match self.dialect {
            Dialect::Postgres => format!("field_types[{}]", self.position(column)),
            Dialect::MySql => self.trigger.type_of(column).map_or("NULL".into(), literal),
            Dialect::Sqlite => "NULL".into(),
        };

        // MySQL takes a bit for binary.
        if self.known_type(column) == Some(ColumnType::Boolean) {
            return name;
        }

        let is_binary = self.is_binary(column);
        format!("CASE WHEN {is_binary} THEN '{BINARY}' ELSE {name} END")
    }

    /// Only MySQL's triggers depend on the types that they were installed for.
    fn known_type(&self, column: &Identifier) -> Option<ColumnType> {
        if self.dialect != Dialect::MySql {
            return None;
        }
        Some(ColumnType::parse(
            self.trigger.type_of(column)?,
            self.dialect,
        ))
    }

    /// Returns the SQL expressions for `payload`, `content_type` and `payload_bytes`. Exactly one
    /// of the first and the last is set, and a null value becomes the JSON `null`, inside Kafka
    /// Connect's envelope if the trigger adds one.
    fn content(&self) -> [String; 3] {
        let column = &self.trigger.payload;
        let value = self.value(column);
        let text = self.text(column);
        let is_binary = self.is_binary(column);

        // Three SQL expressions: whether the value goes into `payload` rather than `payload_bytes`,
        // the JSON to store there, and the content type. If `payload` is set, the relay ignores any
        // content type but `MAYBE_JSON`.
        let (is_json, mut json, content_type) = match &self.trigger.format {
            // Text that the database accepts as JSON goes into `payload`, and all else into
            // `payload_bytes`. The relay may disagree on what is valid JSON, so the content type
            // `MAYBE_JSON` tells it to parse the text and decide for itself.
            PayloadFormat::Detect => (
                format!(
                    "CASE WHEN {is_binary} THEN false ELSE {} END",
                    self.is_json(&text)
                ),
                format!("coalesce({text}, 'null')"),
                format!("CASE WHEN {is_binary} THEN '{OCTET_STREAM}' ELSE '{MAYBE_JSON}' END"),
            ),
            // Always bytes. The JSON is used only for a null or blank value.
            PayloadFormat::Binary { content_type } => {
                ("false".into(), "'null'".into(), format!("'{content_type}'"))
            }
            // Text becomes a JSON string, inside Kafka Connect's envelope if there is a schema.
            PayloadFormat::Quoted { schema } => (
                format!("NOT ({is_binary})"),
                self.quote(&text, schema.as_deref()),
                format!("CASE WHEN {is_binary} THEN '{OCTET_STREAM}' END"),
            ),
        };

        let mut is_json = format!("{value} IS NULL OR {is_json}");
        // With `--empty-as-null`, blank text becomes the JSON `null` too. Empty bytes do not.
        if self.trigger.is_empty_null {
            let is_blank = self.is_blank(&text);
            let is_empty =
                format!("{value} IS NULL OR CASE WHEN {is_binary} THEN false ELSE {is_blank} END");
            is_json = format!("{is_empty} OR {is_json}");
            json = format!("CASE WHEN {is_empty} THEN 'null' ELSE {json} END");
        }

        // The bytes of a binary column. PostgreSQL's trigger holds every column as text.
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

    /// Returns a condition that holds if Java's `trim` leaves nothing of `text`.
    fn is_blank(&self, text: &str) -> String {
        match self.dialect {
            Dialect::Postgres => format!("{text} COLLATE \"C\" !~ ('[^' || chr(1) || '- ]')"),
            Dialect::MySql => {
                let pattern = hex::encode(r"[^\x00-\x20]");
                format!("{text} NOT REGEXP CONVERT(x'{pattern}' USING utf8mb4)")
            }
            Dialect::Sqlite => format!("ltrim({text}, char({})) = ''", list(1..=b' ')),
        }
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

    /// Returns `text` as a JSON string, inside Kafka Connect's envelope if there is a `schema`.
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
        self.trigger
            .columns()
            .partition_point(|other| *other <= column)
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
    fn readable_text(&self, column: &Identifier) -> String {
        let value = self.value(column);
        let text = self.text(column);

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

/// Converts a Unix time in seconds, milliseconds or microseconds. In the other two units, each
/// would be before 1974 or after 5000.
fn unix_millis(number: &str) -> String {
    format!(
        "CASE WHEN {number} < 1e11 THEN {number} * 1000 \
         WHEN {number} < 1e15 THEN {number} ELSE {number} / 1000 END"
    )
}
