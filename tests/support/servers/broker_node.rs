//! One process of a Kafka or NATS cluster, an AWS emulator, or an OpenTelemetry Collector.

use std::{path::PathBuf, process::Command, time::Duration};

use rustix::process::Signal;
use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use crate::{eventually, servers::child_process::ChildProcess};

/// Generous, for busy machines. A node that exits fails the test immediately.
const START_TIMEOUT: Duration = Duration::from_secs(400);

/// A broker process that a test can stop, kill, pause and restart.
#[derive(Serialize, Deserialize)]
pub struct BrokerNode {
    pub(crate) process: ChildProcess,
    port: u16,
    /// A request that the node answers once it is ready.
    probe: Vec<u8>,
}

impl BrokerNode {
    /// Starts the process without waiting for it, since a cluster is only ready as a whole.
    pub(crate) async fn spawn(dir: PathBuf, command: Command, port: u16, probe: &[u8]) -> Self {
        Self {
            process: ChildProcess::spawn(dir, command).await,
            port,
            probe: probe.to_vec(),
        }
    }

    /// Returns the client port. Kafka's is that of the plaintext listener.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns what the node has logged, including before restarts.
    pub fn log(&self) -> String {
        self.process.output()
    }

    /// Returns the CPU time of the running process.
    pub fn cpu_time(&self) -> Duration {
        self.process.cpu_time()
    }

    /// Shuts the node down gracefully.
    pub async fn stop(&self) {
        self.process.signal(Signal::TERM);
        self.process.wait_exit().await;
    }

    /// Sends SIGKILL and waits for the exit.
    pub async fn kill(&self) {
        self.process.signal(Signal::KILL);
        self.process.wait_exit().await;
    }

    /// Restarts on the same data and ports after [`stop`](Self::stop) or [`kill`](Self::kill), and
    /// waits until the node answers. A Kafka node needs a majority of its cluster for that.
    pub async fn restart(&self) {
        self.process.restart().await;
        self.wait_ready().await;
    }

    /// Sends SIGSTOP. Connections stay open, but get no responses.
    pub fn pause(&self) {
        self.process.signal(Signal::STOP);
    }

    /// Ends [`pause`](Self::pause).
    pub fn resume(&self) {
        self.process.signal(Signal::CONT);
    }

    pub(crate) async fn wait_ready(&self) {
        eventually(START_TIMEOUT, "the broker is ready", async || {
            assert!(
                self.process.is_running(),
                "the broker exited (has `install.sh aws kafka nats` been run?): {}",
                self.log()
            );
            self.handshake().await.map_err(|_| self.log())
        })
        .await;
    }

    async fn handshake(&self) -> std::io::Result<()> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.port)).await?;
        stream.write_all(&self.probe).await?;
        stream.read_u8().await.map(drop)
    }
}
