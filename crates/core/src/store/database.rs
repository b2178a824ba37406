//! A database that holds outboxes.

pub mod tenants;

use std::{collections::HashMap, path::PathBuf, sync::Arc, time::Duration};

use async_trait::async_trait;

use super::{
    StoreRef,
    check::{CommitStall, ServerReport, Wording},
    copy_trigger::CopyTriggers,
    documents::Documents,
    endpoints::EndpointStore,
    feed::{InsertFeed, OutboxSet, change_stream::ChangeSource, ordered::CommitLog},
};
use crate::{
    error::{Error, Result},
    lease::group::GroupStore,
    model::issue::IssueKind,
    routing::{component::Component, naming::Naming},
    settings::Settings,
    util::file_lock::FileLock,
};
use tenants::{Tenancy, TenantHost};

/// The [kind](Capabilities::kind) of MongoDB.
pub const MONGODB: &str = "mongodb";

pub type DatabaseRef = Arc<dyn Database>;

/// A locked file that excludes other relays, if the database supports only one.
pub type RelayGuard = Option<FileLock>;

pub type NameFilter<'a> = dyn Fn(&str) -> bool + Sync + 'a;

/// A connection pool for one database.
#[async_trait]
pub trait Database: Documents + EndpointStore + GroupStore {
    fn name(&self) -> &str;

    /// Sends no request. What depends on the topology, `is_sharded` and `new_rows`, is valid only
    /// after `check_relay`, `probe` or `check_server`.
    fn capabilities(&self) -> Capabilities<'_>;

    /// Returns `None` unless this handle was [opened for a tenant](TenantHost::open_tenant).
    fn tenancy(&self) -> Option<&Tenancy>;

    /// Returns the discovery rule. Sends at most one request in the lifetime of this handle.
    async fn naming(&self) -> Result<Naming>;

    /// Returns the name that tells this database from a copy of it. It omits the server, which a
    /// failover changes, and the directory of a file. Sends at most one request, like `naming`.
    async fn identity(&self) -> Result<String> {
        Ok(self.name().to_owned())
    }

    /// Returns `true` if the Toa framework writes the outbox `name`, which need not exist.
    async fn is_toa_outbox(&self, _name: &str) -> Result<bool> {
        Ok(false)
    }

    /// Fails if an outbox cannot have this name.
    fn check_name(&self, _name: &str) -> Result<()> {
        Ok(())
    }

    /// Returns a handle to an outbox, which need not exist. Sends no request.
    fn store(&self, name: &str, options: StoreOptions) -> StoreRef;

    /// Returns those of `names` that exist, each with an id that survives a rename. Returns none if
    /// the database has no such ids, or the user may not read them.
    async fn outbox_uuids(&self, _names: &[&str]) -> Result<Vec<(String, String)>> {
        Ok(Vec::new())
    }

    /// Returns the outboxes that had another name, each with that name.
    /// `known` maps the [ids](Self::outbox_uuids) that outboxes have had to their names.
    async fn former_names(&self, known: &HashMap<&str, &str>) -> Result<Vec<(String, String)>>;

    /// Returns every reason why a relay could not run here. Changes nothing.
    async fn check_relay(&self, settings: &Settings, role: RelayRole) -> Vec<(IssueKind, Error)>;

    /// Creates what relays share, and excludes other relays if the database supports only one.
    /// Call this before reading the registry, and hold the guard until the relay has finished.
    async fn claim(&self, _settings: &Settings) -> Result<RelayGuard> {
        Ok(None)
    }

    /// Fails unless a usable server responds.
    async fn probe(&self) -> Result<()>;

    /// Sends a request to the server that the relay uses. The error is shown in `/readyz`.
    async fn ping(&self) -> Result<(), String> {
        self.probe().await.map_err(|error| error.to_string())
    }

    /// Switches to the credentials and hosts of `url`, which has the same
    /// [kind](Capabilities::kind). Changes nothing if it names another database, or if the server
    /// refuses the login.
    async fn reconnect(&self, url: &str, options: &ConnectOptions) -> Result<(), ConnectError>;

    /// Returns the tables or collections that are named like an outbox, each with `true` if it has
    /// our schema. The flag is arbitrary for an outbox that `is_known`.
    async fn list_outboxes(&self, is_known: &NameFilter<'_>) -> Result<Vec<(String, bool)>>;

    /// Returns what a table or collection holds. One that does not exist is empty.
    async fn sample_contents(&self, name: &str, schema: KnownSchema) -> Result<SampledContents>;

    /// Returns the tables or collections that are not named like an outbox and not `is_known`, but
    /// hold rows that no relay has routed. Leaves out those that the user may not read.
    ///
    /// May read one row of each table of the application, so relays must not call it.
    async fn list_undiscoverable(&self, is_known: &NameFilter<'_>) -> Result<Vec<String>>;

    /// Returns other databases of the server that seem to have an outbox. Best effort.
    async fn other_databases(&self) -> Vec<String> {
        Vec::new()
    }

    /// Follows all inserts from now on, including malformed rows. Without `with_payload`, events
    /// need only have their name and key.
    async fn tail(&self, outboxes: &OutboxSet, with_payload: bool) -> Result<Box<dyn InsertFeed>>;

    /// Describes the server, and measures its clock. Fails if it is unreachable.
    async fn check_server(&self) -> Result<ServerReport>;

    /// Returns why commits are waiting for a replica, if they are. Best effort.
    async fn find_commit_stall(&self) -> Option<CommitStall>;
}

impl dyn Database {
    /// Returns the names of all tables or collections that are named like an outbox.
    pub async fn outbox_names(&self) -> Result<Vec<String>> {
        let outboxes = self.list_outboxes(&|_| true).await?;
        Ok(outboxes.into_iter().map(|(name, _)| name).collect())
    }
}

/// What sets one database apart from the others.
pub struct Capabilities<'a> {
    /// The product's name in findings and health checks, such as `mongodb`.
    pub kind: &'static str,
    /// Whether rows can hold entity changes. Otherwise they hold only named events, and the routes
    /// of labels are registered but never used.
    pub has_entities: bool,
    /// Whether the library commits the application's transactions, and so learns of its own rows.
    pub has_commit_hook: bool,
    pub is_sharded: bool,
    /// Whether the database itself can refuse inserts into a full outbox.
    pub can_limit_size: bool,
    pub new_rows: NewRows,
    /// `None` if ids are in commit order.
    pub commit_log: Option<&'a dyn CommitLog>,
    /// `None` if the database has no triggers.
    pub copy_triggers: Option<&'a dyn CopyTriggers>,
    /// `None` if the database cannot be the home of tenants.
    pub tenants: Option<&'a dyn TenantHost>,
    pub wording: Wording,
}

/// What the caller of [`Database::sample_contents`] knows about the schema.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KnownSchema {
    /// [`Database::list_outboxes`] has just found our schema, so it is not checked again.
    Ours,
    Unknown,
}

/// What a table or collection that is named like an outbox holds.
pub enum SampledContents {
    Rows,
    Empty,
    /// Documents that are not rows. Holds the names of the missing fields.
    Foreign(String),
    /// Rows, but without a table that belongs to them, as in a copy. Holds the problem.
    Incomplete(String),
}

impl SampledContents {
    /// Explains why [`Foreign`](Self::Foreign) contents are not those of an outbox.
    pub fn describe_foreign(missing: &str) -> String {
        format!("its documents are not outbox rows (missing fields: {missing})")
    }
}

#[derive(Clone, Default)]
pub struct StoreOptions {
    /// The name of the outbox, such as `shop.orders`.
    pub name: Option<String>,
    /// Whether a row without a digest is malformed.
    pub require_digest: bool,
    /// How long a new row may be reserved for its writer. It counts as backlog meanwhile.
    pub gap: Duration,
    /// Whether the rows that wait only for Toa's events are ours to deliver and finish.
    pub takes_over: bool,
}

/// Returns a handle to the outbox of `component`, for a process that does not write it.
pub fn open_store(database: &DatabaseRef, component: &Component) -> StoreRef {
    let options = StoreOptions {
        name: Some(component.id()),
        require_digest: component.integrity,
        takes_over: component.was_taken_over,
        ..StoreOptions::default()
    };
    database.store(&component.outbox_name(), options)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RelayRole {
    /// Part of the service that writes the outbox.
    Embedded,
    /// A sidecar with declared components.
    Declaring,
    /// A sidecar that discovers its outboxes.
    Discovering,
}

/// How a relay learns of the rows of other writers before its next full poll.
pub enum NewRows {
    Stream(Arc<dyn ChangeSource>),
    /// By calling [`Store::find_recent`](super::Store::find_recent). The delay is `min` after a
    /// poll that found rows, and then doubles up to `max`.
    Poll {
        min: Duration,
        max: Duration,
    },
}

#[derive(Clone)]
pub struct ConnectOptions {
    /// The file that the URL comes from. Changes to it take effect.
    pub url_file: Option<PathBuf>,
    /// Overrides the database in the URL.
    pub database: Option<String>,
    /// The schema of the tables. Defaults to the current schema of a new connection.
    pub schema: Option<String>,
    /// Whether to create a database file that does not exist.
    pub may_create: bool,
    pub max_connections: u32,
    pub purpose: Purpose,
}

/// What a MongoDB client is for, which determines its pool size and timeouts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// Requests wait long enough to survive a failover.
    General,
    /// Requests fail within seconds if no server responds.
    FailFast,
    /// Like `General`, for a relay that has sinks with commit or audit order.
    OrderedRelay,
    /// Like `General`, for a relay of tenants, some of which may be locked.
    TenantRelay,
}

/// Never quotes the URL, which may contain a password.
pub enum ConnectError {
    InvalidUrl(String),
    NoDatabase { remedy: &'static str },
    Failed(Error),
}

impl ConnectError {
    pub fn other_database() -> Self {
        let problem = "it names another database or schema; restart to switch to that";
        Self::InvalidUrl(problem.into())
    }
}
