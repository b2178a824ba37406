//! One interface to the sqlx drivers, so that the store is compiled only once.
//!
//! sqlx's own `Any` driver cannot use a caller's typed pool or transaction.

use std::{borrow::Cow, fmt::Write, path::PathBuf, time::Duration};

use async_trait::async_trait;
use bson::RawBson;
use sqlx::{
    AssertSqlSafe, ConnectOptions, Executor, Row, TypeInfo, ValueRef,
    pool::{PoolConnection, PoolOptions},
};

use super::Dialect;
use crate::store::codec;

const MAX_CONNECTIONS: u32 = 8;

/// A connection that was idle for longer is tested before it is used.
const PING_AFTER: Duration = Duration::from_secs(1);

/// Well below the `wait_timeout` of a MySQL session.
const IDLE_TIMEOUT: Duration = Duration::from_secs(8);

/// The time allowed for finding out why the pool could not connect.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_millis(500);

/// The text parameters of a statement. Integers are written into the SQL.
#[derive(Clone, Default)]
pub struct Params {
    values: Vec<String>,
    /// Whether the connection keeps the statement prepared. By default it is planned each time.
    pub(super) is_cached: bool,
    is_binary: bool,
}

pub(super) const NO_PARAMS: &Params = &Params {
    values: Vec::new(),
    is_cached: false,
    is_binary: false,
};

impl Params {
    /// Returns parameters that are sent as UTF-8 bytes. A server would convert text from the
    /// character set of the session, which we cannot choose on a caller's connection.
    pub(super) fn binary() -> Self {
        Self {
            is_binary: true,
            ..Self::default()
        }
    }

    /// Returns a placeholder for `value`, which may be used any number of times, in any order.
    pub(super) fn bind(&mut self, value: impl Into<String>) -> String {
        self.values.push(value.into());
        format!("${}$", self.values.len() - 1)
    }

    pub(super) fn bind_opt(&mut self, value: Option<&str>) -> String {
        or_null(value.map(|value| self.bind(value)))
    }

    /// Returns the content of an `IN` list.
    pub(super) fn bind_all(&mut self, values: impl IntoIterator<Item = impl ToString>) -> String {
        list(values.into_iter().map(|value| self.bind(value.to_string())))
    }

    /// Returns `sql` with the dialect's placeholders, and the values in their order.
    fn expand(&self, sql: &str, dialect: Dialect) -> (String, Vec<&str>) {
        let (mut expanded, mut values) = (String::with_capacity(sql.len()), Vec::new());
        for (position, part) in sql.split('$').enumerate() {
            let Some(index) = part.parse::<usize>().ok().filter(|_| position % 2 == 1) else {
                expanded.push_str(part);
                continue;
            };
            values.push(self.values[index].as_str());
            if dialect == Dialect::Postgres {
                // Writing to a string cannot fail.
                let _ = write!(expanded, "${}", values.len());
            } else {
                expanded.push('?');
            }
        }
        (expanded, values)
    }
}

/// Joins numbers or placeholders for an `IN` list. An empty list matches nothing.
pub(super) fn list(items: impl IntoIterator<Item = impl ToString>) -> String {
    let items = Vec::from_iter(items.into_iter().map(|item| item.to_string()));
    or_null((!items.is_empty()).then(|| items.join(", ")))
}

pub(super) fn or_null(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "NULL".to_owned(), |value| value.to_string())
}

enum Value {
    Null,
    Integer(i64),
    Text(String),
    /// Not UTF-8, which SQLite does not enforce.
    Invalid(Vec<u8>),
}

/// One row of a result.
#[derive(Default)]
pub struct Record(Vec<Value>);

impl Record {
    pub(super) fn int_opt(&self, column: usize) -> Option<i64> {
        match self.0.get(column)? {
            Value::Integer(number) => Some(*number),
            _ => None,
        }
    }

    /// Returns 0 for null.
    pub(super) fn int(&self, column: usize) -> i64 {
        self.int_opt(column).unwrap_or(0)
    }

    pub(super) fn count(&self, column: usize) -> u64 {
        self.int(column).unsigned_abs()
    }

    pub(super) fn text(&self, column: usize) -> Option<&str> {
        match self.0.get(column)? {
            Value::Text(text) => Some(text),
            _ => None,
        }
    }

    /// Reads an `event_id`, which is [opaque](codec::opaque_id) if it is not UTF-8.
    pub(super) fn event_id(&self, column: usize) -> Option<RawBson> {
        match self.0.get(column)? {
            Value::Text(text) => Some(text.as_str().into()),
            Value::Invalid(bytes) => Some(codec::opaque_id(bytes.clone()).into()),
            Value::Null | Value::Integer(_) => None,
        }
    }

    pub(super) fn has_invalid_text(&self) -> bool {
        self.0
            .iter()
            .any(|value| matches!(value, Value::Invalid(_)))
    }
}

/// A connection of the relay, or the one that runs a caller's transaction.
#[async_trait]
pub trait Connection: Send {
    async fn query(&mut self, sql: &str, params: &Params) -> sqlx::Result<Vec<Record>>;

    /// Returns the number of matched rows.
    async fn update(&mut self, sql: &str, params: &Params) -> sqlx::Result<u64>;

    /// Runs any number of statements without parameters.
    async fn script(&mut self, sql: &str) -> sqlx::Result<()>;
}

pub(super) type Options<DB> = <<DB as sqlx::Database>::Connection as sqlx::Connection>::Options;

/// A supported sqlx driver. Unnameable outside the crate, which seals `SqlDatabase`.
pub trait Driver: sqlx::Database {
    const DIALECT: Dialect;

    fn erase(connection: &mut Self::Connection) -> &mut dyn Connection;

    /// Returns the name of the database, and its file if it is local.
    fn locate(options: &Options<Self>) -> (Option<Cow<'_, str>>, Option<PathBuf>);

    /// Selects `schema`, if that is done while connecting and not in the session setup.
    fn with_schema(options: Options<Self>, _schema: &str) -> Options<Self> {
        options
    }
}

macro_rules! impl_driver {
    ($driver:ident, $connection:ident, |$options:ident| $locate:expr  $(, $($method:tt)+)?) => {
        impl Driver for sqlx::$driver {
            const DIALECT: Dialect = Dialect::$driver;

            fn erase(connection: &mut Self::Connection) -> &mut dyn Connection {
                connection
            }

            fn locate($options: &Options<Self>) -> (Option<Cow<'_, str>>, Option<PathBuf>) {
                $locate
            }

            $($($method)+)?
        }

        #[async_trait]
        impl Connection for sqlx::$connection {
            async fn query(&mut self, sql: &str, params: &Params) -> sqlx::Result<Vec<Record>> {
                let query = prepare::<sqlx::$driver>(sql, params);
                self.fetch_all(query).await?.iter().map(to_record).collect()
            }

            async fn update(&mut self, sql: &str, params: &Params) -> sqlx::Result<u64> {
                let query = prepare::<sqlx::$driver>(sql, params);
                Ok(self.execute(query).await?.rows_affected())
            }

            async fn script(&mut self, sql: &str) -> sqlx::Result<()> {
                let script = sqlx::raw_sql(AssertSqlSafe(sql));
                self.execute(script).await.map(drop)
            }
        }
    };
}

#[cfg(feature = "postgres")]
impl_driver!(Postgres, PgConnection, |options| {
    let name = options.get_database().unwrap_or(options.get_username());
    (Some(name.into()), None)
});

#[cfg(feature = "mysql")]
impl_driver!(
    MySql,
    MySqlConnection,
    |options| (options.get_database().map(Cow::from), None),
    fn with_schema(options: Options<Self>, schema: &str) -> Options<Self> {
        options.database(schema)
    }
);

#[cfg(feature = "sqlite")]
impl_driver!(Sqlite, SqliteConnection, |options| {
    let path = options.get_filename();
    (
        path.file_stem().map(|stem| stem.to_string_lossy()),
        Some(path.to_owned()),
    )
});

fn prepare<'a, DB>(sql: &str, params: &'a Params) -> sqlx::query::Query<'a, DB, DB::Arguments>
where
    DB: Driver + sqlx::database::HasStatementCache,
    &'a str: sqlx::Encode<'a, DB> + sqlx::Type<DB>,
    &'a [u8]: sqlx::Encode<'a, DB> + sqlx::Type<DB>,
{
    let (sql, values) = params.expand(sql, DB::DIALECT);
    // The text consists of constants, integers and validated identifiers.
    let query = sqlx::query(AssertSqlSafe(sql)).persistent(params.is_cached);
    values.into_iter().fold(query, |query, value| {
        // SQLite has no sessions, and would store bytes as a blob.
        if params.is_binary && DB::DIALECT != Dialect::Sqlite {
            query.bind(value.as_bytes())
        } else {
            query.bind(value)
        }
    })
}

fn to_record<'a, R: Row>(row: &'a R) -> sqlx::Result<Record>
where
    usize: sqlx::ColumnIndex<R>,
    i64: sqlx::Decode<'a, R::Database>,
    Vec<u8>: sqlx::Decode<'a, R::Database>,
{
    let to_value = |column| {
        let raw = row.try_get_raw(column)?;
        // MySQL's sums are decimals.
        let is_integer = |name: &str| name.contains("INT") || name == "DECIMAL";
        Ok(if raw.is_null() {
            Value::Null
        } else if is_integer(raw.type_info().name()) {
            Value::Integer(row.try_get_unchecked(column)?)
        } else {
            let text = String::from_utf8(row.try_get_unchecked(column)?);
            text.map_or_else(|error| Value::Invalid(error.into_bytes()), Value::Text)
        })
    };
    (0..row.len())
        .map(to_value)
        .collect::<Result<_, _>>()
        .map(Record)
}

#[async_trait]
pub(super) trait Pool: Send + Sync {
    async fn checkout(&self) -> sqlx::Result<Box<dyn Checkout>>;
}

/// A pooled connection. Dropping it closes the connection, so an operation that failed or was
/// cancelled leaves no transaction open, and an unresponsive server cannot exhaust the pool.
pub(super) trait Checkout: Send {
    fn connection(&mut self) -> &mut dyn Connection;

    /// Returns the connection to the pool.
    fn release(self: Box<Self>);
}

/// Creates a pool that connects on demand, and waits up to `timeout` for a connection.
pub(super) fn pool<DB: Driver>(
    options: Options<DB>,
    schema: Option<&str>,
    timeout: Duration,
) -> sqlx::Pool<DB> {
    let options = match schema {
        Some(schema) => DB::with_schema(options, schema),
        None => options,
    };
    let setup = DB::DIALECT.session_setup(schema);
    PoolOptions::<DB>::new()
        .max_connections(MAX_CONNECTIONS)
        .acquire_timeout(timeout)
        .acquire_slow_threshold(timeout)
        .idle_timeout(IDLE_TIMEOUT)
        .test_before_acquire(false)
        .before_acquire(|connection, metadata| {
            Box::pin(async move {
                let is_recent = metadata.idle_for < PING_AFTER;
                Ok(is_recent || sqlx::Connection::ping(connection).await.is_ok())
            })
        })
        .after_connect(move |connection, _| {
            let setup = setup.clone();
            Box::pin(async move { DB::erase(connection).script(&setup).await })
        })
        .connect_lazy_with(options.disable_statement_logging())
}

#[async_trait]
impl<DB: Driver> Pool for sqlx::Pool<DB> {
    async fn checkout(&self) -> sqlx::Result<Box<dyn Checkout>> {
        match self.acquire().await {
            Ok(connection) => Ok(Box::new(CloseOnDrop(Some(connection)))),
            // The pool hides the cause, such as a refused connection.
            Err(error @ sqlx::Error::PoolTimedOut) => {
                let options = self.connect_options();
                let result = tokio::time::timeout(DIAGNOSIS_TIMEOUT, options.connect()).await;
                Err(result.ok().and_then(Result::err).unwrap_or(error))
            }
            Err(error) => Err(error),
        }
    }
}

struct CloseOnDrop<DB: Driver>(Option<PoolConnection<DB>>);

impl<DB: Driver> Checkout for CloseOnDrop<DB> {
    fn connection(&mut self) -> &mut dyn Connection {
        DB::erase(self.0.as_mut().expect("taken only when `self` is consumed"))
    }

    fn release(mut self: Box<Self>) {
        self.0.take();
    }
}

impl<DB: Driver> Drop for CloseOnDrop<DB> {
    fn drop(&mut self) {
        drop(self.0.take().map(PoolConnection::detach));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placeholders_can_be_repeated_reordered_and_unused() {
        let mut params = Params::default();
        let [a, _, c] = ["$1$", "b", "'?"].map(|value| params.bind(value));
        let (sql, values) = (format!("{c} < {a} OR {c}"), vec!["'?", "$1$", "'?"]);
        let expand = |dialect| params.expand(&sql, dialect);
        assert_eq!(
            expand(Dialect::Postgres),
            ("$1 < $2 OR $3".into(), values.clone())
        );
        assert_eq!(expand(Dialect::MySql), ("? < ? OR ?".into(), values));
    }
}
