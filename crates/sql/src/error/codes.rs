//! The codes by which the databases report errors.

/// <https://www.postgresql.org/docs/current/errcodes-appendix.html>
pub(super) mod sqlstate {
    /// The length of a SQLSTATE, which no result code of SQLite has.
    pub(crate) const LEN: usize = 5;

    // A class is the first two characters.
    pub(crate) const DATA_EXCEPTION_CLASS: &str = "22";
    #[cfg(feature = "postgres")]
    pub(crate) const CONSTRAINT_VIOLATION_CLASS: &str = "23";
    #[cfg(feature = "postgres")]
    pub(crate) const PLPGSQL_ERROR_CLASS: &str = "P0";

    pub(crate) const PROTOCOL_VIOLATION: &str = "08P01";
    pub(crate) const READ_ONLY_SQL_TRANSACTION: &str = "25006";
    pub(crate) const INVALID_AUTHORIZATION: &str = "28000";
    pub(crate) const INVALID_PASSWORD: &str = "28P01";
    pub(crate) const INVALID_CATALOG_NAME: &str = "3D000";
    pub(crate) const SERIALIZATION_FAILURE: &str = "40001";
    pub(crate) const DEADLOCK_DETECTED: &str = "40P01";
    pub(crate) const INSUFFICIENT_PRIVILEGE: &str = "42501";
    pub(crate) const UNDEFINED_COLUMN: &str = "42703";
    pub(crate) const UNDEFINED_TABLE: &str = "42P01";
    pub(crate) const TOO_MANY_CONNECTIONS: &str = "53300";
    pub(crate) const LOCK_NOT_AVAILABLE: &str = "55P03";
    pub(crate) const QUERY_CANCELED: &str = "57014";
    pub(crate) const ADMIN_SHUTDOWN: &str = "57P01";
    pub(crate) const CRASH_SHUTDOWN: &str = "57P02";
    pub(crate) const CANNOT_CONNECT_NOW: &str = "57P03";

    // MySQL takes these from ODBC.
    pub(crate) const COMMUNICATION_LINK_FAILURE: &str = "08S01";
    pub(crate) const TABLE_NOT_FOUND: &str = "42S02";
    pub(crate) const COLUMN_NOT_FOUND: &str = "42S22";
}

/// Error numbers, named as in the reference but without `ER_` and `_ERROR`.
///
/// <https://dev.mysql.com/doc/mysql-errors/8.0/en/server-error-reference.html>
#[cfg(feature = "mysql")]
pub(super) mod mysql {
    pub(crate) const CON_COUNT: u16 = 1040;
    pub(crate) const DBACCESS_DENIED: u16 = 1044;
    pub(crate) const BAD_NULL: u16 = 1048;
    pub(crate) const BAD_DB: u16 = 1049;
    pub(crate) const TABLEACCESS_DENIED: u16 = 1142;
    pub(crate) const COLUMNACCESS_DENIED: u16 = 1143;
    pub(crate) const TOO_MANY_USER_CONNECTIONS: u16 = 1203;
    pub(crate) const LOCK_WAIT_TIMEOUT: u16 = 1205;
    pub(crate) const USER_LIMIT_REACHED: u16 = 1226;
    pub(crate) const SPECIFIC_ACCESS_DENIED: u16 = 1227;
    pub(crate) const OPTION_PREVENTS_STATEMENT: u16 = 1290;
    pub(crate) const TRG_DOES_NOT_EXIST: u16 = 1360;
    pub(crate) const BINLOG_CREATE_ROUTINE_NEED_SUPER: u16 = 1419;
    pub(crate) const CANT_EXECUTE_IN_READ_ONLY_TRANSACTION: u16 = 1792;
    pub(crate) const READ_ONLY_MODE: u16 = 1836;
    /// MariaDB's equivalent of [`QUERY_TIMEOUT`].
    pub(crate) const STATEMENT_TIMEOUT: u16 = 1969;
    pub(crate) const QUERY_TIMEOUT: u16 = 3024;
}

/// Extended result codes, which sqlx reports as text.
///
/// <https://www.sqlite.org/rescode.html>
pub(super) mod sqlite {
    pub(crate) const ERROR: &str = "1";
    pub(crate) const BUSY: &str = "5";
    pub(crate) const READONLY: &str = "8";
    pub(crate) const BUSY_SNAPSHOT: &str = "517";
}
