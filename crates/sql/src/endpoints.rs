//! Reads a table of endpoints, and inserts the rows that the relay derives.

use async_trait::async_trait;
use bson::Bson;
use toa_outbox_core::{
    error::Result,
    model::{
        extended_json,
        sink::endpoint::{EndpointRecord, fanout_outbox, notice_outbox, split_list},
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
        let mut params = Params::default();
        // The application's column may be a number or a UUID, which a value need not be.
        let mut is_one_of = |column, values: &[&str]| {
            let text = self.dialect.cast(column, "text");
            format!("{text} IN ({})", params.bind_all(values))
        };
        let condition = match query {
            EndpointQuery::All => "1 = 1".to_owned(),
            EndpointQuery::Ids(ids) => is_one_of("id", ids),
            EndpointQuery::Tenants(tenants) => is_one_of("tenant", tenants),
        };

        let sql = format!(
            "SELECT id, tenant, url, secrets, events, {}, revision FROM {} WHERE {condition}",
            self.dialect
                .cast("CASE WHEN enabled THEN 1 ELSE 0 END", "bigint"),
            self.dialect.quote(table),
        );
        let records = self
            .query("reading endpoints", table, &sql, &params)
            .await?;
        records
            .iter()
            .filter_map(|it| decode(it).transpose())
            .collect()
    }

    async fn create_endpoints(&self, table: &str) -> Result<()> {
        TableName::parse(table)?;
        self.ensure(Section::Endpoints, table, IfIncomplete::Create)
            .await
    }

    async fn check_endpoints(&self, table: &str) -> Result<()> {
        self.find_endpoints(table, EndpointQuery::Ids(&[""]))
            .await?;
        for outbox in [fanout_outbox(table), notice_outbox(table)] {
            let quoted = self.dialect.quote(&outbox);
            let sql = format!(
                "EXPLAIN INSERT INTO {quoted} (name) SELECT name FROM {quoted} WHERE 1 = 0"
            );
            let mut session = self.session("checking privileges", &outbox).await?;
            session.script(&sql).await?;
        }
        Ok(())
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

/// Returns `None` if the id or the tenant is null, so that no event can be for it.
fn decode(record: &Record) -> Result<Option<EndpointRecord>> {
    let identifier = |column| match record.int(column) {
        Ok(number) => Ok(Some(number.to_string())),
        Err(_) => record.text_opt(column).map(|text| text.map(str::to_owned)),
    };
    let Some((id, tenant)) = identifier(0)?.zip(identifier(1)?) else {
        return Ok(None);
    };

    let text = |column| record.text(column).unwrap_or_default();
    Ok(Some(EndpointRecord {
        id,
        tenant,
        url: text(2).to_owned(),
        secrets: split_list(text(3)),
        events: split_list(text(4)),
        is_enabled: record.flag(5)?,
        revision: identifier(6).ok().flatten().unwrap_or_default(),
        invalid_field: record.text(4).is_err().then_some("events"),
    }))
}
