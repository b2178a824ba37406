//! The other databases of the cluster, as tenants.

use std::{collections::BTreeSet, sync::Arc};

use async_trait::async_trait;
use bson::doc;
use toa_outbox_core::{
    error::Result,
    routing::tenant::Tenant,
    store::{
        DatabaseRef,
        tenants::{Hint, HintFeed, TenantHost},
    },
};

use crate::{
    connection::clients::MongoDatabase, error::store_error, feed::change_stream::InsertStream,
    schema::catalog::SYSTEM_DATABASES,
};

#[async_trait]
impl TenantHost for MongoDatabase {
    async fn list_databases(&self) -> Result<Vec<String>> {
        let database = self.database();
        let admin = database.client().database("admin");
        let command = doc! { "listDatabases": 1, "nameOnly": true };
        let reply = admin.run_command(command).await.map_err(|error| {
            store_error(
                "listing databases (privilege listDatabases)",
                "admin",
                error,
            )
        })?;

        let entries = reply.get_array("databases").into_iter().flatten();
        Ok(entries
            .filter_map(|entry| entry.as_document()?.get_str("name").ok())
            .filter(|name| *name != self.name() && !SYSTEM_DATABASES.contains(name))
            .map(str::to_owned)
            .collect())
    }

    fn open_tenant(&self, tenant: &Tenant) -> DatabaseRef {
        Arc::new(self.for_tenant(tenant))
    }

    async fn watch_databases(&self) -> Result<Box<dyn HintFeed>> {
        Ok(Box::new(ClusterFeed {
            home: self.name().to_owned(),
            stream: InsertStream::open_cluster(self).await?,
        }))
    }
}

struct ClusterFeed {
    home: String,
    stream: InsertStream,
}

#[async_trait]
impl HintFeed for ClusterFeed {
    async fn next(&mut self) -> Result<BTreeSet<Hint>> {
        let event = self.stream.next_event().await?;
        let hint = event.and_then(|event| {
            let (database, outbox) = event.namespace()?;
            (database != self.home).then(|| Hint {
                database: database.to_owned(),
                outbox: outbox.to_owned(),
            })
        });
        Ok(hint.into_iter().collect())
    }
}
