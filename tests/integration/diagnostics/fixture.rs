//! Servers with authentication and TLS, and a runner for tables of misconfigured sidecars.

use std::{fs, os::unix::fs::PermissionsExt, process::Stdio, time::Duration};

use bson::doc;
use mongodb::Client;
use tempfile::TempDir;
use test_support::{BrokerAdmin, CertAuthority, Identity, Rabbit, ReplicaSet, unique};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    net::TcpListener,
    process::{Child, Command},
    sync::OnceCell,
    time::timeout,
};

use lapin::ExchangeKind;

/// How long to wait for an expected log line.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The host name in the broker's certificate.
const HOST: &str = "localhost";

pub struct Fixture {
    /// Requires neither authentication nor TLS.
    pub mongo: ReplicaSet,
    /// Requires authentication.
    auth_mongo: ReplicaSet,
    /// Requires TLS.
    tls_mongo: ReplicaSet,
    /// Listens on both a plain port and a TLS port.
    pub rabbit: Rabbit,
    authority: CertAuthority,
    other_ca: CertAuthority,
    client: Identity,
    /// Occupies a port to provoke "address in use".
    busy_port: TcpListener,
    dir: TempDir,
}

/// Returns the fixture shared by all tests in this binary.
pub async fn fixture() -> &'static Fixture {
    static FIXTURE: OnceCell<Fixture> = OnceCell::const_new();
    FIXTURE.get_or_init(Fixture::start).await
}

impl Fixture {
    async fn start() -> Self {
        let authority = CertAuthority::new();
        let server = authority.issue("server", &[HOST]);
        let client = authority.issue("client", &[]);
        let dir = TempDir::new().unwrap();
        let (ca, key) = (authority.ca_path(), dir.path().join("keyfile"));
        fs::write(&key, "testonlykeyfile").unwrap();
        fs::set_permissions(&key, fs::Permissions::from_mode(0o600)).unwrap();
        let auth_args = ["--auth", "--keyFile", key.to_str().unwrap()];
        let member = authority.issue("member", &["127.0.0.1"]);
        let (mongo, auth_mongo, tls_mongo, rabbit) = tokio::join!(
            ReplicaSet::start(1),
            ReplicaSet::start_with(1, &auth_args),
            ReplicaSet::start_tls(&ca, &member, &client),
            Rabbit::start_tls(&ca, &server),
        );
        let fixture = Self {
            mongo,
            auth_mongo,
            tls_mongo,
            rabbit,
            other_ca: CertAuthority::new(),
            authority,
            client,
            busy_port: TcpListener::bind("127.0.0.1:0").await.unwrap(),
            dir,
        };
        fixture.seed().await;
        fixture
    }

    async fn seed(&self) {
        let write = |name: &str, text: &str| fs::write(self.dir.path().join(name), text).unwrap();
        let ca = fs::read_to_string(self.authority.ca_path()).unwrap();
        write("empty", "");
        write("truncated", &ca[..ca.len() / 2]);
        write(
            "garbage",
            "-----BEGIN CERTIFICATE-----\nhunter2\n-----END CERTIFICATE-----\n",
        );
        let user = doc! { "createUser": "me", "pwd": "hunter2", "roles": ["read"] };
        let admin = doc! { "createUser": "admin", "pwd": "hunter2", "roles": ["root"] };
        // MongoDB's localhost exception allows creating the first user without credentials.
        let client = self.auth_mongo.client().await;
        client.database("admin").run_command(admin).await.unwrap();
        let port = self.auth_mongo.port(0);
        let admin = format!("mongodb://admin:hunter2@127.0.0.1:{port}/?replicaSet=rs0");
        let admin = Client::with_uri_str(admin).await.unwrap();
        admin.database("tea").run_command(user).await.unwrap();
    }

    /// Declares a direct exchange, which conflicts with the fanout type the relay expects.
    pub async fn declare_direct(&self, exchange: &str) {
        let admin = BrokerAdmin::connect(&self.rabbit.uri()).await;
        admin.declare_exchange(exchange, ExchangeKind::Direct).await;
    }

    /// Returns a working MongoDB connection string.
    pub fn mongodb(&self) -> String {
        format!("{}&serverSelectionTimeoutMS=20000", self.mongo.uri())
    }

    /// Replaces placeholders such as `{CA}` with this run's ports and paths.
    fn expand(&self, text: &str) -> String {
        let file = |name: &str| self.dir.path().join(name).display().to_string();
        let key = self.client.key.display().to_string();
        let cert = self.client.cert.display().to_string();
        let placeholders = [
            ("MONGO", self.mongo.port(0).to_string()),
            ("MONGO_AUTH", self.auth_mongo.port(0).to_string()),
            ("MONGO_TLS", self.tls_mongo.port(0).to_string()),
            ("RABBIT", self.rabbit.port().to_string()),
            ("RABBIT_TLS", self.rabbit.tls_port().to_string()),
            (
                "BUSY",
                self.busy_port.local_addr().unwrap().port().to_string(),
            ),
            ("SHORT_TIMEOUT", "serverSelectionTimeoutMS=700".into()),
            // For errors that the driver reports only after a connection attempt has finished.
            ("LONG_TIMEOUT", "serverSelectionTimeoutMS=2500".into()),
            ("CA", self.authority.ca_path().display().to_string()),
            ("OTHER_CA", self.other_ca.ca_path().display().to_string()),
            ("CERT", cert),
            ("KEY", key),
            ("FOLDER", self.dir.path().display().to_string()),
            ("EMPTY", file("empty")),
            ("TRUNCATED", file("truncated")),
            ("GARBAGE", file("garbage")),
        ];
        let replace = |text: String, (name, value): &(&str, String)| {
            text.replace(&format!("{{{name}}}"), value)
        };
        placeholders.iter().fold(text.to_owned(), replace)
    }

    /// Starts `toa-outbox run` with working servers, unless `args` overrides them. An argument
    /// `-NAME` unsets the variable `TOA_OUTBOX_NAME`.
    pub fn sidecar(&self, database: &str, args: &str) -> Process {
        let args = self.expand(args);
        let mut command = Command::new(env!("CARGO_BIN_EXE_toa-outbox"));
        command
            .arg("run")
            .current_dir(&self.dir)
            .env("TOA_OUTBOX_DATABASE", database)
            .env("TOA_OUTBOX_MONGODB", self.mongodb())
            .env("TOA_OUTBOX_AMQP", self.rabbit.uri())
            .env("TOA_OUTBOX_INTERVAL", "500")
            .stdin(Stdio::null())
            .stderr(Stdio::piped())
            .kill_on_drop(true);
        for arg in args.split(' ').filter(|arg| !arg.is_empty()) {
            match arg.strip_prefix('-').filter(|name| !name.starts_with('-')) {
                Some(name) => command.env_remove(format!("TOA_OUTBOX_{name}")),
                None => command.arg(arg),
            };
        }
        Process::new(command.spawn().unwrap())
    }

    /// Runs all cases of `table` concurrently and reports every failure.
    pub async fn assert_cases(&self, table: &str) {
        let cases = table.trim().lines().map(async |case| {
            let (args, expected) = case.split_once(" => ").unwrap();
            let expected: Vec<&str> = expected.split(" | ").collect();
            let problem = self.check_case(args, &expected).await;
            problem.map(|problem| format!("{case}\n  {problem}"))
        });
        let problems: Vec<String> = futures::future::join_all(cases)
            .await
            .into_iter()
            .flatten()
            .collect();
        assert!(problems.is_empty(), "{}", problems.join("\n"));
    }

    /// Returns a description of the mismatch, if any. `expected` starts with the exit code, or with
    /// `running` if the process must not exit. The remaining fragments must appear on one log line.
    async fn check_case(&self, args: &str, expected: &[&str]) -> Option<String> {
        let (exit, expected) = expected.split_first().unwrap();
        let expected: Vec<String> = expected.iter().map(|part| self.expand(part)).collect();
        let mut process = self.sidecar(&unique("tea"), args);
        let keeps_running = *exit == "running";
        let found = process.wait_for_log(|line| {
            let is_fatal = line.starts_with("toa-outbox: ");
            (keeps_running || is_fatal) && expected.iter().all(|part| line.contains(part))
        });
        let found = found.await;
        let code = if keeps_running || !found {
            process
                .child
                .try_wait()
                .unwrap()
                .map(|status| status.to_string())
        } else {
            Some(
                process
                    .child
                    .wait()
                    .await
                    .unwrap()
                    .code()
                    .unwrap()
                    .to_string(),
            )
        };
        let log = process.log.join("\n");
        let fatal_lines = process
            .log
            .iter()
            .filter(|line| line.starts_with("toa-outbox: "));
        let problem = if log.contains("hunter2") {
            "password leaked"
        } else if log.contains("panicked") {
            "process panicked"
        } else if !found {
            "expected message not found"
        } else if code.as_deref() != (!keeps_running).then_some(*exit) {
            "unexpected exit status"
        } else if fatal_lines.count() != usize::from(!keeps_running) {
            "unexpected number of fatal error lines"
        } else {
            return None;
        };
        Some(format!("{problem}, {code:?}: {log}"))
    }
}

pub struct Process {
    child: Child,
    lines: tokio::io::Lines<BufReader<tokio::process::ChildStderr>>,
    pub log: Vec<String>,
}

impl Process {
    fn new(mut child: Child) -> Self {
        let lines = BufReader::new(child.stderr.take().unwrap()).lines();
        Self {
            child,
            lines,
            log: Vec::new(),
        }
    }

    /// Reads the log until a line matches. Returns `false` on end of file or timeout.
    pub async fn wait_for_log(&mut self, predicate: impl Fn(&str) -> bool) -> bool {
        let read_lines = async {
            while let Ok(Some(line)) = self.lines.next_line().await {
                let is_match = predicate(&line);
                self.log.push(line);
                if is_match {
                    return true;
                }
            }
            false
        };
        timeout(TIMEOUT, read_lines).await.unwrap_or(false)
    }
}
