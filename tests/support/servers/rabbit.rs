//! A private RabbitMQ node.

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use rustix::process::Signal;
use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use crate::{
    Identity, eventually, ports,
    servers::child_process::{self, ChildProcess},
    unique,
};

/// Generous, for busy machines. A node that exits fails the test immediately.
const START_TIMEOUT: Duration = Duration::from_secs(400);

/// The frame type of `connection.start`.
const METHOD_FRAME: u8 = 1;

/// A node with its own port mapper, cookie and data, isolated from any system broker.
#[derive(Serialize, Deserialize)]
pub struct Rabbit {
    process: ChildProcess,
    port: u16,
    tls_port: Option<u16>,
}

impl Rabbit {
    /// Starts a node and waits until it accepts AMQP connections, which takes several seconds.
    pub async fn start() -> Self {
        Self::start_with(&[]).await
    }

    /// Starts a node with extra `rabbitmq.conf` lines, such as `max_message_size = 1048576`.
    pub async fn start_with(config: &[&str]) -> Self {
        Self::start_in(child_process::create_dir(), config).await
    }

    /// Starts a cluster whose nodes can be killed and restarted individually.
    pub async fn cluster(nodes: usize) -> Vec<Self> {
        let cookie = unique("cookie");
        let mut cluster: Vec<Self> = Vec::new();
        for _ in 0..nodes {
            let dir = child_process::create_dir();
            let cookie_path = dir.join(".erlang.cookie");
            fs::write(&cookie_path, &cookie).expect("a cookie");
            let permissions = fs::Permissions::from_mode(0o400);
            fs::set_permissions(&cookie_path, permissions).expect("an owner-only cookie file");

            let node = match cluster.first() {
                Some(first) => first.start_peer(dir).await,
                None => Self::start_in(dir, &[]).await,
            };
            cluster.push(node);
        }

        cluster
    }

    /// Starts a node in `dir` that shares this node's port mapper and joins its cluster.
    async fn start_peer(&self, dir: PathBuf) -> Self {
        let mapper_port = self.port + 2;
        fs::write(dir.join("mapper"), mapper_port.to_string()).expect("a port mapper file");

        let name = format!("toa{}@localhost", self.port);
        let config = format!("cluster_formation.classic_config.nodes.1 = {name}");
        Self::start_in(dir, &[&config]).await
    }

    async fn start_in(dir: PathBuf, config: &[&str]) -> Self {
        fs::write(dir.join("rabbitmq.conf"), config.join("\n") + "\n").expect("rabbitmq.conf");

        // AMQP, distribution, port mapper.
        let port = ports::allocate(3);
        let mut command = Command::new(child_process::script_path("rabbit.sh"));
        command
            .arg(&dir)
            .arg(port.to_string())
            .arg("rabbitmq-server");

        let rabbit = Self {
            process: ChildProcess::spawn(dir, command).await,
            port,
            tls_port: None,
        };
        rabbit.wait_ready().await;
        rabbit
    }

    /// Starts a node with an extra TLS listener that requires client certificates signed by `ca`.
    pub async fn start_tls(ca: &Path, identity: &Identity) -> Self {
        let port = ports::allocate(1);
        let option = |name: &str, path: &Path| format!("ssl_options.{name} = {}", path.display());
        let config = [
            format!("listeners.ssl.1 = 127.0.0.1:{port}"),
            option("cacertfile", ca),
            option("certfile", &identity.cert),
            option("keyfile", &identity.key),
            "ssl_options.verify = verify_peer".into(),
            "ssl_options.fail_if_no_peer_cert = true".into(),
        ];

        let config: Vec<&str> = config.iter().map(String::as_str).collect();
        Self {
            tls_port: Some(port),
            ..Self::start_with(&config).await
        }
    }

    pub fn tls_port(&self) -> u16 {
        self.tls_port.expect("a node started with TLS")
    }

    pub fn uri(&self) -> String {
        format!("amqp://guest:guest@127.0.0.1:{}/%2f", self.port)
    }

    /// Creates an empty virtual host and returns its URI. Much cheaper than starting a node.
    pub async fn create_vhost(&self) -> String {
        let name = unique("vhost");
        let create = format!(
            r#"V = <<"{name}">>, User = <<"guest">>, All = <<".*">>,
            ok = rabbit_vhost:add(V, User),
            ok = rabbit_auth_backend_internal:set_permissions(User, V, All, All, All, User)."#
        );
        self.ctl(&["eval", &create]).await.expect("a virtual host");
        self.uri().replace("%2f", &name)
    }

    /// Creates a user whose only permission is to write to what `pattern` matches. Returns its URI.
    pub async fn create_writer(&self, pattern: &str) -> String {
        let name = unique("user");
        let create = format!(
            r#"U = <<"{name}">>, None = <<"^$">>,
            ok = rabbit_auth_backend_internal:add_user(U, <<"guest">>, U),
            ok = rabbit_auth_backend_internal:set_permissions(
                U, <<"/">>, None, <<"{pattern}">>, None, U)."#
        );
        self.ctl(&["eval", &create]).await.expect("a user");
        self.uri().replacen("guest", &name, 1)
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    /// Runs `rabbitmqctl` and returns its stdout, or its stderr on failure.
    pub async fn ctl(&self, args: &[&str]) -> Result<String, String> {
        // Erlang yields so often that it takes minutes to start beside busy tests. In its own
        // session, the scheduler gives it its own share of the CPU.
        let output = tokio::process::Command::new("setsid")
            .arg(child_process::script_path("rabbit.sh"))
            .arg(self.process.dir())
            .arg(self.port.to_string())
            .args(["rabbitmqctl", "--quiet"])
            .args(args)
            .kill_on_drop(true)
            .output()
            .await
            .map_err(|error| error.to_string())?;

        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        if output.status.success() {
            Ok(text(&output.stdout))
        } else {
            Err(text(&output.stderr))
        }
    }

    /// Shuts the node down gracefully. Clients are notified and durable queues are kept.
    pub async fn stop(&self) {
        self.process.signal(Signal::TERM);
        self.process.wait_exit().await;
    }

    /// Sends SIGKILL and waits for the exit.
    pub async fn kill(&self) {
        self.process.signal(Signal::KILL);
        self.process.wait_exit().await;
    }

    /// Restarts on the same data and port after [`stop`](Self::stop) or [`kill`](Self::kill).
    pub async fn restart(&self) {
        self.process.restart().await;
        self.wait_ready().await;
    }

    pub(super) fn is_running(&self) -> bool {
        self.process.is_running()
    }

    /// Sends SIGSTOP. Connections stay open, but get no responses.
    pub fn pause(&self) {
        self.process.signal(Signal::STOP);
    }

    /// Ends [`pause`](Self::pause).
    pub fn resume(&self) {
        self.process.signal(Signal::CONT);
    }

    /// Returns the CPU time used since the last start.
    pub fn cpu_time(&self) -> Duration {
        self.process.cpu_time()
    }

    /// Counts the channel closures that the broker logged because `exchange` was missing.
    pub fn missing_exchange_errors(&self, exchange: &str) -> usize {
        let name = format!("log/toa{}@localhost.log", self.port);
        let log = fs::read_to_string(self.process.dir().join(name)).expect("the broker's log");
        log.matches(&format!("no exchange '{exchange}'")).count()
    }

    /// Closes all client connections. Clients can reconnect immediately.
    pub async fn close_all_connections(&self) {
        self.ctl(&["close_all_connections", "closed by a test"])
            .await
            .expect("closed connections");
    }

    /// Raises the memory alarm, so that the node stops reading from publishers.
    pub async fn block(&self) {
        self.ctl(&["set_vm_memory_high_watermark", "0"])
            .await
            .expect("a raised memory alarm");
    }

    /// Ends [`block`](Self::block).
    pub async fn unblock(&self) {
        self.ctl(&["set_vm_memory_high_watermark", "0.4"])
            .await
            .expect("a cleared memory alarm");
    }

    /// Suspends a queue's process, so that messages routed to it are never confirmed.
    pub async fn suspend_queue(&self, queue: &str) {
        self.signal_queue(queue, "suspend").await;
    }

    /// Ends [`suspend_queue`](Self::suspend_queue).
    pub async fn resume_queue(&self, queue: &str) {
        self.signal_queue(queue, "resume").await;
    }

    /// Deletes a stream but keeps its queue and bindings, like a deletion that fails halfway.
    /// RabbitMQ then closes every connection that publishes to it.
    pub async fn corrupt_stream(&self, stream: &str) {
        let delete = "ra:process_command({rabbit_stream_coordinator, node()}, \
                      {delete_stream, maps:get(name, amqqueue:get_type_state(Q)), #{}})";
        self.eval_on_queue(stream, delete)
            .await
            .expect("a deleted stream");

        let probe = "rabbit_stream_coordinator:register_listener(Q)";
        eventually(START_TIMEOUT, "the stream is deleted", async || {
            let output = self
                .eval_on_queue(stream, probe)
                .await
                .expect("a probe result");
            output.contains("stream_not_found")
        })
        .await;
    }

    async fn signal_queue(&self, queue: &str, action: &str) {
        let expression = format!("sys:{action}(amqqueue:get_pid(Q))");
        self.eval_on_queue(queue, &expression).await.expect(action);
    }

    /// Evaluates an Erlang expression with `Q` bound to the queue.
    async fn eval_on_queue(&self, queue: &str, expression: &str) -> Result<String, String> {
        let script = format!(
            "{{ok, Q}} = rabbit_amqqueue:lookup(rabbit_misc:r(<<\"/\">>, queue, <<\"{queue}\">>)), \
             {expression}."
        );
        self.ctl(&["eval", &script]).await
    }

    async fn wait_ready(&self) {
        eventually(START_TIMEOUT, "RabbitMQ is ready", async || {
            assert!(
                self.process.is_running(),
                "RabbitMQ exited (has install.sh been run?): {}",
                self.process.output()
            );

            self.handshake()
                .await
                .is_ok_and(|frame| frame == METHOD_FRAME)
        })
        .await;
    }

    /// Sends the AMQP protocol header and returns the type of the response frame.
    async fn handshake(&self) -> std::io::Result<u8> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.port)).await?;
        stream.write_all(b"AMQP\x00\x00\x09\x01").await?;
        stream.read_u8().await
    }
}
