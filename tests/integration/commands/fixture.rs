//! A per-test database and helpers that run the CLI against it.

use std::{process::Stdio, time::Duration};

use bson::{Bson, Document, doc};
use mongodb::{Client, Collection, Database};
use test_support::{CliOutput, servers, state, unique};
use tokio::process::{Child, Command};

/// Long enough for leases to survive a stall. The creator of a group waits one lease, so call
/// [`state::create_groups`] before starting a relay.
pub const HEARTBEAT: Duration = Duration::from_secs(3);

pub struct Fixture {
    pub database: Database,
    pub namespace: String,
    pub mongodb: String,
    pub amqp: String,
}

impl Fixture {
    pub async fn new() -> Self {
        let servers = servers().await;
        // By default, commands give up on a busy server after 4 s.
        let mongodb = format!("{}&serverSelectionTimeoutMS=20000", servers.mongo.uri());
        Self::with_servers(&mongodb, &servers.rabbit.uri()).await
    }

    pub async fn with_servers(mongodb: &str, amqp: &str) -> Self {
        let client = Client::with_uri_str(mongodb).await.unwrap();
        // In a collection name, the first underscore ends the namespace.
        let namespace = unique("tea").replace('_', "");
        Self {
            database: client.database(&namespace),
            namespace,
            mongodb: mongodb.to_owned(),
            amqp: amqp.to_owned(),
        }
    }

    pub fn component(&self) -> String {
        format!("{}.pots", self.namespace)
    }

    pub fn exchange(&self, label: &str) -> String {
        format!("{}.pots.{label}", self.namespace)
    }

    pub fn outbox(&self) -> String {
        format!("{}_pots_outbox", self.namespace)
    }

    pub fn rows(&self) -> Collection<Document> {
        self.database.collection(&self.outbox())
    }

    pub fn members(&self) -> Collection<Document> {
        self.database.collection("outbox_members")
    }

    pub async fn insert(&self, rows: impl IntoIterator<Item = Document>) {
        self.rows().insert_many(rows).await.unwrap();
    }

    /// Inserts the group of the sink `amqp`, whose members never send a heartbeat.
    pub async fn insert_group(&self, members: &[(&str, &[&str])]) {
        let epoch = doc! { "number": 1_i64, "nonce": "x" };
        let outbox = self.outbox();
        let member = |(id, routes): &(&str, &[&str])| {
            let routes = routes.iter().map(|route| format!("{outbox}/{route}"));
            let routes: Vec<String> = routes.collect();
            let long_ago = bson::DateTime::from_millis(0);
            doc! {
                "id": *id, "heartbeat": 7_i64, "lease": 6000_i64, "heartbeatAt": long_ago,
                "ackedEpoch": epoch.clone(), "routes": routes,
            }
        };
        let members: Vec<Document> = members.iter().map(member).collect();
        let group =
            doc! { "_id": "amqp", "protocol": 1, "epoch": epoch.clone(), "members": members };
        self.members().insert_one(group).await.unwrap();
    }

    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_toa-outbox"));
        command
            .args(args)
            .env("TOA_OUTBOX_MONGODB", &self.mongodb)
            .env("TOA_OUTBOX_DATABASE", &self.namespace)
            .env("TOA_ATOMICITY_INTERVAL", HEARTBEAT.as_millis().to_string())
            .stdin(Stdio::null())
            .kill_on_drop(true);
        if !self.amqp.is_empty() {
            command.env("TOA_OUTBOX_AMQP", &self.amqp);
        }
        command
    }

    pub async fn run(&self, args: &[&str]) -> CliOutput {
        run(self.command(args)).await
    }

    /// Starts `toa-outbox run`. Dropping the child kills the process.
    pub fn spawn_relay(&self, args: &[&str]) -> Child {
        let mut command = self.command(&[&["run"], args].concat());
        command.stdout(Stdio::null()).stderr(Stdio::null());
        command.spawn().unwrap()
    }
}

/// Runs the command with the read end of its stdout closed.
pub async fn run_closed_stdout(mut command: Command) -> CliOutput {
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    drop(child.stdout.take());
    child.wait_with_output().await.unwrap().into()
}

pub async fn run(mut command: Command) -> CliOutput {
    command.output().await.unwrap().into()
}

/// A row that has been due for `seconds`.
pub fn row(id: impl Into<Bson>, seconds: i64) -> Document {
    let pending = bson::DateTime::now().timestamp_millis() - seconds * 1000;
    doc! {
        "_id": id.into(), "lane": 3, "published": false, "pending": pending,
        "event": { "origin": null, "state": { "material": "clay" }, "trailers": null, "input": null },
    }
}

/// Sets `field` of the row to `value`.
pub fn with(mut row: Document, field: &str, value: impl Into<Bson>) -> Document {
    row.insert(field, value);
    row
}

pub fn published(mut row: Document) -> Document {
    row.extend(state::published_fields(bson::DateTime::now()));
    row
}

/// Marks the row as outstanding for `routes` only.
pub fn outstanding_for<const N: usize>(mut row: Document, routes: [&str; N]) -> Document {
    row.extend(state::outstanding_fields(routes));
    row
}

/// A row whose digest does not match its event.
pub fn altered() -> Document {
    let digest = bson::Binary {
        subtype: bson::spec::BinarySubtype::Generic,
        bytes: vec![7; 32],
    };
    with(row("altered", 1), "digest", digest)
}
