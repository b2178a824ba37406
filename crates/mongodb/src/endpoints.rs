//! Reads a collection of endpoints, and inserts the rows that the relay derives.

use async_trait::async_trait;
use bson::{Bson, Document, RawBsonRef, RawDocument, RawDocumentBuf, doc};
use mongodb::{IndexModel, error::ErrorKind, options::ReadConcern};
use toa_outbox_core::{
    error::{Result, mongo::codes::DUPLICATE_KEY},
    model::{
        event::EventData,
        raw_event::RawEvent,
        row::{Row, RowId, now_millis},
        sink::endpoint::{EndpointRecord, fanout_outbox, notice_outbox, split_list},
    },
    routing::encoding::to_text,
    store::{
        endpoints::{DerivedRow, EndpointQuery, EndpointStore},
        id::value_candidates,
    },
};

use crate::{
    codec,
    connection::{
        clients::MongoDatabase,
        request::{fetch_all, majority_collection, timed},
    },
    documents::STANDINGS_COLLECTION,
    error::store_error,
    schema::access::{self, WriteKind},
};

#[async_trait]
impl EndpointStore for MongoDatabase {
    async fn find_endpoints(
        &self,
        table: &str,
        query: EndpointQuery<'_>,
    ) -> Result<Vec<EndpointRecord>> {
        let filter = match query {
            EndpointQuery::All => doc! {},
            EndpointQuery::Ids(ids) => doc! { "_id": is_one_of(ids) },
            EndpointQuery::Tenants(tenants) => doc! { "tenant": is_one_of(tenants) },
        };

        // A majority read could miss a record that was committed before the events at hand.
        let endpoints = majority_collection(&self.database(), table).clone_with_type();
        let query = endpoints
            .find(filter)
            .projection(doc! {
                "tenant": 1, "url": 1, "secrets": 1, "events": 1, "enabled": 1, "revision": 1,
            })
            .read_concern(ReadConcern::local());
        let documents: Vec<RawDocumentBuf> =
            fetch_all(&endpoints, "reading endpoints", query).await?;
        Ok(documents.iter().filter_map(|raw| decode(raw)).collect())
    }

    async fn create_endpoints(&self, table: &str) -> Result<()> {
        let endpoints = majority_collection(&self.database(), table);
        let index = IndexModel::builder().keys(doc! { "tenant": 1 }).build();
        let request = endpoints.create_index(index);
        timed(&endpoints, "indexing the endpoints", request)
            .await
            .map(drop)
    }

    async fn check_endpoints(&self, table: &str) -> Result<()> {
        self.find_endpoints(table, EndpointQuery::Ids(&[""]))
            .await?;

        let database = self.database();
        for collection in [
            &fanout_outbox(table),
            &notice_outbox(table),
            STANDINGS_COLLECTION,
        ] {
            access::check(&database, collection, WriteKind::Upsert).await?;
        }
        access::check(&database, STANDINGS_COLLECTION, WriteKind::Remove).await
    }

    async fn insert_missing(&self, outbox: &str, rows: Vec<DerivedRow>) -> Result<()> {
        let operation = "inserting rows";
        let collection = majority_collection(&self.database(), outbox);
        let documents = rows.into_iter().map(encode).collect::<Result<Vec<_>, _>>();
        let documents = documents.map_err(|error| {
            store_error(operation, collection.namespace().to_string(), error.into())
        })?;

        let collection = collection.clone_with_type::<RawDocumentBuf>();
        let request = async {
            match collection.insert_many(documents).ordered(false).await {
                Err(error) if has_only_duplicates(&error.kind) => Ok(()),
                result => result.map(drop),
            }
        };
        timed(&collection, operation, request).await
    }
}

/// An application may store an id or a tenant as an ObjectId, a UUID or a number.
fn is_one_of(texts: &[&str]) -> Document {
    let values: Vec<_> = texts.iter().flat_map(|it| value_candidates(it)).collect();
    doc! { "$in": values }
}

/// The server waits for the write concern after a duplicate too, so the earlier row is durable.
fn has_only_duplicates(error: &ErrorKind) -> bool {
    let ErrorKind::InsertMany(error) = error else {
        return false;
    };
    let mut errors = error.write_errors.iter().flatten();
    error.write_concern_error.is_none() && errors.all(|error| error.code == DUPLICATE_KEY)
}

fn encode(row: DerivedRow) -> bson::error::Result<RawDocumentBuf> {
    codec::encode(&Row {
        id: RowId::Text(row.id),
        lane: row.lane,
        pending: now_millis(),
        sequence: row.sequence,
        not_before: None,
        stamp: None,
        event: RawEvent::encode(&EventData::Named(row.event))?,
        is_toa_managed: false,
        trail: Vec::new(),
    })
}

/// Returns `None` if the id or the tenant is unreadable, so that no query can have asked for it.
fn decode(raw: &RawDocument) -> Option<EndpointRecord> {
    let get = |name| match raw.get(name) {
        Ok(None | Some(RawBsonRef::Null)) => Ok(None),
        result => result.map_err(|_| name),
    };
    let identifier = |name| to_text(&Bson::try_from(get(name).ok()??).ok()?).ok();
    let list = |name| get(name)?.map(|it| read_list(it).ok_or(name)).transpose();

    let mut record = EndpointRecord {
        id: identifier("_id")?,
        tenant: identifier("tenant")?,
        revision: identifier("revision").unwrap_or_default(),
        url: raw.get_str("url").unwrap_or_default().to_owned(),
        ..EndpointRecord::default()
    };
    let mut read_others = || {
        record.secrets = list("secrets")?.unwrap_or_default();
        record.events = list("events")?.unwrap_or_else(|| vec!["*".to_owned()]);
        record.is_enabled = get("enabled")?.map_or(Ok(true), |it| it.as_bool().ok_or("enabled"))?;
        Ok(())
    };
    record.invalid_field = read_others().err();
    Some(record)
}

fn read_list(value: RawBsonRef<'_>) -> Option<Vec<String>> {
    if let RawBsonRef::String(text) = value {
        return Some(split_list(text));
    }
    let items = value.as_array()?.into_iter();
    items
        .map(|item| Some(item.ok()?.as_str()?.trim().to_owned()))
        .collect()
}
