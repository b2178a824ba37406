//! Private MongoDB replica sets.

use std::{path::Path, time::Duration};

use futures::future::{join_all, select_ok};
use mongodb::{
    Client,
    bson::{Document, doc},
};
use serde::{Deserialize, Serialize};

use crate::{
    Identity, eventually,
    servers::mongo::{Mongo, START_TIMEOUT},
};

const SET_NAME: &str = "rs0";

/// A replica set. One member is enough for transactions and change streams.
#[derive(Serialize, Deserialize)]
pub struct ReplicaSet {
    name: String,
    members: Vec<Mongo>,
    /// TLS options to append to the URI.
    tls: String,
}

impl ReplicaSet {
    /// Starts and initiates a set, and waits for the primary and all secondaries.
    pub async fn start(members: usize) -> Self {
        Self::start_with(members, &[]).await
    }

    /// Like [`start`](Self::start), with extra arguments for each `mongod`.
    pub async fn start_with(members: usize, args: &[&str]) -> Self {
        Self::launch(SET_NAME, members, args, String::new()).await
    }

    /// Starts a member for each of `configs`, such as `{ arbiterOnly: true }`. The first becomes
    /// the primary.
    pub async fn start_members(configs: &[Document]) -> Self {
        let set = Self::spawn(SET_NAME, configs.len(), &[], String::new()).await;
        set.initiate(configs).await;
        set
    }

    /// Starts one member that requires TLS and a client certificate signed by `ca`. Its URI
    /// authenticates with `client`.
    pub async fn start_tls(ca: &Path, server: &Identity, client: &Identity) -> Self {
        let ca = ca.display().to_string();
        let server = server.bundle.display().to_string();
        let args = [
            ["--tlsMode", "requireTLS"],
            ["--tlsCAFile", &ca],
            ["--tlsCertificateKeyFile", &server],
        ];

        let client_pem = client.bundle.display();
        let tls = format!("&tls=true&tlsCAFile={ca}&tlsCertificateKeyFile={client_pem}");
        Self::launch(SET_NAME, 1, args.as_flattened(), tls).await
    }

    pub(super) async fn launch(name: &str, members: usize, args: &[&str], tls: String) -> Self {
        let set = Self::spawn(name, members, args, tls).await;
        set.initiate(&vec![Document::new(); members]).await;
        set
    }

    async fn spawn(name: &str, members: usize, args: &[&str], tls: String) -> Self {
        let args = [&["--replSet", name, "--oplogSize", "200"], args].concat();
        let members = join_all((0..members).map(|_| Mongo::start(&args, &tls))).await;
        join_all(members.iter().map(|member| member.wait_ready(|_| true))).await;

        let name = name.to_owned();
        Self { name, members, tls }
    }

    /// Returns the URI of the whole set.
    pub fn uri(&self) -> String {
        let hosts = self.hosts().join(",");
        format!("mongodb://{hosts}/?replicaSet={}{}", self.name, self.tls)
    }

    /// Returns `NAME/HOST,...`, the form in which a sharded cluster refers to a set.
    pub(super) fn seed_list(&self) -> String {
        format!("{}/{}", self.name, self.hosts().join(","))
    }

    /// Returns a URI that connects directly to one member.
    pub fn member_uri(&self, index: usize) -> String {
        self.members[index].uri()
    }

    pub fn members(&self) -> usize {
        self.members.len()
    }

    pub fn port(&self, index: usize) -> u16 {
        self.members[index].port()
    }

    /// Creates a client on the current runtime.
    pub async fn client(&self) -> Client {
        Client::with_uri_str(self.uri()).await.expect("a client")
    }

    /// Waits for a primary and returns its index.
    pub async fn primary_index(&self) -> usize {
        eventually(START_TIMEOUT, "the set has a primary", async || {
            // Use the first positive response, so that a paused member does not delay the result.
            let probes = self.members.iter().enumerate().map(|(index, member)| {
                Box::pin(async move {
                    let hello = member.hello().await.map_err(drop)?;
                    if is_primary(&hello) {
                        Ok(index)
                    } else {
                        Err(())
                    }
                })
            });
            select_ok(probes).await.ok().map(|(index, _)| index)
        })
        .await
    }

    /// Returns the total CPU time of all members since their last start.
    pub fn cpu_time(&self) -> Duration {
        self.members.iter().map(Mongo::cpu_time).sum()
    }

    /// Sends SIGKILL to a member and waits for the exit.
    pub async fn kill(&self, index: usize) {
        self.members[index].kill().await;
    }

    /// Shuts a member down cleanly.
    pub async fn stop(&self, index: usize) {
        self.members[index].stop().await;
    }

    /// Restarts a killed or stopped member and waits until it is primary or secondary.
    pub async fn restart(&self, index: usize) {
        let member = &self.members[index];
        member
            .restart_until(|hello| is_primary(hello) || is_secondary(hello))
            .await;

        if self.members.len() == 1 {
            // A sole member is briefly secondary before it elects itself.
            self.primary_index().await;
        }
    }

    /// Sends SIGSTOP to a member. Connections stay open, but get no responses.
    pub fn pause(&self, index: usize) {
        self.members[index].pause();
    }

    /// Ends [`pause`](Self::pause).
    pub fn resume(&self, index: usize) {
        self.members[index].resume();
    }

    /// Makes a secondary apply each write up to `seconds` late.
    pub async fn delay_replication(&self, index: usize, seconds: i32) {
        let primary = &self.members[self.primary_index().await];
        let reply = primary.admin_command(doc! { "replSetGetConfig": 1 }).await;
        let reply = reply.expect("a reply");
        let mut config = reply.get_document("config").expect("a config").clone();

        config.insert("version", config.get_i32("version").expect("a version") + 1);
        let members = config.get_array_mut("members").expect("the members");
        let member = members[index].as_document_mut().expect("a member");
        member.extend(doc! { "priority": 0, "secondaryDelaySecs": seconds });

        let reconfigure = primary.admin_command(doc! { "replSetReconfig": config });
        reconfigure.await.expect("a new config");
    }

    /// Enables the `failCommand` fail point on the primary. Example settings:
    /// `"mode": { "times": 1 }, "data": { "failCommands": ["insert"], "errorCode": 91 }`.
    pub async fn fail_command(&self, settings: Document) {
        let mut command = doc! { "configureFailPoint": "failCommand" };
        command.extend(settings);

        let primary = self.primary_index().await;
        self.members[primary]
            .admin_command(command)
            .await
            .expect("an enabled fail point");
    }

    /// Disables the fail point on all members, since the primary may have changed.
    pub async fn clear_fail_point(&self) {
        let command = doc! { "configureFailPoint": "failCommand", "mode": "off" };
        join_all(
            self.members
                .iter()
                .filter(|member| member.is_running())
                .map(|member| member.admin_command(command.clone())),
        )
        .await;
    }

    fn hosts(&self) -> Vec<String> {
        self.members
            .iter()
            .map(|member| format!("127.0.0.1:{}", member.port()))
            .collect()
    }

    /// Initiates the set with one of `configs` per member, and waits until each has its role.
    async fn initiate(&self, configs: &[Document]) {
        let mut members = configs.to_vec();
        for ((member, host), id) in members.iter_mut().zip(self.hosts()).zip(0..) {
            member.extend(doc! { "_id": id, "host": host });
        }

        // The defaults of 10 s and 2 s would make failover tests slow.
        let settings = doc! { "electionTimeoutMillis": 2000, "heartbeatIntervalMillis": 500 };
        let config = doc! { "_id": &self.name, "members": members, "settings": settings };

        let first = &self.members[0];
        first
            .admin_command(doc! { "replSetInitiate": config })
            .await
            .expect("an initiated replica set");
        first.wait_ready(is_primary).await;

        for member in &self.members[1..] {
            member
                .wait_ready(|hello| is_secondary(hello) || hello.contains_key("arbiterOnly"))
                .await;
        }
    }
}

fn is_primary(hello: &Document) -> bool {
    hello.get_bool("isWritablePrimary").unwrap_or(false)
}

fn is_secondary(hello: &Document) -> bool {
    hello.get_bool("secondary").unwrap_or(false)
}
