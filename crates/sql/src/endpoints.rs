//! Reads a table of endpoints, and inserts the rows that the relay derives.

use async_trait::async_trait;
use bson::Bson;
use toa_outbox_core::{
    error::Result,
    model::{
        extended_json,
        sink::endpoint::{EndpointRecord, split_list},
    },
    store::{
        StoreOptions,
        endpoints::{DerivedRow, EndpointQuery, EndpointStore},
    },
};

use crate::{
    connection::{
        driver::{Params, list, or_null},
        handle::SqlHandle,
        record::Record,
    },
    dialect::Dialect,
    names::TableName,
    rows::table::Table,
    schema::{install::IfIncomplete, section::Section},
    text,
};

const ROW_COLUMNS: &str =
    "event_id, name, msg_key, seq, lane, headers, payload, content_type, payload_bytes";

#[async_trait]
impl EndpointStore for SqlHandle {
    async fn find_endpoints(
        &self,
        table: &str,
        query: EndpointQuery<'_>,
    ) -> Result<Vec<EndpointRecord>> {
        let (column, values) = match query {
            EndpointQuery::Ids(ids) => ("id", ids),
            EndpointQuery::Tenants(tenants) => ("tenant", tenants),
        };

        let mut params = Params::default();
        let sql = format!(
            "SELECT id, tenant, url, secrets, events, {}, revision FROM {} WHERE {column} IN ({})",
            self.dialect
                .cast("CASE WHEN enabled THEN 1 ELSE 0 END", "bigint"),
            self.dialect.quote(table),
            params.bind_all(values),
        );
        let records = self
            .query("reading endpoints", table, &sql, &params)
            .await?;
        Ok(records.iter().filter_map(decode).collect())
    }

    async fn create_endpoints(&self, table: &str) -> Result<()> {
        TableName::parse(table)?;
        self.ensure(Section::Endpoints, table, IfIncomplete::Create)
            .await
    }

    async fn insert_missing(&self, outbox: &str, mut rows: Vec<DerivedRow>) -> Result<()> {
        // Two instances may insert the same rows. In the same order, they cannot deadlock.
        rows.sort_by(|a, b| a.id.cmp(&b.id));

        let mut params = Params::default();
        let values = list(rows.into_iter().map(|row| encode(row, &mut params)));
        let on_duplicate = match self.dialect {
            Dialect::Postgres | Dialect::Sqlite => "ON CONFLICT (event_id) DO NOTHING",
            Dialect::MySql => "ON DUPLICATE KEY UPDATE event_id = event_id",
        };
        let sql = format!(
            "INSERT INTO {} ({ROW_COLUMNS}) VALUES {values} {on_duplicate}",
            self.dialect.quote(outbox)
        );

        let table = Table::new(self, outbox, StoreOptions::default());
        let insert = || self.update("inserting rows", outbox, &sql, &params);
        table.write_batch(insert).await.map(drop)
    }
}

/// Returns the values of [`ROW_COLUMNS`], in parentheses.
fn encode(row: DerivedRow, params: &mut Params) -> String {
    let DerivedRow {
        id,
        lane,
        sequence,
        event,
    } = row;
    let to_json = |value| text::to_json(&extended_json::relaxed(value));
    let key = sequence.as_ref().map(|sequence| &*sequence.key);

    let mut values = vec![
        params.bind(id),
        params.bind(event.name),
        params.bind_opt(key.or(event.key.as_str())),
        or_null(sequence.as_ref().map(|sequence| sequence.number)),
        lane.to_string(),
        params.bind(to_json(event.headers.into())),
    ];
    let null = || "NULL".to_owned();
    values.extend(match (event.payload, event.content_type) {
        (Bson::Binary(body), Some(content_type)) => [
            null(),
            params.bind(content_type),
            params.bind_bytes(body.bytes.into()),
        ],
        (payload, _) => [params.bind(to_json(payload)), null(), null()],
    });
    format!("({})", list(values))
}

/// Returns `None` if the id or the tenant is unreadable, so that no query can have asked for it.
fn decode(record: &Record) -> Option<EndpointRecord> {
    let text = |column| record.text(column).unwrap_or_default();
    Some(EndpointRecord {
        id: record.text(0).ok()?.to_owned(),
        tenant: record.text(1).ok()?.to_owned(),
        url: text(2).to_owned(),
        secrets: split_list(text(3)),
        events: split_list(text(4)),
        is_enabled: record.flag(5).ok()?,
        revision: text(6).to_owned(),
        invalid_field: record.text(4).is_err().then_some("events"),
    })
}
