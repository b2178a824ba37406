//! One interface to the sqlx drivers, so that the store is compiled only once.
//!
//! sqlx's own `Any` driver cannot use a caller's typed pool or transaction.

use std::{
    borrow::Cow,
    fmt::{Display, Write},
    path::PathBuf,
    sync::Arc,
};

use async_trait::async_trait;
use bytes::Bytes;
use futures::{FutureExt, TryStreamExt, future::BoxFuture};
use sqlx::{AssertSqlSafe, ConnectOptions, Either, Executor, Row};

use super::record::Record;
use crate::dialect::Dialect;

#[derive(Clone, Debug, PartialEq)]
enum Param {
    Text(String),
    Bytes(Bytes),
}

/// The parameters of a statement. Integers are written into the SQL.
#[derive(Clone, Debug, Default)]
pub struct Params {
    values: Vec<Param>,
    /// Whether the connection keeps the statement prepared. By default it is planned each time.
    pub(crate) is_cached: bool,
    is_binary: bool,
}

pub(crate) const NO_PARAMS: &Params = &Params {
    values: Vec::new(),
    is_cached: false,
    is_binary: false,
};

impl Params {
    /// Returns parameters that are sent as UTF-8 bytes. A server would convert text from the
    /// character set of the session, which we cannot choose on a caller's connection.
    pub(crate) fn binary() -> Self {
        Self {
            is_binary: true,
            ..Self::default()
        }
    }

    /// Returns a placeholder for `value`, which may be used any number of times, in any order.
    pub fn bind(&mut self, value: impl Into<String>) -> String {
        self.push(Param::Text(value.into()))
    }

    pub fn bind_bytes(&mut self, value: Bytes) -> String {
        self.push(Param::Bytes(value))
    }

    fn push(&mut self, value: Param) -> String {
        self.values.push(value);
        format!("${}$", self.values.len() - 1)
    }

    pub(crate) fn bind_opt(&mut self, value: Option<&str>) -> String {
        or_null(value.map(|value| self.bind(value)))
    }

    /// Returns the content of an `IN` list.
    pub fn bind_all(&mut self, values: impl IntoIterator<Item = impl ToString>) -> String {
        list(values.into_iter().map(|value| self.bind(value.to_string())))
    }

    /// Returns `sql` with the dialect's placeholders, and the values in their order.
    pub(super) fn prepare(&self, sql: &str, dialect: Dialect) -> Statement {
        let mut params = Self {
            values: Vec::new(),
            ..*self
        };
        let sql = self.substitute(sql, |value| {
            params.values.push(value.clone());
            match dialect {
                Dialect::Postgres => format!("${}", params.values.len()),
                Dialect::MySql | Dialect::Sqlite => "?".to_owned(),
            }
        });

        Statement { sql, params }
    }

    /// Returns `sql` with the values as literals. Not for SQLite, which has no round trips to save.
    ///
    /// `SECURITY.md` explains why this is safe. The result must not be inlined or prepared with
    /// parameters again, because a value may look like a placeholder.
    pub(crate) fn inline(&self, sql: &str, dialect: Dialect) -> String {
        self.substitute(sql, |value| match (value, dialect) {
            (Param::Text(text), Dialect::MySql) => {
                format!("_utf8mb4 x'{}'", hex::encode(text))
            }
            (Param::Text(text), _) => postgres_literal(text),
            (Param::Bytes(bytes), Dialect::MySql) => format!("x'{}'", hex::encode(bytes)),
            (Param::Bytes(bytes), _) => format!("decode('{}', 'hex')", hex::encode(bytes)),
        })
    }

    /// Replaces each placeholder `$index$` in one pass, so that no value is searched for more.
    fn substitute(&self, sql: &str, mut replace: impl FnMut(&Param) -> String) -> String {
        // Only DDL has dollar signs of its own, and it has no parameters.
        if self.values.is_empty() {
            return sql.to_owned();
        }

        let mut result = String::with_capacity(sql.len());
        for (position, part) in sql.split('$').enumerate() {
            let is_between_dollars = position % 2 == 1;
            match part.parse::<usize>() {
                Ok(index) if is_between_dollars => result.push_str(&replace(&self.values[index])),
                _ => result.push_str(part),
            }
        }

        result
    }
}

/// Quotes `value` as an escape string, whose meaning depends on no setting. The client encoding
/// must be UTF-8 or `SQL_ASCII`. The server rejects a null character, as it does in a parameter.
///
/// <https://www.postgresql.org/docs/current/sql-syntax-lexical.html#SQL-SYNTAX-STRINGS-ESCAPE>
pub(super) fn postgres_literal(value: &str) -> String {
    let escaped = value.replace('\\', r"\\").replace('\'', "''");
    ["E'", &escaped.replace('\0', r"\000"), "'"].concat()
}

/// SQL that is ready to be sent. Without parameters, it may have any number of statements.
#[derive(Debug)]
pub struct Statement {
    pub(crate) sql: String,
    params: Params,
}

#[derive(Debug, Default)]
pub struct Output {
    /// The rows of each statement.
    pub(crate) results: Vec<Vec<Record>>,
    /// The number of rows that the last statement has matched.
    pub(crate) count: u64,
}

impl Output {
    /// Returns the rows of the last statement.
    pub(crate) fn records(mut self) -> Vec<Record> {
        self.results.pop().unwrap_or_default()
    }
}

/// Joins numbers or placeholders for an `IN` list. An empty list matches nothing.
pub fn list(items: impl IntoIterator<Item = impl Display>) -> String {
    let mut items = items.into_iter();
    let mut text = or_null(items.next());
    for item in items {
        // Writing to a string cannot fail.
        let _ = write!(text, ", {item}");
    }
    text
}

pub(crate) fn or_null(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "NULL".to_owned(), |value| value.to_string())
}

/// A connection of the relay, or the one that runs a caller's transaction.
#[async_trait]
pub trait Connection: Send {
    fn dialect(&self) -> Dialect;

    /// Returns `true` if the connection's owner keeps statements prepared on it.
    fn has_cached_statements(&self) -> bool;

    async fn send(&mut self, statement: Statement) -> sqlx::Result<Output>;

    async fn ping(&mut self) -> sqlx::Result<()>;

    async fn close(self: Box<Self>) -> sqlx::Result<()>;
}

impl dyn Connection + '_ {
    pub(crate) async fn query(&mut self, sql: &str, params: &Params) -> sqlx::Result<Vec<Record>> {
        let statement = params.prepare(sql, self.dialect());
        Ok(self.send(statement).await?.records())
    }

    /// Returns the number of matched rows.
    pub(crate) async fn update(&mut self, sql: &str, params: &Params) -> sqlx::Result<u64> {
        let statement = params.prepare(sql, self.dialect());
        Ok(self.send(statement).await?.count)
    }

    /// Runs any number of statements without parameters.
    pub(crate) async fn run(&mut self, sql: &str) -> sqlx::Result<Output> {
        self.send(NO_PARAMS.prepare(sql, self.dialect())).await
    }
}

pub(super) type Options<DB> = <<DB as sqlx::Database>::Connection as sqlx::Connection>::Options;

/// Opens a connection to one server.
pub(crate) type Host =
    Arc<dyn Fn() -> BoxFuture<'static, sqlx::Result<Box<dyn Connection>>> + Send + Sync>;

/// Returns a host that calls `options` for each connection, because credentials can change.
pub(crate) fn host<DB: SqlDriver>(
    options: impl Fn() -> Options<DB> + Send + Sync + 'static,
) -> Host {
    Arc::new(move || DB::connect(options().disable_statement_logging()))
}

/// A supported sqlx driver. Unnameable outside the crate, which seals `SqlDatabase`.
pub trait SqlDriver: sqlx::Database {
    const DIALECT: Dialect;

    fn erase(connection: &mut Self::Connection) -> &mut dyn Connection;

    /// Returns the name of the database, and its file if it is local.
    fn locate(options: &Options<Self>) -> (Option<Cow<'_, str>>, Option<PathBuf>);

    fn connect(options: Options<Self>) -> BoxFuture<'static, sqlx::Result<Box<dyn Connection>>>;
}

macro_rules! impl_driver {
    (
        $driver:ident, $connection:ident,
        locate: |$options:ident| $locate:expr,
        adjust: $adjust:expr,
        bytes: $bytes:expr $(,)?
    ) => {
        impl SqlDriver for sqlx::$driver {
            const DIALECT: Dialect = Dialect::$driver;

            fn erase(connection: &mut Self::Connection) -> &mut dyn Connection {
                connection
            }

            fn locate($options: &Options<Self>) -> (Option<Cow<'_, str>>, Option<PathBuf>) {
                $locate
            }

            fn connect(
                options: Options<Self>,
            ) -> BoxFuture<'static, sqlx::Result<Box<dyn Connection>>> {
                let adjust: fn(Options<Self>) -> Options<Self> = $adjust;
                async move { Ok(Box::new(adjust(options).connect().await?) as _) }.boxed()
            }
        }

        #[async_trait]
        impl Connection for sqlx::$connection {
            fn dialect(&self) -> Dialect {
                Dialect::$driver
            }

            fn has_cached_statements(&self) -> bool {
                sqlx::Connection::cached_statements_size(self) > 0
            }

            async fn send(&mut self, statement: Statement) -> sqlx::Result<Output> {
                // The text consists of constants, integers, literals and validated identifiers.
                let sql = AssertSqlSafe(statement.sql);
                let params = &statement.params;
                let mut results = if params.values.is_empty() {
                    self.fetch_many(sqlx::raw_sql(sql))
                } else {
                    self.fetch_many(bind::<sqlx::$driver>(sql, params))
                };

                let mut output = Output::default();
                let mut records = Vec::new();
                while let Some(result) = results.try_next().await? {
                    match result {
                        Either::Right(row) => {
                            records.push(Record::read(&row, records.last(), $bytes)?);
                        }
                        // The end of one statement.
                        Either::Left(done) => {
                            output.results.push(std::mem::take(&mut records));
                            output.count = done.rows_affected();
                        }
                    }
                }

                Ok(output)
            }

            async fn ping(&mut self) -> sqlx::Result<()> {
                sqlx::Connection::ping(self).await
            }

            async fn close(self: Box<Self>) -> sqlx::Result<()> {
                sqlx::Connection::close(*self).await
            }
        }
    };
}

#[cfg(feature = "postgres")]
impl_driver!(
    Postgres,
    PgConnection,
    locate: |options| {
        let name = options.get_database().unwrap_or(options.get_username());
        (Some(name.into()), None)
    },
    // PgBouncer refuses this startup parameter.
    adjust: |options| options.extra_float_digits(None),
    // In the text format, `Vec<u8>` would expect the syntax of `bytea`.
    bytes: |row, column| {
        let bytes = row.try_get_raw(column)?.as_bytes();
        Ok(bytes.map_err(sqlx::Error::Decode)?.to_vec())
    },
);

#[cfg(feature = "mysql")]
impl_driver!(
    MySql,
    MySqlConnection,
    locate: |options| (options.get_database().map(Cow::from), None),
    adjust: |options| options,
    bytes: |row, column| row.try_get_unchecked(column),
);

#[cfg(feature = "sqlite")]
impl_driver!(
    Sqlite,
    SqliteConnection,
    locate: |options| {
        let path = options.get_filename();
        let name = path.file_stem().map(|stem| stem.to_string_lossy());
        (name, Some(path.to_owned()))
    },
    adjust: |options| options,
    bytes: |row, column| row.try_get_unchecked(column),
);

fn bind<'a, DB>(
    sql: AssertSqlSafe<String>,
    params: &'a Params,
) -> sqlx::query::Query<'a, DB, DB::Arguments>
where
    DB: SqlDriver + sqlx::database::HasStatementCache,
    &'a str: sqlx::Encode<'a, DB> + sqlx::Type<DB>,
    &'a [u8]: sqlx::Encode<'a, DB> + sqlx::Type<DB>,
{
    let query = sqlx::query(sql).persistent(params.is_cached);
    // SQLite has no sessions, and would store bytes as a blob.
    let is_binary = params.is_binary && DB::DIALECT != Dialect::Sqlite;

    params
        .values
        .iter()
        .fold(query, |query, value| match value {
            Param::Text(text) if is_binary => query.bind(text.as_bytes()),
            Param::Text(text) => query.bind(text.as_str()),
            Param::Bytes(bytes) => query.bind(&bytes[..]),
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placeholders_can_be_repeated_reordered_and_unused() {
        let mut params = Params::default();
        let [a, _, c] = ["$1$", "b", "'?"].map(|value| params.bind(value));

        let sql = format!("{c} < {a} OR {c}");
        let postgres = params.prepare(&sql, Dialect::Postgres);
        assert_eq!(postgres.sql, "$1 < $2 OR $3");
        assert_eq!(
            postgres.params.values,
            ["'?", "$1$", "'?"].map(|text| Param::Text(text.into()))
        );

        assert_eq!(params.prepare(&sql, Dialect::MySql).sql, "? < ? OR ?");
        assert_eq!(
            params.inline(&sql, Dialect::Postgres),
            "E'''?' < E'$1$' OR E'''?'"
        );
    }

    #[test]
    fn literal_cannot_end_early() {
        assert_eq!(postgres_literal("\\'; --\0"), r"E'\\''; --\000'");
    }
}
