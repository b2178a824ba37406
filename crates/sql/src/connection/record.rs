//! The rows of a result, and typed access to their columns.
//!
//! An accessor fails if its column is missing or has another type, and only those that return an
//! `Option` accept null. Callers propagate that error, except for a value that the application has
//! written: one malformed row must not fail a whole page, so there they discard it with `ok()`.

use std::{fmt, mem, sync::Arc};

use sqlx::{Column, Row, TypeInfo, ValueRef};
use toa_outbox_core::{error::Error, model::row::RowId, store::StoredId};

use crate::{dialect::Dialect, error::store_error};

type Result<T> = std::result::Result<T, ColumnError>;

#[derive(Clone, Debug)]
pub(crate) enum Value {
    Null,
    Integer(i64),
    /// Any other value that is UTF-8, including the blobs and fractions that happen to be.
    Text(String),
    /// Not UTF-8: a blob, or text in a database that does not enforce its encoding.
    Bytes(Vec<u8>),
}

/// One row of a result.
#[derive(Clone, Debug, Default)]
pub struct Record {
    /// Shared by all records of the result.
    names: Arc<[String]>,
    values: Vec<Value>,
}

/// A column is missing, or does not have the expected type. Never quotes the value.
#[derive(Debug, thiserror::Error)]
pub struct ColumnError {
    names: Arc<[String]>,
    column: usize,
    actual: &'static str,
    expected: &'static str,
}

impl fmt::Display for ColumnError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.names.get(self.column) {
            Some(name) => write!(f, "column `{name}` is {}", self.actual)?,
            None => write!(f, "column {} is {}", self.column, self.actual)?,
        }
        write!(f, "; expected {}", self.expected)
    }
}

impl From<ColumnError> for Error {
    fn from(error: ColumnError) -> Self {
        store_error("decoding a result", "the SQL database", error)
    }
}

/// The problem of a malformed row.
impl From<ColumnError> for String {
    fn from(error: ColumnError) -> Self {
        error.to_string()
    }
}

impl Record {
    /// Copies a driver's `row`. It shares the column names of `previous`, the row before it in the
    /// result. `bytes` reads a column, which becomes text if it is valid UTF-8.
    pub(super) fn read<'a, R: Row>(
        row: &'a R,
        previous: Option<&Self>,
        bytes: fn(&R, usize) -> sqlx::Result<Vec<u8>>,
    ) -> sqlx::Result<Self>
    where
        usize: sqlx::ColumnIndex<R>,
        i64: sqlx::Decode<'a, R::Database>,
    {
        let names = match previous {
            Some(previous) => previous.names.clone(),
            None => row
                .columns()
                .iter()
                .map(|column| column.name().to_owned())
                .collect(),
        };
        // MySQL returns a sum of integers as `DECIMAL`. For short names, `contains` is slower.
        let is_integer =
            |name: &str| name.as_bytes().windows(3).any(|part| part == b"INT") || name == "DECIMAL";

        let mut values = Vec::with_capacity(row.len());
        for column in 0..row.len() {
            let raw = row.try_get_raw(column)?;
            values.push(if raw.is_null() {
                Value::Null
            } else if is_integer(raw.type_info().name()) {
                Value::Integer(row.try_get_unchecked(column)?)
            } else {
                let text = String::from_utf8(bytes(row, column)?);
                text.map_or_else(|error| Value::Bytes(error.into_bytes()), Value::Text)
            });
        }

        Ok(Self { names, values })
    }

    #[cfg(test)]
    pub(crate) fn from_columns(columns: &[(&str, Value)]) -> Self {
        Self {
            names: columns.iter().map(|(name, _)| name.to_string()).collect(),
            values: columns.iter().map(|(_, value)| value.clone()).collect(),
        }
    }

    /// Returns the record of a query that always has one. If it has none, every column is missing.
    pub fn single(mut records: Vec<Self>) -> Self {
        records.pop().unwrap_or_default()
    }

    pub fn int(&self, column: usize) -> Result<i64> {
        match self.values.get(column) {
            Some(Value::Integer(number)) => Ok(*number),
            _ => Err(self.mismatch(column, "an integer")),
        }
    }

    pub(crate) fn int_opt(&self, column: usize) -> Result<Option<i64>> {
        self.nullable(column, Self::int)
    }

    pub(crate) fn count(&self, column: usize) -> Result<u64> {
        self.int(column).map(i64::unsigned_abs)
    }

    /// Reads an integer as a boolean, because only PostgreSQL has a type for those.
    pub(crate) fn flag(&self, column: usize) -> Result<bool> {
        Ok(self.int(column)? != 0)
    }

    pub fn text(&self, column: usize) -> Result<&str> {
        match self.values.get(column) {
            Some(Value::Text(text)) => Ok(text),
            _ => Err(self.mismatch(column, "text")),
        }
    }

    pub(crate) fn text_opt(&self, column: usize) -> Result<Option<&str>> {
        self.nullable(column, Self::text)
    }

    /// Like [`text_opt`](Self::text_opt), but moves the text out of the record.
    pub(crate) fn take_text(&mut self, column: usize) -> Result<Option<String>> {
        match self.values.get_mut(column) {
            Some(Value::Null) => Ok(None),
            Some(Value::Text(text)) => Ok(Some(mem::take(text))),
            _ => Err(self.mismatch(column, "text")),
        }
    }

    /// Moves a nullable column from [`Dialect::select_bytes`] out of the record, which leaves null.
    pub(crate) fn take_bytes(
        &mut self,
        column: usize,
        dialect: Dialect,
    ) -> Result<Option<Vec<u8>>> {
        let bytes = match self.values.get_mut(column) {
            Some(Value::Null) => return Ok(None),
            Some(Value::Text(text)) if dialect == Dialect::Postgres => hex::decode(text).ok(),
            Some(Value::Text(text)) => Some(mem::take(text).into_bytes()),
            Some(Value::Bytes(bytes)) => Some(mem::take(bytes)),
            Some(Value::Integer(_)) | None => None,
        };
        let bytes = bytes.ok_or_else(|| self.mismatch(column, "bytes"))?;

        self.values[column] = Value::Null;
        Ok(Some(bytes))
    }

    /// Reads an `event_id`, which the application has written. Returns `None` unless it is text,
    /// whether valid or not.
    pub(crate) fn event_id(&self, column: usize) -> Option<StoredId> {
        match self.values.get(column)? {
            Value::Text(text) => Some(RowId::Text(text.clone()).into()),
            Value::Bytes(bytes) => Some(StoredId::Opaque(bytes.clone())),
            Value::Null | Value::Integer(_) => None,
        }
    }

    pub(crate) fn has_invalid_text(&self) -> bool {
        self.values
            .iter()
            .any(|value| matches!(value, Value::Bytes(_)))
    }

    fn nullable<'a, T>(
        &'a self,
        column: usize,
        read: fn(&'a Self, usize) -> Result<T>,
    ) -> Result<Option<T>> {
        match self.values.get(column) {
            Some(Value::Null) => Ok(None),
            _ => read(self, column).map(Some),
        }
    }

    fn mismatch(&self, column: usize, expected: &'static str) -> ColumnError {
        let actual = match self.values.get(column) {
            None => "missing",
            Some(Value::Null) => "null",
            Some(Value::Integer(_)) => "an integer",
            Some(Value::Text(_)) => "text or a fraction",
            Some(Value::Bytes(_)) => "not UTF-8",
        };

        ColumnError {
            names: self.names.clone(),
            column,
            actual,
            expected,
        }
    }
}

/// Returns the integer in `column` of each of `records`.
pub(crate) fn integers(records: &[Record], column: usize) -> Result<Vec<i64>> {
    records.iter().map(|record| record.int(column)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record() -> Record {
        Record::from_columns(&[
            ("id", Value::Integer(7)),
            ("name", Value::Text("7465".into())),
            ("done_at", Value::Null),
            ("data", Value::Bytes(vec![0xff])),
        ])
    }

    fn problem<T: fmt::Debug>(result: Result<T>) -> String {
        result.unwrap_err().to_string()
    }

    #[test]
    fn columns_are_read_by_type() {
        let mut record = record();

        assert_eq!(record.int(0).unwrap(), 7);
        assert!(record.flag(0).unwrap());
        assert_eq!(record.text(1).unwrap(), "7465");
        assert_eq!(
            record.take_bytes(1, Dialect::Postgres).unwrap().unwrap(),
            b"te"
        );
        assert_eq!(
            record.take_bytes(3, Dialect::Sqlite).unwrap().unwrap(),
            [0xff]
        );
        assert!(!record.has_invalid_text());
    }

    #[test]
    fn only_optional_accessors_accept_null() {
        let mut record = record();

        assert_eq!(record.int_opt(2).unwrap(), None);
        assert_eq!(record.text_opt(2).unwrap(), None);
        assert_eq!(record.take_text(2).unwrap(), None);
        assert_eq!(record.take_bytes(2, Dialect::MySql).unwrap(), None);

        assert_eq!(
            problem(record.int(2)),
            "column `done_at` is null; expected an integer"
        );
        assert_eq!(
            problem(record.text(2)),
            "column `done_at` is null; expected text"
        );
    }

    #[test]
    fn mistyped_column_is_named() {
        let mut record = record();

        assert_eq!(
            problem(record.int_opt(1)),
            "column `name` is text or a fraction; expected an integer"
        );
        assert_eq!(
            problem(record.text_opt(3)),
            "column `data` is not UTF-8; expected text"
        );
        assert_eq!(
            problem(record.take_text(0)),
            "column `id` is an integer; expected text"
        );
        assert_eq!(
            problem(record.take_bytes(0, Dialect::Sqlite)),
            "column `id` is an integer; expected bytes"
        );
    }

    #[test]
    fn missing_column_is_not_null() {
        assert_eq!(
            problem(record().int_opt(4)),
            "column 4 is missing; expected an integer"
        );
        assert!(Record::single(Vec::new()).count(0).is_err());
    }
}
