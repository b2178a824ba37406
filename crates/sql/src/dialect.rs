//! The differences between the SQL dialects.

/// A family of SQL databases. `MySql` includes MariaDB.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dialect {
    Postgres,
    MySql,
    Sqlite,
}

impl Dialect {
    /// Accepts the names that JDBC, SQLAlchemy, Rails, Django and Doctrine use in URLs.
    pub fn from_name(name: &str) -> Option<Self> {
        match name {
            "postgres" | "postgresql" | "postgis" | "pgsql" => Some(Self::Postgres),
            "mysql" | "mysql2" | "trilogy" | "mariadb" => Some(Self::MySql),
            "sqlite" | "sqlite3" => Some(Self::Sqlite),
            _ => None,
        }
    }

    /// Returns the URL scheme, which is also the name of the Cargo feature.
    pub fn name(self) -> &'static str {
        match self {
            Self::Postgres => "postgres",
            Self::MySql => "mysql",
            Self::Sqlite => "sqlite",
        }
    }

    /// Returns an expression for the start of the statement, in Unix milliseconds.
    pub(super) fn now(self) -> &'static str {
        match self {
            Self::Postgres => "(floor(extract(epoch FROM statement_timestamp()) * 1000)::bigint)",
            Self::MySql => "(timestampdiff(MICROSECOND, '1970-01-01', utc_timestamp(3)) DIV 1000)",
            Self::Sqlite => "(CAST(round((julianday('now') - 2440587.5) * 86400000) AS integer))",
        }
    }

    /// Quotes an identifier.
    pub(super) fn quote(self, name: &str) -> String {
        match self {
            Self::MySql => format!("`{}`", name.replace('`', "``")),
            Self::Postgres | Self::Sqlite => format!("\"{}\"", name.replace('"', "\"\"")),
        }
    }

    /// Returns the quoted `schema` and a dot, or nothing if there is no schema.
    pub(super) fn schema_prefix(self, schema: Option<&str>) -> String {
        schema.map_or_else(String::new, |name| self.quote(name) + ".")
    }

    /// Quotes `name`, and qualifies it with `schema` if there is one.
    pub(super) fn qualify(self, schema: Option<&str>, name: &str) -> String {
        self.schema_prefix(schema) + &self.quote(name)
    }

    /// Casts `expression` on PostgreSQL. The other databases convert implicitly.
    pub(super) fn cast(self, expression: &str, to: &str) -> String {
        match self {
            Self::Postgres => format!("{expression}::{to}"),
            Self::MySql | Self::Sqlite => expression.to_owned(),
        }
    }

    /// Converts a [binary](super::connection::driver::Params::binary) parameter to text.
    pub(super) fn decode(self, placeholder: &str) -> String {
        match self {
            Self::Postgres => format!("convert_from({placeholder}, 'UTF8')"),
            Self::MySql => format!("CONVERT({placeholder} USING utf8mb4)"),
            Self::Sqlite => placeholder.to_owned(),
        }
    }

    /// Returns a literal for text that is not UTF-8.
    pub(super) fn invalid_text(self, bytes: &[u8]) -> String {
        let hex = hex::encode(bytes);
        match self {
            Self::Postgres => format!("convert_from(decode('{hex}', 'hex'), 'SQL_ASCII')"),
            Self::MySql => format!("x'{hex}'"),
            Self::Sqlite => format!("CAST(x'{hex}' AS text)"),
        }
    }

    /// Compares `column` with a [binary](super::connection::driver::Params::binary) parameter.
    pub(super) fn equals(self, column: &str, placeholder: &str) -> String {
        match self {
            // A converted value would have a collation, which could conflict with the column's.
            Self::MySql => format!("{column} = {placeholder}"),
            Self::Postgres | Self::Sqlite => format!("{column} = {}", self.decode(placeholder)),
        }
    }

    /// Selects `column` as UTF-8, whatever the character set of the session.
    pub(super) fn encode(self, column: &str) -> String {
        match self {
            Self::Postgres => format!("convert_to({column}::text, 'UTF8')"),
            Self::MySql => format!("CAST({column} AS binary)"),
            Self::Sqlite => column.to_owned(),
        }
    }

    /// Selects a binary column for `Record::take_bytes`. PostgreSQL replies with text, and its own
    /// format for bytes depends on a setting.
    pub(super) fn select_bytes(self, column: &str) -> String {
        match self {
            Self::Postgres => format!("encode({column}, 'hex')"),
            Self::MySql | Self::Sqlite => column.to_owned(),
        }
    }

    /// Returns a reference to `table` that must be read through the index `<table>_<index>`.
    /// The query must pass through [`resolve_hints`](super::rows::table::Table::resolve_hints).
    ///
    /// PostgreSQL has no hints. There, the [settings](super::connection::settings) disable
    /// sorting, and each query asks for an order that only its index provides. The exception is
    /// the scan of one sink's dead letters, for which the planner chooses between two indexes.
    pub(super) fn indexed(self, table: &str, index: &str) -> String {
        self.hint(table, &format!("{table}_{index}"))
    }

    /// Like [`indexed`](Self::indexed), but takes the whole name of the index.
    pub(super) fn hint(self, table: &str, index: &str) -> String {
        let quoted = self.quote(table);
        let index = self.quote(index);
        match self {
            Self::Postgres => quoted,
            Self::MySql => format!("{quoted} FORCE INDEX ({index})"),
            Self::Sqlite => format!("{quoted} INDEXED BY {index}"),
        }
    }

    /// Returns a reference to `table` for access by primary key. Left alone, MySQL scans a small
    /// table, and waits for every locked row in it.
    pub(super) fn by_primary_key(self, table: &str) -> String {
        match self {
            Self::MySql => format!("{} FORCE INDEX (PRIMARY)", self.quote(table)),
            Self::Postgres | Self::Sqlite => self.quote(table),
        }
    }

    /// Returns the start of a statement that deletes by primary key.
    pub(super) fn delete_from(self, table: &str) -> String {
        let source = self.by_primary_key(table);
        match self {
            Self::MySql => format!("DELETE {} FROM {source}", self.quote(table)),
            Self::Postgres | Self::Sqlite => format!("DELETE FROM {source}"),
        }
    }

    /// Compares a pair of columns with a pair of values, in a form that yields an index range.
    pub(super) fn compare(
        self,
        (first, second): (&str, &str),
        operator: char,
        (x, y): (i64, i64),
    ) -> String {
        match self {
            Self::MySql => {
                format!("({first} {operator} {x} OR {first} = {x} AND {second} {operator} {y})")
            }
            Self::Postgres | Self::Sqlite => format!("({first}, {second}) {operator} ({x}, {y})"),
        }
    }

    /// Returns the statement that starts a transaction which will write.
    pub fn begin(self) -> &'static str {
        match self {
            // A deferred transaction fails instead of waiting when it needs the write lock.
            Self::Sqlite => "BEGIN IMMEDIATE",
            Self::Postgres | Self::MySql => "BEGIN",
        }
    }

    pub(super) fn for_update(self) -> &'static str {
        match self {
            Self::Sqlite => "",
            Self::Postgres | Self::MySql => "FOR UPDATE",
        }
    }

    /// Returns an expression that is 1 on a server that must not be written to, and otherwise 0.
    pub(super) fn is_read_only(self) -> &'static str {
        match self {
            Self::Postgres => "(current_setting('transaction_read_only') = 'on')::int",
            // An administrator could write all the same, which would break replication.
            Self::MySql => {
                "IF(CAST(@@read_only AS char) IN ('0', 'OFF') AND NOT @@innodb_read_only, 0, 1)"
            }
            Self::Sqlite => "0",
        }
    }
}
