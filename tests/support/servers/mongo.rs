//! A private MongoDB server.

use std::{fs, io, process::Command, time::Duration};

use mongodb::{
    Client,
    bson::{Document, doc},
    options::ClientOptions,
};
use rustix::process::Signal;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::{
    eventually, ports,
    servers::child_process::{self, ChildProcess},
};

pub(super) const START_TIMEOUT: Duration = Duration::from_secs(400);

/// Short, because a probe is repeated and its server may be down.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);

/// Enables fail points, and speeds up the TTL monitor and the shutdown.
const TEST_PARAMETERS: [&str; 3] = [
    "--setParameter=enableTestCommands=1",
    "--setParameter=ttlMonitorSleepSecs=1",
    "--setParameter=shutdownTimeoutMillisForSignaledShutdown=100",
];

/// One server: a standalone, a member of a [`ReplicaSet`](crate::ReplicaSet), or a `mongos`.
#[derive(Serialize, Deserialize)]
pub struct Mongo {
    process: ChildProcess,
    port: u16,
    /// TLS options to append to the URI.
    tls: String,
}

impl Mongo {
    /// Starts a standalone server, which has no transactions or change streams.
    pub async fn standalone() -> Self {
        Self::standalone_with(&[]).await
    }

    /// Starts a standalone server with extra arguments, such as `--auth`.
    pub async fn standalone_with(args: &[&str]) -> Self {
        let mongo = Self::start(args, "").await;
        mongo.wait_ready(|_| true).await;
        mongo
    }

    /// Starts a `mongos` for the config servers in `seed_list`.
    pub(super) async fn router(seed_list: &str) -> Self {
        let port = ports::allocate(1);
        let mut command = Command::new(child_process::script_path("mongos.sh"));
        command.arg(port.to_string()).arg(seed_list);

        let router = Self {
            process: ChildProcess::spawn(child_process::create_dir(), command).await,
            port,
            tls: String::new(),
        };
        router.wait_ready(|_| true).await;
        router
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns a URI that connects directly to this server.
    pub fn uri(&self) -> String {
        let port = self.port;
        let tls = &self.tls;
        format!("mongodb://127.0.0.1:{port}/?directConnection=true{tls}")
    }

    /// Creates a client on the current runtime.
    pub async fn client(&self) -> Client {
        Client::with_uri_str(self.uri()).await.expect("a client")
    }

    /// Sends SIGKILL and waits for the exit.
    pub async fn kill(&self) {
        self.process.signal(Signal::KILL);
        self.process.wait_exit().await;
    }

    /// Sends SIGTERM and waits for the exit.
    pub async fn stop(&self) {
        self.process.signal(Signal::TERM);
        self.process.wait_exit().await;
    }

    /// Restarts on the same data and port after [`kill`](Self::kill) or [`stop`](Self::stop).
    pub async fn restart(&self) {
        self.restart_until(|_| true).await;
    }

    pub(super) async fn restart_until(&self, is_ready: impl Fn(&Document) -> bool) {
        self.process.restart().await;
        self.wait_ready(is_ready).await;
    }

    /// Sends SIGSTOP. Connections stay open, but get no responses.
    pub fn pause(&self) {
        self.process.signal(Signal::STOP);
    }

    /// Ends [`pause`](Self::pause).
    pub fn resume(&self) {
        self.process.signal(Signal::CONT);
    }

    pub fn cpu_time(&self) -> Duration {
        self.process.cpu_time()
    }

    /// Runs a command on this server's `admin` database, with a 30 s timeout.
    pub async fn admin_command(&self, command: Document) -> mongodb::error::Result<Document> {
        self.run_admin(command, COMMAND_TIMEOUT).await
    }

    /// Runs `hello`, and gives up early if the server does not respond.
    pub(super) async fn hello(&self) -> mongodb::error::Result<Document> {
        self.run_admin(doc! { "hello": 1 }, PROBE_TIMEOUT).await
    }

    /// Returns `true` if the process exists, even if it is paused.
    pub(super) fn is_running(&self) -> bool {
        self.process.is_running()
    }

    /// Runs a command on a new client, and gives up after `limit`.
    async fn run_admin(
        &self,
        command: Document,
        limit: Duration,
    ) -> mongodb::error::Result<Document> {
        let mut options = ClientOptions::parse(self.uri()).await?;
        options.server_selection_timeout = Some(limit / 2);
        let client = Client::with_options(options)?;

        let result = timeout(limit, client.database("admin").run_command(command)).await;
        // Shutdown waits for the driver's server monitor and has no timeout of its own.
        let _ = timeout(Duration::from_secs(5), client.shutdown().immediate(true)).await;
        result.unwrap_or_else(|_| Err(io::Error::from(io::ErrorKind::TimedOut).into()))
    }

    pub(super) async fn start(args: &[&str], tls: &str) -> Self {
        let dir = child_process::create_dir();
        let data = dir.join("data");
        fs::create_dir(&data).expect("a data directory");

        let port = ports::allocate(1);
        let mut command = Command::new(child_process::script_path("mongod.sh"));
        command.arg(data).arg(port.to_string());
        command.args(TEST_PARAMETERS).args(args);

        Self {
            process: ChildProcess::spawn(dir, command).await,
            port,
            tls: tls.to_owned(),
        }
    }

    /// Waits until the server's `hello` response satisfies `is_ready`.
    pub(super) async fn wait_ready(&self, is_ready: impl Fn(&Document) -> bool) {
        eventually(START_TIMEOUT, "mongod is ready", async || {
            assert!(
                self.process.is_running(),
                "mongod exited (has install.sh been run?): {}",
                self.process.output()
            );
            self.hello().await.is_ok_and(|hello| is_ready(&hello))
        })
        .await;
    }
}
