//! The server settings that our statements depend on.
//!
//! On PostgreSQL they last for one transaction, because a pooler may give the session to the
//! application afterwards. MySQL has no such scope, and its poolers track the settings instead.
//!
//! The server's timeouts are shorter than [ours](super::connector::REQUEST_TIMEOUT), because
//! closing a socket does not end a waiting statement.

use super::driver::{list, postgres_literal};
use crate::dialect::Dialect;

const STATEMENT_SECONDS: u32 = 25;

/// Short, so that a locked table does not keep the connections from the other outboxes.
const LOCK_SECONDS: u32 = 2;

/// The defaults of a PostgreSQL session that need overriding only if they are unusual.
#[derive(Clone, Copy, Default)]
pub(crate) struct PostgresDefaults {
    pub(super) is_sql_ascii: bool,
    /// Whether a commit returns before it is durable.
    pub(super) is_asynchronous: bool,
}

/// Returns the first request of a connection.
///
/// A server replies with its version and whether it is read-only. PostgreSQL adds the default
/// schema, its encoding and `synchronous_commit`.
pub(super) fn greeting(dialect: Dialect) -> String {
    let is_read_only = dialect.is_read_only();
    match dialect {
        Dialect::Postgres => format!(
            "SET LOCAL search_path TO DEFAULT; \
             SELECT current_setting('server_version'), {is_read_only}, current_schema()::text, \
             current_setting('server_encoding'), current_setting('synchronous_commit'), \
             current_database()::text"
        ),
        // At the default isolation level, gap locks would block the application's inserts. The
        // character set of the caller's options or of the server may lack some characters.
        Dialect::MySql => format!(
            "SET NAMES utf8mb4; SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED; \
             SET SESSION autocommit = 1, completion_type = 0, sql_safe_updates = 0, \
             sql_big_selects = 1, sql_select_limit = {}, wait_timeout = 20, \
             innodb_lock_wait_timeout = {LOCK_SECONDS}, lock_wait_timeout = {LOCK_SECONDS} \
             /*!80000 , max_execution_time = {STATEMENT_SECONDS}000 */ \
             /*M! , max_statement_time = {STATEMENT_SECONDS} */; SELECT version(), {is_read_only}",
            u64::MAX,
        ),
        // The read opens the write-ahead log.
        Dialect::Sqlite => format!(
            "PRAGMA busy_timeout = {STATEMENT_SECONDS}000; SELECT count(*) FROM sqlite_master"
        ),
    }
}

/// Returns the statements that start each of our transactions on PostgreSQL. `defaults` describes
/// the unusual server settings that need overriding.
pub(super) fn postgres_prelude(schema: Option<&str>, defaults: PostgresDefaults) -> String {
    let statement_timeout = format!("{STATEMENT_SECONDS}s");
    let lock_timeout = format!("{LOCK_SECONDS}s");
    let search_path = schema.map(|name| Dialect::Postgres.quote(name));

    let mut settings = vec![
        // An outbox goes from empty to large faster than its statistics, so plans must not depend
        // on them.
        ("enable_seqscan", "off"),
        ("enable_sort", "off"),
        ("enable_bitmapscan", "off"),
        ("enable_hashjoin", "off"),
        ("enable_mergejoin", "off"),
        ("jit", "off"),
        ("max_parallel_workers_per_gather", "0"),
        ("client_min_messages", "error"),
        // A row-level security policy that would hide rows causes an error instead.
        ("row_security", "off"),
        // Frees the locks of a frozen relay.
        ("idle_in_transaction_session_timeout", "10s"),
        ("statement_timeout", &statement_timeout),
        ("lock_timeout", &lock_timeout),
    ];

    if let Some(path) = &search_path {
        // A single schema, or an outbox could be paired with the registry of another.
        settings.push(("search_path", path));
    }
    if defaults.is_sql_ascii {
        // Such a database may hold invalid UTF-8, on which the server's conversion would fail the
        // whole query. Read the bytes unconverted, so that invalid text fails only its row.
        settings.push(("client_encoding", "SQL_ASCII"));
    }
    if defaults.is_asynchronous {
        // With `synchronous_commit = off`, a crash could undo a commit that we have acted on.
        settings.push(("synchronous_commit", "local"));
    }

    // `true` limits each setting to the transaction.
    let calls = settings
        .iter()
        .map(|(name, value)| format!("set_config('{name}', {}, true)", postgres_literal(value)));
    format!(
        "SET TRANSACTION ISOLATION LEVEL READ COMMITTED; SELECT {}",
        list(calls)
    )
}
