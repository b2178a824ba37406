//! The codes by which the databases report errors.

/// <https://www.postgresql.org/docs/current/errcodes-appendix.html>
pub(super) mod sqlstate {
    /// The length of a SQLSTATE, which no result code of SQLite has.
    pub const LEN: usize = 5;

    // A class is the first two characters.
    pub const DATA_EXCEPTION_CLASS: &str = "22";
    #[cfg(feature = "postgres")]
    pub const CONSTRAINT_VIOLATION_CLASS: &str = "23";
    #[cfg(feature = "postgres")]
    pub const PLPGSQL_ERROR_CLASS: &str = "P0";

    pub const PROTOCOL_VIOLATION: &str = "08P01";
    pub const READ_ONLY_SQL_TRANSACTION: &str = "25006";
    pub const INVALID_AUTHORIZATION: &str = "28000";
    pub const INVALID_PASSWORD: &str = "28P01";
    pub const INVALID_CATALOG_NAME: &str = "3D000";
    pub const SERIALIZATION_FAILURE: &str = "40001";
    pub const DEADLOCK_DETECTED: &str = "40P01";
    pub const INSUFFICIENT_PRIVILEGE: &str = "42501";
    pub const UNDEFINED_COLUMN: &str = "42703";
    pub const UNDEFINED_TABLE: &str = "42P01";
    pub const TOO_MANY_CONNECTIONS: &str = "53300";
    pub const LOCK_NOT_AVAILABLE: &str = "55P03";
    pub const QUERY_CANCELED: &str = "57014";
    pub const ADMIN_SHUTDOWN: &str = "57P01";
    pub const CRASH_SHUTDOWN: &str = "57P02";
    pub const CANNOT_CONNECT_NOW: &str = "57P03";

    // MySQL takes these from ODBC.
    pub const COMMUNICATION_LINK_FAILURE: &str = "08S01";
    pub const TABLE_NOT_FOUND: &str = "42S02";
    pub const COLUMN_NOT_FOUND: &str = "42S22";
}

/// Error numbers, named as in the reference but without `ER_` and `_ERROR`.
///
/// <https://dev.mysql.com/doc/mysql-errors/8.0/en/server-error-reference.html>
#[cfg(feature = "mysql")]
pub(super) mod mysql {
    pub const CON_COUNT: u16 = 1040;
    pub const DBACCESS_DENIED: u16 = 1044;
    pub const BAD_NULL: u16 = 1048;
    pub const BAD_DB: u16 = 1049;
    pub const TABLEACCESS_DENIED: u16 = 1142;
    pub const COLUMNACCESS_DENIED: u16 = 1143;
    pub const TOO_MANY_USER_CONNECTIONS: u16 = 1203;
    pub const LOCK_WAIT_TIMEOUT: u16 = 1205;
    pub const USER_LIMIT_REACHED: u16 = 1226;
    pub const SPECIFIC_ACCESS_DENIED: u16 = 1227;
    pub const OPTION_PREVENTS_STATEMENT: u16 = 1290;
    pub const TRG_DOES_NOT_EXIST: u16 = 1360;
    pub const BINLOG_CREATE_ROUTINE_NEED_SUPER: u16 = 1419;
    pub const CANT_EXECUTE_IN_READ_ONLY_TRANSACTION: u16 = 1792;
    pub const READ_ONLY_MODE: u16 = 1836;
    /// MariaDB's equivalent of [`QUERY_TIMEOUT`].
    pub const STATEMENT_TIMEOUT: u16 = 1969;
    pub const QUERY_TIMEOUT: u16 = 3024;
}

/// Extended result codes, which sqlx reports as text.
///
/// <https://www.sqlite.org/rescode.html>
pub(super) mod sqlite {
    pub const ERROR: &str = "1";
    pub const BUSY: &str = "5";
    pub const READONLY: &str = "8";
    pub const BUSY_SNAPSHOT: &str = "517";
}
