//! Installs an outbox's indexes and validator. Never runs inside a transaction.

use mongodb::{
    IndexModel,
    error::Error as DriverError,
    options::{CommitQuorum, CreateIndexOptions},
};
use toa_outbox_core::{error::Result, store::RelayRole, telemetry::command::CliCommand};

use super::{catalog, drift, drift::SchemaDrift};
use crate::{collection::MongoStore, connection::server::Hello};

impl MongoStore {
    /// Creates the collection with its validator and all indexes but the TTL index.
    pub async fn create(&self) -> Result<()> {
        let collection = &*self.collection;
        if let Some(reason) = catalog::check_foreign(&self.database(), collection).await? {
            let problem = format!("{collection} cannot become an outbox: {reason}");
            return Err(self.unsupported(problem));
        }
        self.check_index_conflicts().await?;

        match self.install_validator().await {
            Err(error) if error.is_refused() => tracing::warn!(
                table = self.namespace(),
                %error,
                "continuing without the validator"
            ),
            result => result?,
        }

        let create = async { self.create_missing_indexes(&self.indexes().await?).await };
        create
            .await
            .map_err(|error| self.error("initializing the outbox collection", error))
    }

    pub(super) async fn install(&self, may_migrate: bool, role: RelayRole) -> Result<()> {
        let indexes = self.indexes().await;
        // An index or a manifest would bring back a database that was dropped after its discovery.
        if role == RelayRole::Discovering && indexes.as_ref().is_ok_and(Vec::is_empty) {
            return Err(self.unsupported(format!(
                "{} no longer exists; if it was dropped by mistake, restore it from a backup",
                self.collection
            )));
        }
        if !may_migrate {
            return self.check_index_conflicts().await;
        }

        let result = match indexes {
            Ok(indexes) => self.create_missing_indexes(&indexes).await,
            Err(error) => Err(error),
        };
        if result.is_err() {
            self.check_index_conflicts().await?;
        }

        let operation = "creating the outbox collection and its indexes";
        match result.map_err(|error| self.error(operation, error)) {
            Err(error) if error.is_refused() => {
                let init = CliCommand::new("init")
                    .option("--database", self.db.name())
                    .arg(&self.collection);
                tracing::warn!(
                    table = self.namespace(),
                    %error,
                    "cannot create the outbox or update its indexes; ask an administrator to run \
                     `{init}`, or set TOA_OUTBOX_AUTO_MIGRATE=0 to skip this step",
                );
                Ok(())
            }
            result => result,
        }
    }

    /// Fails if one of our index names is taken by a different index. Passes if the user may not
    /// list indexes.
    async fn check_index_conflicts(&self) -> Result<()> {
        let indexes = self
            .visible_indexes()
            .await
            .map_err(|error| self.error("listing indexes", error))?;
        let is_conflict = |drift: &SchemaDrift| matches!(drift, SchemaDrift::IndexConflict(_));
        match drift::index_drift(&indexes).find(is_conflict) {
            None => Ok(()),
            Some(drift) => {
                Err(self.unsupported(format!("{drift}; {}", drift.remedy(&self.collection))))
            }
        }
    }

    /// Sends no request if the present `indexes` are up to date.
    async fn create_missing_indexes(&self, indexes: &[IndexModel]) -> Result<(), DriverError> {
        for drift in drift::ttl_drift(indexes, None) {
            let remedy = drift.remedy(&self.collection);
            tracing::warn!(collection = self.namespace(), "{drift}; {remedy}");
        }
        self.create_indexes(drift::missing_indexes(indexes).collect())
            .await
    }

    pub(super) async fn create_indexes(&self, missing: Vec<IndexModel>) -> Result<(), DriverError> {
        if missing.is_empty() {
            return Ok(());
        }

        // The default quorum waits for all voting members, even unreachable ones. A standalone
        // server rejects the option.
        let hello = Hello::fetch(&self.database()).await;
        let is_replicated = hello.is_ok_and(|hello| hello.supports_transactions());
        let quorum = is_replicated.then_some(CommitQuorum::Majority);
        let options = CreateIndexOptions::builder().commit_quorum(quorum).build();

        // Creating an index creates its collection.
        self.rows()
            .create_indexes(missing)
            .with_options(options)
            .await
            .map(drop)
    }
}
