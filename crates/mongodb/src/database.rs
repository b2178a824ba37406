//! A MongoDB database: its topology, its outboxes and the user's privileges.

use std::{collections::HashMap, sync::Arc, time::Duration};

use async_trait::async_trait;
use bson::doc;
use toa_outbox_core::{
    error::{Error, Result, mongo::describe},
    model::{issue::IssueKind, row::now_millis},
    routing::naming::Naming,
    settings::Settings,
    store::{
        ConnectError, ConnectOptions, Database, DatabaseRef, KnownSchema, NewRows, RelayRole,
        SampledContents, StoreOptions, StoreRef,
        check::{ClockSkew, CommitStall, ServerReport, Wording},
        database::{Capabilities, NameFilter},
        documents::REGISTRY_COLLECTION,
        feed::{InsertFeed, OutboxSet, change_stream::POLL_INTERVAL},
        tenants::Tenancy,
    },
    telemetry::command::CliCommand,
    util::clock::format_secs,
};

use super::{
    collection::MongoStore,
    connection::{clients::MongoDatabase, request::majority_collection, server::Hello},
    documents,
    feed::change_stream::InsertStream,
    schema::{catalog, operators, sharding},
};
use crate::error::standalone_error;

/// Commits are stalled once the last one that a majority has is this old.
const MAX_MAJORITY_LAG: Duration = Duration::from_secs(5);

/// How long a healthy majority may take for the first write after an idle period.
const REPLICATION_DELAY: Duration = Duration::from_millis(500);

impl MongoDatabase {
    pub fn shared(database: &mongodb::Database) -> DatabaseRef {
        Arc::new(Self::new(database))
    }
}

#[async_trait]
impl Database for MongoDatabase {
    fn name(&self) -> &str {
        Self::name(self)
    }

    fn capabilities(&self) -> Capabilities<'_> {
        // `mongos` returns a change only once every shard has reported a later cluster time. A
        // quiet shard therefore delays a change stream by seconds, and one that is down stops it.
        let new_rows = if self.is_sharded() {
            NewRows::Poll {
                min: POLL_INTERVAL,
                max: POLL_INTERVAL,
            }
        } else {
            NewRows::Stream(Arc::new(self.clone()))
        };

        Capabilities {
            kind: toa_outbox_core::store::MONGODB,
            // Rows can hold entity changes as well as named events.
            has_entities: true,
            // The library commits the application's transactions, and so learns of its own rows.
            has_commit_hook: true,
            is_sharded: self.is_sharded(),
            // The database itself cannot refuse inserts into a full outbox.
            can_limit_size: false,
            new_rows,
            // Ids are not in commit order, so ordered sinks take that order from the oplog.
            commit_log: Some(self),
            // MongoDB has no triggers.
            copy_triggers: None,
            tenants: Some(self),
            wording: Wording {
                check_connection: "check the connection string: hosts, replicaSet, user and \
                                   password, tls options",
                valid_outbox: "indexes, validator and rows are valid",
                fix_malformed: |outbox| {
                    let init = CliCommand::init(outbox);
                    format!(
                        "fix or delete them, and run `{init}` to install a validator that rejects \
                         such rows"
                    )
                },
            },
        }
    }

    fn tenancy(&self) -> Option<&Tenancy> {
        self.tenancy.as_ref()
    }

    async fn naming(&self) -> Result<Naming> {
        Ok(Naming {
            namespace: self.name().to_owned(),
            ..Naming::default()
        })
    }

    async fn is_toa_outbox(&self, name: &str) -> Result<bool> {
        let store = MongoStore::open(self.clone(), name);
        let indexes = store.visible_indexes().await;
        let indexes = indexes.map_err(|error| store.error("listing indexes", error))?;
        store.has_toa_schema(&indexes).await
    }

    fn store(&self, name: &str, options: StoreOptions) -> StoreRef {
        Arc::new(MongoStore::open(self.clone(), name).with_options(options))
    }

    async fn outbox_uuids(&self, names: &[&str]) -> Result<Vec<(String, String)>> {
        catalog::collection_ids(&self.database(), doc! { "name": { "$in": names } }).await
    }

    async fn former_names(&self, known: &HashMap<&str, &str>) -> Result<Vec<(String, String)>> {
        let uuids: Vec<_> = known.keys().flat_map(bson::Uuid::parse_str).collect();
        let filter = doc! { "info.uuid": { "$in": uuids } };
        let ids = catalog::collection_ids(&self.database(), filter).await?;
        let with_former = |(name, id): (String, String)| Some((name, known.get(&*id)?.to_string()));
        Ok(ids.into_iter().filter_map(with_former).collect())
    }

    /// Returns every reason why a relay could not run on this database. Changes nothing.
    async fn check_relay(&self, _: &Settings, role: RelayRole) -> Vec<(IssueKind, Error)> {
        let hello = match self.topology().await {
            Ok(hello) => hello,
            Err(error) => return vec![(IssueKind::Database, error)],
        };
        let unsupported = |problem| {
            (
                IssueKind::Database,
                Error::unsupported(self.name(), problem),
            )
        };
        if !hello.is_supported() {
            return vec![unsupported(
                "this MongoDB is too old; upgrade it to 6.0 or later",
            )];
        }

        let mut failures = Vec::new();
        if !hello.supports_transactions() {
            let reason = "supports neither transactions nor change streams";
            let error = standalone_error(&self.database(), reason);
            failures.push((IssueKind::Database, error));
        } else if hello.is_secondary() {
            failures.push(unsupported(
                "the server is a secondary, which accepts no writes; replace directConnection with \
                 replicaSet in the connection string",
            ));
        }

        if let Err(error) = documents::check_access(self).await {
            failures.push((IssueKind::Privileges, error));
        }

        // A relay must read the shard key of each outbox. A sidecar checks that privilege up front.
        // A relay that is embedded in a service learns of it from the check of its own outbox.
        if role != RelayRole::Embedded
            && self.is_sharded()
            && let Err(error) = sharding::check_access(&self.database()).await
        {
            failures.push((IssueKind::Privileges, error));
        }
        failures
    }

    async fn probe(&self) -> Result<()> {
        self.topology().await.map(drop)
    }

    async fn ping(&self) -> Result<(), String> {
        self.database()
            .run_command(doc! { "ping": 1 })
            .await
            .map(drop)
            .map_err(|error| describe(&error))
    }

    async fn reconnect(&self, url: &str, options: &ConnectOptions) -> Result<(), ConnectError> {
        let other = super::connection::connector::connect(url, options).await?;
        if other.name() != self.name() {
            return Err(ConnectError::other_database());
        }

        // A refused certificate looks like an outage, so only a success counts.
        other.probe().await.map_err(ConnectError::Failed)?;
        self.adopt(&other);
        Ok(())
    }

    async fn list_outboxes(&self, is_known: &NameFilter<'_>) -> Result<Vec<(String, bool)>> {
        catalog::list_outboxes(&self.database(), is_known).await
    }

    async fn sample_contents(&self, name: &str, _: KnownSchema) -> Result<SampledContents> {
        catalog::sample_contents(&self.database(), name).await
    }

    async fn list_undiscoverable(&self, is_known: &NameFilter<'_>) -> Result<Vec<String>> {
        catalog::list_undiscoverable(&self.database(), is_known).await
    }

    async fn other_databases(&self) -> Vec<String> {
        catalog::other_databases(&self.database()).await
    }

    async fn tail(&self, outboxes: &OutboxSet, with_payload: bool) -> Result<Box<dyn InsertFeed>> {
        if !self.topology().await?.supports_transactions() {
            let problem = "a standalone server has no change streams; run it as a replica set \
                           (one member is enough)";
            return Err(Error::unsupported(self.name(), problem));
        }

        let stream = InsertStream::open_all(self, outboxes, with_payload).await?;
        Ok(Box::new(stream))
    }

    async fn check_server(&self) -> Result<ServerReport> {
        // Time the second request, since the first may wait for a connection.
        self.topology().await?;
        let sent = now_millis();
        let hello = Hello::fetch(&self.database()).await?;
        let skew = ClockSkew::estimate(sent, hello.local_time().unwrap_or(sent), now_millis());

        let description = if hello.is_mongos() {
            "connected to a sharded cluster"
        } else if hello.supports_transactions() {
            "connected to a replica set"
        } else {
            "connected"
        };
        let registry = majority_collection(&self.database(), REGISTRY_COLLECTION);
        Ok(ServerReport {
            description,
            skew,
            missing_operators: operators::find_missing(&registry).await,
            old_snapshots: Vec::new(),
        })
    }

    async fn find_commit_stall(&self) -> Option<CommitStall> {
        let excess_lag = async || {
            let hello = Hello::fetch(&self.database()).await.ok()?;
            hello.majority_lag().filter(|lag| *lag > MAX_MAJORITY_LAG)
        };

        // After an idle period, the last write is old although the next one replicates at once.
        excess_lag().await?;
        tokio::time::sleep(REPLICATION_DELAY).await;

        let lag = format_secs(excess_lag().await?.as_secs());
        Some(CommitStall {
            cause: format!("no write of the last {lag} has reached a majority of the replica set"),
            remedy: "restore the members that rs.status() shows as down or lagging; an arbiter \
                     does not count towards the majority",
        })
    }
}
