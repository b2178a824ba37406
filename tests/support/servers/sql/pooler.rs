//! PgBouncer in front of a private PostgreSQL server.

use std::{cell::Cell, process::Command};

use tokio::net::TcpStream;

use super::{Engine, SqlServer, TIMEOUT};
use crate::{
    eventually, ports,
    servers::child_process::{self, ChildProcess},
};

thread_local! {
    static IS_SELECTED: Cell<bool> = const { Cell::new(false) };
}

/// A PgBouncer in transaction mode, otherwise with its default settings.
///
/// It serves every database and role of its server. Connect with
/// [`TestDatabase::url_via`](super::TestDatabase::url_via).
pub struct Pooler {
    process: ChildProcess,
    port: u16,
}

impl Pooler {
    /// Returns `true` if the store under test is `pgbouncer`. Call it from the test's own thread.
    pub fn is_selected() -> bool {
        IS_SELECTED.get()
    }

    /// Sets whether this thread's test connects through a pooler.
    pub fn set_selected(is_selected: bool) {
        IS_SELECTED.set(is_selected);
    }

    pub async fn start(server: &SqlServer) -> Self {
        Self::start_with(server, &[]).await
    }

    /// Starts a pooler with extra lines of `pgbouncer.ini`, such as `default_pool_size = 1`.
    pub async fn start_with(server: &SqlServer, settings: &[&str]) -> Self {
        assert_eq!(server.engine, Engine::Postgres);

        let dir = child_process::create_dir();
        let port = ports::allocate(1);
        let mut command = Command::new(child_process::script_path("pgbouncer.sh"));
        command
            .arg(dir.join("data"))
            .arg(port.to_string())
            .arg(server.port.expect("a server").to_string())
            .args(settings);

        let process = ChildProcess::spawn(dir, command).await;
        eventually(TIMEOUT, "PgBouncer listens", async || {
            assert!(
                process.is_running(),
                "PgBouncer exited (has `install.sh sql` been run?): {}",
                process.output()
            );
            TcpStream::connect(("127.0.0.1", port)).await.is_ok()
        })
        .await;

        Self { process, port }
    }

    /// Returns the port that clients connect to.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the pooler's log.
    pub fn output(&self) -> String {
        self.process.output()
    }
}
