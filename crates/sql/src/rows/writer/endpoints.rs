//! The statements with which an application saves and deletes its endpoints.

use toa_outbox_core::{error::Result, model::sink::endpoint::EndpointRecord};

use super::{Inserted, Writer};
use crate::{
    connection::driver::{Connection, Params},
    error::store_error,
};

impl Writer {
    /// Inserts or updates `record`. Returns `false` if another tenant has its id.
    pub async fn save_endpoint(
        &self,
        connection: &mut dyn Connection,
        record: &EndpointRecord,
    ) -> Result<bool> {
        let mut params = Params::binary();
        let is_own = self.is_endpoint(&record.id, &record.tenant, &mut params);
        let [id, tenant, url, secrets, events, revision] = [
            &record.id,
            &record.tenant,
            &record.url,
            &record.secrets.join(" "),
            &record.events.join(" "),
            &record.revision,
        ]
        .map(|text| self.dialect.decode(&params.bind(text)));
        let enabled = record.is_enabled;

        // On MySQL, updating a missing row first would lock a gap in the index.
        let columns = "id, tenant, url, secrets, events, enabled, revision";
        let source =
            format!("VALUES ({id}, {tenant}, {url}, {secrets}, {events}, {enabled}, {revision})");
        if self.insert(connection, columns, &source, &params).await? == Inserted::New {
            return Ok(true);
        }

        let sql = format!(
            "UPDATE {} SET url = {url}, secrets = {secrets}, events = {events}, \
             enabled = {enabled}, revision = {revision} WHERE {is_own}",
            self.table
        );
        self.change_endpoint(connection, &sql, &params).await
    }

    /// Returns `false` if `tenant` has no such endpoint.
    pub async fn delete_endpoint(
        &self,
        connection: &mut dyn Connection,
        id: &str,
        tenant: &str,
    ) -> Result<bool> {
        self.require_transaction(connection).await?;

        let mut params = Params::binary();
        let is_own = self.is_endpoint(id, tenant, &mut params);
        let sql = format!("DELETE FROM {} WHERE {is_own}", self.table);
        self.change_endpoint(connection, &sql, &params).await
    }

    fn is_endpoint(&self, id: &str, tenant: &str, params: &mut Params) -> String {
        let has_id = self.dialect.equals("id", &params.bind(id));
        let has_tenant = self.dialect.equals("tenant", &params.bind(tenant));
        format!("{has_id} AND {has_tenant}")
    }

    async fn change_endpoint(
        &self,
        connection: &mut dyn Connection,
        sql: &str,
        params: &Params,
    ) -> Result<bool> {
        let changed = connection.update(sql, params).await;
        let to_error = |error| store_error("writing an endpoint", &self.name, error);
        Ok(changed.map_err(to_error)? > 0)
    }
}
