//! A private MongoDB server.

use std::fs;
use std::process::Command;
use std::time::Duration;

use mongodb::Client;
use mongodb::bson::{Document, doc};
use mongodb::options::ClientOptions;
use rustix::process::Signal;
use tokio::time::timeout;

use super::child_process::{self, ChildProcess};
use super::eventually;
use super::ports;

/// How long a server may take to serve.
pub(super) const START_TIMEOUT: Duration = Duration::from_secs(400);

/// One `mongod`: a standalone, or a member of a [`ReplicaSet`](super::ReplicaSet).
pub struct Mongo {
    process: ChildProcess,
    port: u16,
    /// What a client has to say of TLS, as options of a URI.
    tls: String,
}

impl Mongo {
    /// A server that is no replica set: no transactions, no change streams.
    pub async fn standalone() -> Self {
        Self::standalone_with(&[]).await
    }

    /// The same, with more arguments, such as `--auth`.
    pub async fn standalone_with(args: &[&str]) -> Self {
        let mongo = Self::start(args, "").await;
        mongo.wait_ready(|_| true).await;
        mongo
    }

    /// Its port on 127.0.0.1.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Leads to this server alone.
    pub fn uri(&self) -> String {
        let (port, tls) = (self.port, &self.tls);
        format!("mongodb://127.0.0.1:{port}/?directConnection=true{tls}")
    }

    /// A client of the calling test's runtime.
    pub async fn client(&self) -> Client {
        Client::with_uri_str(self.uri()).await.expect("a client")
    }

    /// Kills it (-9) and waits until it is gone.
    pub async fn kill(&self) {
        self.process.signal(Signal::KILL);
        self.process.wait_exit().await;
    }

    /// Shuts it down cleanly.
    pub async fn stop(&self) {
        self.process.signal(Signal::TERM);
        self.process.wait_exit().await;
    }

    /// Starts it on the same data and port, after [`kill`](Self::kill) or [`stop`](Self::stop).
    pub async fn restart(&self) {
        self.restart_until(|_| true).await;
    }

    pub(super) async fn restart_until(&self, is_ready: impl Fn(&Document) -> bool) {
        self.process.restart().await;
        self.wait_ready(is_ready).await;
    }

    /// Freezes the process: connections stay open, nothing answers.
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

    /// Runs an administrative command on this very server; waits a few seconds at most.
    pub async fn admin_command(&self, command: Document) -> mongodb::error::Result<Document> {
        let mut options = ClientOptions::parse(self.uri()).await?;
        options.server_selection_timeout = Some(Duration::from_secs(2));
        let client = Client::with_options(options)?;

        let result = timeout(
            Duration::from_secs(5),
            client.database("admin").run_command(command),
        )
        .await;
        // Shutdown waits for the driver's server monitor and has no timeout of its own.
        let _ = timeout(Duration::from_secs(5), client.shutdown().immediate(true)).await;
        result.unwrap_or_else(|_| Err(std::io::Error::from(std::io::ErrorKind::TimedOut).into()))
    }

    pub(super) async fn start(args: &[&str], tls: &str) -> Self {
        let dir = child_process::create_dir();
        let data = dir.join("data");
        fs::create_dir(&data).expect("a data folder");

        let port = ports::allocate(1);
        let mut command = Command::new(child_process::script_path("mongod.sh"));
        command.arg(data).arg(port.to_string()).args(args);

        Self {
            process: ChildProcess::spawn(dir, command).await,
            port,
            tls: tls.to_owned(),
        }
    }

    /// Waits until the server's `hello` says what is expected.
    pub(super) async fn wait_ready(&self, is_ready: impl Fn(&Document) -> bool) {
        eventually(START_TIMEOUT, "mongod serves", async || {
            assert!(
                self.process.is_running(),
                "mongod ended (install.sh brings it): {}",
                self.process.output()
            );
            self.admin_command(doc! { "hello": 1 })
                .await
                .is_ok_and(|hello| is_ready(&hello))
        })
        .await;
    }
}
