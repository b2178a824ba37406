//! `init` for the tables of the sinks that have `endpoints`.

use toa_outbox_core::{
    error::Result,
    store::{self, InitOptions, StoreOptions, migration},
};
use toa_outbox_relay::registry::{Author, Registry};

use super::Initializer;

impl Initializer<'_> {
    /// Creates or upgrades each table of endpoints and its two outboxes. Returns the former.
    pub(super) async fn init_endpoints(&self) -> Result<Vec<String>> {
        let tables = self.config.endpoint_tables();
        for table in &tables {
            self.database.create_endpoints(table).await?;
        }
        for outbox in self.config.endpoint_outboxes() {
            self.init_own_outbox(&outbox).await?;
        }
        Ok(tables)
    }

    async fn init_own_outbox(&self, table: &str) -> Result<()> {
        self.snapshot.check_format(table)?;
        let store = self.database.store(table, StoreOptions::default());
        let before = self.snapshot.manifest(table);
        let options = InitOptions {
            migrations: before.map_or(&[], |manifest| migration::after(manifest.version)),
            ordered: false,
            max_size: None,
        };
        store.init(options).await?;

        let mut declared = self.config.components.iter();
        let declared = declared.find(|component| component.outbox_name() == table);
        let name = declared.map(|component| component.id());
        let author = Author::Init {
            name: name.as_deref(),
            default_name: None,
            is_chosen: true,
        };
        // `--retention` is meant for the outboxes that the command selects.
        let retention = self.config.settings.retention.filter(|_| before.is_none());
        let manifest = Registry::new(self.database)
            .write_manifest(&*store, self.snapshot, author, retention)
            .await?;
        match manifest.retention() {
            Some(retention) => store::try_set_retention(&*store, retention).await,
            None => Ok(()),
        }
    }
}
