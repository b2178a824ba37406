//! The database under test.

use std::sync::Arc;

use bson::{Document, doc};
use mongodb::{Collection, Database};
use test_support::{CommitLog, ReplicaSet, ledger::Ledger, sql::Engine};

use crate::storm::{
    bystander::Bystander,
    instance::TIMEOUT,
    order::Commits,
    topology::Topology,
    writers::{ENTITIES, ROWS, Target},
};

const DATABASE: &str = "storm";

pub enum Store {
    Mongo {
        servers: ReplicaSet,
        database: Database,
        commits: CommitLog,
    },
    Sql {
        topology: Box<Topology>,
        relay_url: String,
        ledger: Arc<Ledger>,
    },
}

impl Store {
    pub async fn mongo(members: usize) -> (Self, Bystander) {
        let servers = ReplicaSet::start(members).await;
        let client = mongodb::Client::with_uri_str(servers.uri()).await.unwrap();
        let database = client.database(DATABASE);
        for collection in [ENTITIES, ROWS] {
            database.create_collection(collection).await.unwrap();
        }
        let bystander = Bystander::mongo(servers.uri()).await;
        let store = Self::Mongo {
            servers,
            commits: CommitLog::start(&rows(&database)).await,
            database,
        };
        (store, bystander)
    }

    /// Leaves it to the instances to create the outbox.
    pub async fn sql(topology: Topology) -> (Self, Bystander) {
        let database = topology.primary().database(DATABASE).await;
        let url = topology.application_url(&database);
        let bystander = Bystander::sql(&database, &url).await;
        let ledger = Ledger::create(topology.last_primary(&database), &url, ROWS, &[]).await;
        let store = Self::Sql {
            relay_url: topology.relay_url(&database),
            topology: Box::new(topology),
            ledger: Arc::new(ledger),
        };
        (store, bystander)
    }

    /// Returns `None` for MongoDB.
    pub fn engine(&self) -> Option<Engine> {
        match self {
            Self::Mongo { .. } => None,
            Self::Sql { ledger, .. } => Some(ledger.database.engine),
        }
    }

    pub fn has_standby(&self) -> bool {
        matches!(self, Self::Sql { topology, .. } if matches!(**topology, Topology::Replicated(_)))
    }

    pub fn url(&self) -> String {
        match self {
            Self::Mongo { servers, .. } => servers.uri().replace("/?", &format!("/{DATABASE}?")),
            Self::Sql { relay_url, .. } => relay_url.clone(),
        }
    }

    pub fn target(&self) -> Target {
        match self {
            Self::Mongo { database, .. } => Target::Mongo(database.clone()),
            Self::Sql { ledger, .. } => Target::Sql(ledger.clone()),
        }
    }

    /// Returns the committed rows once the writers have stopped.
    pub async fn commits(&self) -> Commits {
        match self {
            Self::Mongo {
                database, commits, ..
            } => {
                let count = rows(database).count_documents(doc! {}).await.unwrap();
                let count = usize::try_from(count).unwrap();
                Commits::total(commits.clone().collect(count, TIMEOUT).await)
            }
            Self::Sql { ledger, .. } => Commits::partial(ledger.resolve().await),
        }
    }

    pub async fn is_published(&self) -> bool {
        match self {
            Self::Mongo { database, .. } => {
                let unpublished = doc! { "published": false };
                rows(database).count_documents(unpublished).await.unwrap() == 0
            }
            Self::Sql { ledger, .. } => ledger.outstanding().await == 0,
        }
    }
}

fn rows(database: &Database) -> Collection<Document> {
    database.collection(ROWS)
}
