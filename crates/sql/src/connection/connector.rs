//! Opens connections: chooses a host, and verifies that its server is fit for use.

use std::{
    io,
    path::PathBuf,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use toa_outbox_core::{
    error::BoxError,
    util::{clock::format_duration, lock::lock},
};
use tokio::{runtime::Handle, time::timeout};

use super::{
    driver::{Connection, Host},
    file::{DatabaseFile, OpenFiles},
    record::Record,
    settings::{self, PostgresDefaults},
};
use crate::{dialect::Dialect, error::ConnectionError};

/// The time allowed for each host.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The time allowed for getting a connection, and again for each request.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// A commit that has waited for longer is stalled. Less than [`REQUEST_TIMEOUT`], so that every
/// commit that we have given up on counts.
const STALL_SECONDS: u32 = 10;

pub(crate) struct Connector {
    pub(crate) dialect: Dialect,
    pub(crate) file: Option<Arc<DatabaseFile>>,
    hosts: Mutex<Vec<Host>>,
    /// The index of the host that was last found to be the primary.
    primary: AtomicUsize,
    needs_primary: AtomicBool,
    /// The current schema of the first connection to PostgreSQL. Later ones must not move away.
    pub(crate) default_schema: OnceLock<String>,
    /// What PostgreSQL calls the database of the first connection.
    pub(crate) database: OnceLock<String>,
}

/// An open connection. Dropping it closes the connection.
pub(crate) struct PhysicalConnection {
    connection: Option<Box<dyn Connection>>,
    /// The database that a MySQL session has selected with `USE`.
    pub(crate) database: Option<String>,
    pub(crate) defaults: PostgresDefaults,
    pub(super) files: Option<OpenFiles>,
}

impl Connector {
    pub(crate) fn new(dialect: Dialect, hosts: Vec<Host>, path: Option<PathBuf>) -> Self {
        Self {
            dialect,
            file: path.map(DatabaseFile::new).map(Arc::new),
            hosts: Mutex::new(hosts),
            primary: AtomicUsize::new(0),
            needs_primary: AtomicBool::new(false),
            default_schema: OnceLock::new(),
            database: OnceLock::new(),
        }
    }

    /// Refuses read-only and stalled servers from now on. A relay must not act on stale reads.
    pub(crate) fn require_primary(&self) {
        self.needs_primary.store(true, Relaxed);
    }

    pub(crate) fn needs_primary(&self) -> bool {
        self.needs_primary.load(Relaxed)
    }

    /// Makes later connections use the hosts and credentials of `other`.
    pub(crate) fn adopt(&self, other: &Self) {
        let hosts = lock(&other.hosts).clone();
        *lock(&self.hosts) = hosts;
    }

    /// Connects to the first host that accepts writes. A single host may be read-only, unless a
    /// primary is [required](Self::require_primary).
    pub(crate) async fn connect(&self) -> Result<PhysicalConnection, BoxError> {
        let hosts = lock(&self.hosts).clone();
        if let [host] = &hosts[..] {
            let role = if self.needs_primary() {
                HostRole::Primary
            } else {
                HostRole::Any
            };
            return self.open(host, role).await;
        }

        let first = self.primary.load(Relaxed);
        let mut failures = Vec::new();
        for index in (0..hosts.len()).map(|offset| (first + offset) % hosts.len()) {
            match self.open(&hosts[index], HostRole::Primary).await {
                Ok(physical) => {
                    self.primary.store(index, Relaxed);
                    return Ok(physical);
                }
                Err(error) => failures.push((index, error)),
            }
        }

        Err(ConnectionError::for_hosts(failures))
    }

    /// Connects to `host` and greets it, within the time limit.
    async fn open(&self, host: &Host, role: HostRole) -> Result<PhysicalConnection, BoxError> {
        let handshake = async {
            if let Some(file) = &self.file {
                file.verify()?;
            }

            let mut physical = PhysicalConnection {
                connection: Some(host().await?),
                database: None,
                defaults: PostgresDefaults::default(),
                files: None,
            };
            self.greet(&mut physical, role).await?;
            Ok(physical)
        };

        // SQLite may have to wait for a lock.
        let limit = match self.dialect {
            Dialect::Sqlite => REQUEST_TIMEOUT,
            Dialect::Postgres | Dialect::MySql => CONNECT_TIMEOUT,
        };

        timeout(limit, handshake)
            .await
            .map_err(|_| timed_out(format!("timed out after {}", format_duration(limit))))?
    }

    /// Sends the [greeting](settings::greeting), a connection's first request, and records the
    /// server's defaults. Fails if the server is too old, stalled, or does not have `role`.
    async fn greet(
        &self,
        physical: &mut PhysicalConnection,
        role: HostRole,
    ) -> Result<(), BoxError> {
        let greeting = settings::greeting(self.dialect);
        let output = physical.connection().run(&greeting).await?;

        // SQLite has no server to check. Record which files are open, to notice a replacement.
        if let Some(file) = &self.file {
            physical.files = Some(file.opened());
            return Ok(());
        }

        // The columns are the version, whether the server is read-only and, on PostgreSQL, the
        // default schema, the encoding, `synchronous_commit` and the database.
        let server = Record::single(output.records());
        check_version(self.dialect, server.text(0)?)?;
        if role == HostRole::Primary && server.flag(1)? {
            return Err(ConnectionError::ReadOnly.into());
        }

        if self.dialect == Dialect::Postgres {
            if let Some(schema) = server.text_opt(2)? {
                self.default_schema.get_or_init(|| schema.to_owned());
            }
            let database = server.text(5)?;
            self.database.get_or_init(|| database.to_owned());
            physical.defaults = PostgresDefaults {
                is_sql_ascii: server.text(3)? == "SQL_ASCII",
                is_asynchronous: server.text(4)? == "off",
            };
        }

        // A server is stalled while our commits wait for a replica. No timeout ends that wait, so a
        // relay, which `needs_primary`, would use up the server's connections by replacing its own.
        if self.needs_primary() && has_stalled_commits(self.dialect, physical).await {
            return Err(ConnectionError::Stalled.into());
        }

        Ok(())
    }
}

/// The role that a host must have.
#[derive(Clone, Copy, PartialEq, Eq)]
enum HostRole {
    /// It accepts writes.
    Primary,
    Any,
}

pub(super) fn timed_out(problem: String) -> BoxError {
    sqlx::Error::Io(io::Error::new(io::ErrorKind::TimedOut, problem)).into()
}

/// Returns `true` if a commit of this user is waiting for a replica.
///
/// No timeout ends that wait, and neither does closing the socket. If we replaced each connection
/// that is stuck in it, we would use up all those of the server.
async fn has_stalled_commits(dialect: Dialect, physical: &mut PhysicalConnection) -> bool {
    let stalled = physical.connection().run(&stalled_commits(dialect)).await;
    stalled.is_ok_and(|output| !output.records().is_empty())
}

/// Returns a query for the stalled commits of this user. Not every compatible server has its views.
pub(crate) fn stalled_commits(dialect: Dialect) -> String {
    if dialect == Dialect::Postgres {
        format!(
            "SELECT 1 FROM pg_catalog.pg_stat_activity WHERE usename = session_user \
             AND wait_event = 'SyncRep' AND query_start < now() - interval '{STALL_SECONDS} s'"
        )
    } else {
        format!(
            "SELECT 1 FROM information_schema.processlist \
             WHERE user = substring_index(user(), '@', 1) AND time > {STALL_SECONDS} \
             AND (state LIKE '%commit%' OR state LIKE '%semi-sync%')"
        )
    }
}

fn check_version(dialect: Dialect, version: &str) -> Result<(), ConnectionError> {
    let (product, minimum) = if dialect == Dialect::Postgres {
        // For `CREATE OR REPLACE TRIGGER`.
        ("PostgreSQL", "14")
    } else if version.contains("MariaDB") {
        ("MariaDB", "10.6")
    } else {
        // For the collation `utf8mb4_0900_bin`.
        ("MySQL", "8.0.17")
    };

    let numbers = |text: &str| -> Vec<u32> {
        text.split(|c: char| !c.is_ascii_digit())
            .map_while(|part| part.parse().ok())
            .collect()
    };
    if numbers(version) >= numbers(minimum) {
        return Ok(());
    }

    Err(ConnectionError::Version {
        product,
        actual: version.to_owned(),
        minimum,
    })
}

impl PhysicalConnection {
    pub(crate) fn connection(&mut self) -> &mut dyn Connection {
        self.connection.as_deref_mut().expect("taken only on drop")
    }
}

impl Drop for PhysicalConnection {
    fn drop(&mut self) {
        let Some(connection) = self.connection.take() else {
            return;
        };

        if self
            .files
            .as_ref()
            .is_some_and(|files| files.verify().is_err())
        {
            // Closing it could checkpoint the old write-ahead log into the restored database.
            std::mem::forget(connection);
        } else if let Ok(runtime) = Handle::try_current() {
            // Servers log a connection that ends without notice as an error.
            runtime.spawn(timeout(CONNECT_TIMEOUT, connection.close()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_versions_are_refused() {
        for (dialect, version, is_supported) in [
            (Dialect::Postgres, "9.6.24", false),
            (Dialect::Postgres, "13.16 (Debian 13.16-1)", false),
            (Dialect::Postgres, "14.0", true),
            (Dialect::Postgres, "19beta1", true),
            (Dialect::MySql, "5.7.44-log", false),
            (Dialect::MySql, "8.0.16", false),
            (Dialect::MySql, "8.0.36-28", true),
            (Dialect::MySql, "10.5.27-MariaDB", false),
            (Dialect::MySql, "10.11.14-MariaDB-0+deb12u2", true),
        ] {
            assert_eq!(
                check_version(dialect, version).is_ok(),
                is_supported,
                "{version}"
            );
        }
    }
}
