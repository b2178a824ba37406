//! The SQL servers of a storm, and the path on which clients reach them.

use std::time::Duration;

use test_support::{
    Proxy, TIMEOUT, eventually,
    sql::{Client, Engine, Pooler, SqlServer, TestDatabase},
};

use crate::storm::{bystander, instance::INSTANCES, writers::WRITERS};

/// The default of the setting `max_connections`.
const BUDGET: usize = 4;

/// The connections with which the test inspects the server.
const INSPECTORS: usize = 2;

/// The limit of the server and the pooler. An instance may use twice its budget, because the
/// server keeps an abandoned connection until its statement ends.
const MAX_CONNECTIONS: usize =
    INSTANCES * 2 * BUDGET + WRITERS + bystander::MAX_CONNECTIONS + INSPECTORS;

/// Returns the server arguments that set the connection limit.
pub fn server_args(engine: Engine) -> Vec<String> {
    let mut args = vec![format!("--max-connections={MAX_CONNECTIONS}")];
    if engine == Engine::Postgres {
        args.push("--superuser-reserved-connections=0".into());
    }
    args
}

/// How instances find the new primary after a switchover.
#[derive(Clone, Copy, Debug)]
pub enum Discovery {
    /// Their address leads to it, as after a DNS change.
    Retarget,
    /// Their URL lists both servers.
    HostList,
}

pub enum Topology {
    Direct(SqlServer),
    /// All clients connect through PgBouncer in transaction mode.
    Pooled(SqlServer, Pooler),
    Replicated(Box<Pair>),
}

/// A PostgreSQL primary and its streaming standby.
pub struct Pair {
    primary: SqlServer,
    /// The standby, or after the switchover the former primary, which stays up.
    other: SqlServer,
    /// Leads new connections to the primary.
    proxy: Proxy,
    discovery: Discovery,
}

impl Topology {
    pub async fn pooled(server: SqlServer) -> Self {
        let limit = format!("max_client_conn = {MAX_CONNECTIONS}");
        // By default, the pooler would prolong each outage of the server to 15 seconds.
        let pooler = Pooler::start_with(&server, &[&limit, "server_login_retry = 1"]).await;
        Self::Pooled(server, pooler)
    }

    pub async fn replicated(primary: SqlServer, discovery: Discovery) -> Self {
        Self::Replicated(Box::new(Pair {
            other: primary.standby().await,
            proxy: Proxy::start(port(&primary)).await,
            primary,
            discovery,
        }))
    }

    pub fn primary(&self) -> &SqlServer {
        match self {
            Self::Direct(server) | Self::Pooled(server, _) => server,
            Self::Replicated(pair) => &pair.primary,
        }
    }

    /// Returns a direct connection to `database` on the server that is primary at the end of the
    /// storm.
    pub fn last_primary(&self, database: &TestDatabase) -> TestDatabase {
        match self {
            Self::Direct(_) | Self::Pooled(..) => database.clone(),
            Self::Replicated(pair) => database.via(port(&pair.other)),
        }
    }

    /// Returns the URL for the writers and the bystander.
    pub fn application_url(&self, database: &TestDatabase) -> String {
        match self {
            Self::Direct(_) => database.url.clone(),
            Self::Pooled(_, pooler) => database.url_via(pooler.port()),
            Self::Replicated(pair) => database.url_via(pair.proxy.port()),
        }
    }

    pub fn relay_url(&self, database: &TestDatabase) -> String {
        if let Self::Replicated(pair) = self
            && let Discovery::HostList = pair.discovery
        {
            let hosts = [&pair.primary, &pair.other].map(|it| format!("127.0.0.1:{}", port(it)));
            return format!("postgres://postgres@{}/{}", hosts.join(","), database.name);
        }
        self.application_url(database)
    }

    /// Promotes the standby. Existing connections stay on the former primary, which is read-only.
    pub async fn switch_over(&mut self) {
        let Self::Replicated(pair) = self else {
            panic!("a switchover needs a standby");
        };
        let Pair {
            primary,
            other,
            proxy,
            ..
        } = &mut **pair;
        primary.switch_over_to(other).await;
        proxy.retarget(port(other));
        std::mem::swap(primary, other);
    }

    /// Waits until the former primary has seen no statement on `database` for several poll
    /// intervals. Reads still succeed there, so a poll gets no error that would make it move.
    pub async fn wait_until_abandoned(&self, database: &TestDatabase, timeout: Duration) {
        const RECENT: &str = "SELECT query FROM pg_stat_activity \
            WHERE datname = current_database() AND backend_type = 'client backend' \
            AND pid <> pg_backend_pid() AND state_change > now() - interval '3 seconds'";

        let Self::Replicated(pair) = self else { return };
        let url = database.url_via(port(&pair.other));
        let mut client = Client::connect(Engine::Postgres, &url).await.unwrap();
        eventually(timeout, "nothing polls the former primary", async || {
            let queries = client.query(RECENT, &[]).await.unwrap();
            if queries.is_empty() {
                Ok(())
            } else {
                Err(queries.join("\n"))
            }
        })
        .await;
    }

    /// Waits until a pooler has reconnected to the restarted server for each of `urls`.
    pub async fn wait_for_pooler(&self, urls: &[String]) {
        /// The pooler may queue a client instead of refusing it.
        const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

        let Self::Pooled(..) = self else { return };
        for url in urls {
            eventually(TIMEOUT, "the pooler reaches the server", async || {
                let probe = async {
                    let mut client = Client::connect(Engine::Postgres, url).await?;
                    client.execute("SELECT 1").await?;
                    client.close().await
                };
                let result = tokio::time::timeout(PROBE_TIMEOUT, probe).await;
                let result = result.map_err(|elapsed| elapsed.to_string())?;
                result.map_err(|error| error.to_string())
            })
            .await;
        }
    }
}

fn port(server: &SqlServer) -> u16 {
    server.port().expect("a PostgreSQL server")
}
