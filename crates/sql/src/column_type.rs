//! The types of the columns that `init --from` copies, and how Debezium formats their values.
//!
//! The reference is Debezium 3.6 with its default handling modes, and Kafka Connect's default
//! header converter. See <https://debezium.io/documentation/reference/stable/connectors/>.

use bson::{Binary, Bson, DateTime, spec::BinarySubtype};
use toa_outbox_core::model::{json, row::Date};

use super::dialect::Dialect;

/// What a trigger calls the type of any binary value.
pub(super) const BINARY: &str = "binary";

/// The digits of a microsecond.
const MAX_PRECISION: usize = 6;

const MICROS_PER_DAY: i64 = 86_400_000_000;

/// The longest `char` that is padded. Any writer can name a type, so this bounds how a row grows.
const MAX_PADDING: usize = 255;

/// Debezium's `infinity` and `-infinity`, in microseconds.
const INFINITY: i64 = 9_223_372_036_825_200_000;
const NEG_INFINITY: i64 = -9_223_372_036_832_400_000;

/// The digits after the seconds. `None` for as many as the text has, which on MySQL is all of them.
type Precision = Option<usize>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ColumnType {
    Text,
    /// PostgreSQL's `char(n)`.
    Padded(usize),
    /// MySQL's `json`, which the server prints with spaces.
    Json,
    Binary,
    Boolean,
    Integer,
    Decimal,
    Float,
    /// A point in time: PostgreSQL's `timestamptz` and MySQL's `timestamp`.
    Instant(Precision),
    /// A date and a time without a zone.
    DateTime(Precision),
    Date,
    Time(Precision),
    /// A type whose format we cannot reproduce. Its values are sent as the database prints them.
    /// Holds what Debezium sends instead, worded for a warning.
    Unmatched(&'static str),
}

impl ColumnType {
    /// Parses a type as the catalog spells it. A domain must be resolved to its base type.
    ///
    /// `Unmatched` is a type whose Debezium format we cannot reproduce. Its text completes a
    /// warning about what Debezium sends instead. A precision of `None` is taken from each value.
    pub(super) fn parse(name: &str, dialect: Dialect) -> Self {
        // Splits `timestamp(3) with time zone` into `timestamp`, `3` and ` with time zone`.
        let (start, rest) = name.split_once('(').unwrap_or((name, ""));
        let (modifier, end) = rest.split_once(')').unwrap_or_default();
        let size = modifier.parse().ok();
        let precision = size.or(Some(MAX_PRECISION));

        match &*format!("{start}{end}") {
            // MySQL prints JSON with spaces, which Debezium omits.
            "json" if dialect == Dialect::MySql => Self::Json,
            "text" | "tinytext" | "mediumtext" | "longtext" | "character varying" | "varchar"
            | "char" | "\"char\"" | "uuid" | "enum" | "set" | "json" | "jsonb" | "xml" | "inet"
            | "cidr" | "macaddr" | "int4range" | "int8range" => Self::Text,
            // An extension's type, so its name may be qualified by a schema.
            name if name.rsplit('.').next() == Some("citext") => Self::Text,
            // Any writer can name a type, so the limit bounds how much padding can grow a row.
            "character" if size.is_some_and(|len| len > MAX_PADDING) => {
                Self::Unmatched("it padded with spaces")
            }
            "character" => Self::Padded(size.unwrap_or(1)),
            BINARY | "bytea" | "varbinary" | "tinyblob" | "blob" | "mediumblob" | "longblob" => {
                Self::Binary
            }
            "boolean" => Self::Boolean,
            "bit" if size.is_none_or(|bits| bits == 1) => Self::Boolean,
            "tinyint" | "smallint" | "mediumint" | "int" | "integer" | "bigint" | "oid"
            | "year" => Self::Integer,
            // Without a fixed scale, Debezium sends the scale along with each value.
            "numeric" if modifier.is_empty() => Self::Unmatched("a structure"),
            // A negative scale, as in `numeric(5,-2)`, is left unmatched.
            "numeric" | "decimal" if !modifier.contains('-') => Self::Decimal,
            "real" | "double" | "double precision" => Self::Float,
            // The long names are PostgreSQL's. The short ones are MySQL's, whose `timestamp` is a
            // point in time.
            "timestamp with time zone" => Self::Instant(precision),
            "timestamp" => Self::Instant(None),
            "timestamp without time zone" => Self::DateTime(precision),
            "datetime" => Self::DateTime(None),
            "date" => Self::Date,
            "time without time zone" => Self::Time(precision),
            "time" => Self::Time(Some(MAX_PRECISION)),
            "float" => Self::Unmatched("more than six digits"),
            "interval" => Self::Unmatched("a number of microseconds"),
            "money" => Self::Unmatched("a plain number"),
            "time with time zone" => Self::Unmatched("the time in UTC"),
            "bit" | "bit varying" => Self::Unmatched("little-endian bytes"),
            name if name.ends_with("[]") => Self::Unmatched("a list in brackets"),
            _ => Self::Unmatched("another form, or nothing"),
        }
    }

    /// Returns `true` if Kafka Connect's `JsonConverter` makes a string of [`convert`]'s result.
    ///
    /// [`convert`]: Self::convert
    pub(super) fn is_json_string(self) -> bool {
        matches!(
            self,
            Self::Text | Self::Padded(_) | Self::Json | Self::Binary | Self::Instant(_)
        )
    }

    /// Converts the text that a trigger has stored to the value that Debezium would send. Returns
    /// `None` to keep the text, also if it is not valid for the type.
    pub(super) fn convert(self, text: &str) -> Option<Bson> {
        let text = match self {
            Self::Text | Self::Unmatched(_) => return None,
            Self::Binary => {
                // The trigger stores bytes in hexadecimal, and 16 of them as a UUID with hyphens.
                let bytes = hex::decode(text.replace('-', "")).ok()?;
                let subtype = BinarySubtype::Generic;
                return Some(Binary { subtype, bytes }.into());
            }
            Self::Padded(len) => {
                let missing = len.saturating_sub(text.chars().count());
                text.to_owned() + &" ".repeat(missing)
            }
            Self::Json => {
                json::validate(text).ok()?;
                let mut bytes = text.into();
                json::minify(&mut bytes);
                String::from_utf8(bytes).ok()?
            }
            Self::Boolean => (text.parse::<u8>().ok()? > 0).to_string(),
            // Java has no unsigned integers, so a value above `i64::MAX` wraps around. A negative
            // one fails to parse, and keeps its text.
            Self::Integer => text.parse::<u64>().ok()?.cast_signed().to_string(),
            Self::Decimal => java_decimal(text)?,
            Self::Float => java_float(text.parse().ok()?)?,
            // MySQL's trigger stores Unix seconds, and PostgreSQL's a date and a time.
            Self::Instant(None) => unix_instant(text)?,
            Self::Instant(Some(precision)) => iso_instant(text, precision)?,
            // Milliseconds or microseconds since 1970, depending on the precision.
            Self::DateTime(precision) => {
                let micros = match text {
                    "infinity" => INFINITY,
                    "-infinity" => NEG_INFINITY,
                    _ => unix_micros(text)?,
                };
                in_unit(micros, precision, text)
            }
            // Days since 1970. The two constants are what Debezium sends for the infinities.
            Self::Date => match text {
                "infinity" => "-2147472692".into(),
                "-infinity" => "-2147472691".into(),
                _ => (unix_micros(text)? / MICROS_PER_DAY).to_string(),
            },
            Self::Time(precision) => in_unit(time_micros(text)?, precision, text),
        };

        Some(text.into())
    }
}

/// Formats like Java's `BigDecimal`, which uses an exponent below 0.000001.
fn java_decimal(text: &str) -> Option<String> {
    let sign = if text.starts_with('-') { "-" } else { "" };
    let magnitude = &text[sign.len()..];
    let (whole, fraction) = magnitude.split_once('.').unwrap_or((magnitude, ""));
    let digits = format!("{whole}{fraction}");
    if !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }

    let digits = without_zeros(&digits);
    let exponent = (fraction.len() + 1).saturating_sub(digits.len());
    let join = |whole: &str, fraction: &str| match fraction {
        "" => format!("{sign}{whole}"),
        _ => format!("{sign}{whole}.{fraction}"),
    };

    if exponent <= 6 {
        return Some(join(without_zeros(whole), fraction));
    }
    Some(format!("{}E-{exponent}", join(&digits[..1], &digits[1..])))
}

fn without_zeros(digits: &str) -> &str {
    match digits.trim_start_matches('0') {
        "" => "0",
        digits => digits,
    }
}

/// Formats like Java's `Double`, which always has a fraction.
fn java_float(number: f64) -> Option<String> {
    if !number.is_finite() {
        return None;
    }
    if number == 0.0 || (1e-3..1e7).contains(&number.abs()) {
        return Some(format!("{number:?}"));
    }

    let text = format!("{number:e}");
    let (mantissa, exponent) = text.split_once('e')?;
    let fraction = if mantissa.contains('.') { "" } else { ".0" };
    Some(format!("{mantissa}{fraction}E{exponent}"))
}

/// Converts Unix seconds to RFC 3339, and keeps the digits of their fraction.
fn unix_instant(text: &str) -> Option<String> {
    let (seconds, fraction) = text.split_at(text.find('.').unwrap_or(text.len()));
    let time = Date(seconds.parse::<i64>().ok()?.checked_mul(1000)?).to_rfc3339()?;
    Some(format!("{}{fraction}Z", time.strip_suffix(".000Z")?))
}

/// Converts `2026-01-02 03:04:05.678+00` to RFC 3339, or to ISO 8601 outside its years.
fn iso_instant(text: &str, precision: usize) -> Option<String> {
    let (year, rest) = split_year(text)?;
    let (day, time) = rest.strip_suffix("+00")?.split_once(' ')?;
    let (time, fraction) = time.split_once('.').unwrap_or((time, ""));

    let year = match year {
        0..=9999 => format!("{year:04}"),
        _ => format!("{year:+05}"),
    };
    Some(match precision.min(MAX_PRECISION) {
        0 => format!("{year}-{day}T{time}Z"),
        width => format!("{year}-{day}T{time}.{fraction:0<width$}Z"),
    })
}

/// Returns the year of a date, where 0 is 1 BC, and the rest of it from the month on.
fn split_year(text: &str) -> Option<(i32, &str)> {
    let (year, rest) = text.split_once('-')?;
    let year: i32 = year.parse().ok()?;
    Some(match rest.strip_suffix(" BC") {
        Some(rest) => (1 - year, rest),
        None => (year, rest),
    })
}

/// Reads a date with an optional time as UTC.
fn unix_micros(text: &str) -> Option<i64> {
    let (year, rest) = split_year(text)?;
    let (date, time) = rest.split_once(' ').unwrap_or((rest, "00:00:00"));
    let (month, day) = date.split_once('-')?;

    let date = DateTime::builder()
        .year(year)
        .month(month.parse().ok()?)
        .day(day.parse().ok()?)
        .build()
        .ok()?;

    let micros = date.timestamp_millis().checked_mul(1000)?;
    micros.checked_add(time_micros(time)?)
}

/// MySQL's times may be negative, or longer than a day.
fn time_micros(text: &str) -> Option<i64> {
    let (time, fraction) = text.split_once('.').unwrap_or((text, ""));
    let (hours, rest) = time.trim_start_matches('-').split_once(':')?;
    let (minutes, seconds) = rest.split_once(':')?;

    let number = |digits: &str| digits.parse::<u32>().ok().map(i64::from);
    let seconds = (number(hours)? * 60 + number(minutes)?) * 60 + number(seconds)?;
    let fraction = number(&format!("{fraction:0<MAX_PRECISION$}"))?;
    let micros = seconds.checked_mul(1_000_000)?.checked_add(fraction)?;

    Some(if text.starts_with('-') {
        -micros
    } else {
        micros
    })
}

/// Uses milliseconds if the column has no more precision than that.
fn in_unit(micros: i64, precision: Precision, text: &str) -> String {
    let digits = || {
        text.split_once('.')
            .map_or(0, |(_, fraction)| fraction.len())
    };
    match precision.unwrap_or_else(digits) {
        ..=3 => (micros / 1000).to_string(),
        _ => micros.to_string(),
    }
}
