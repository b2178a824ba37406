//! Looks up the endpoints of one database for their requests, and stores their standings.
//!
//! Concurrent lookups share a query, and its result serves for [`MAX_AGE`].

use std::{
    collections::{HashMap, HashSet},
    mem,
    sync::{Arc, Mutex},
    time::Duration,
};

use aws_lc_rs::hmac;
use bson::{Bson, Document, doc};
use futures::try_join;
use reqwest::Url;
use toa_outbox_core::{
    error::{Error, Result},
    model::{
        canonical::short_digest,
        event::NamedEvent,
        sink::endpoint::{EndpointRecord, endpoint_key, notice_outbox},
    },
    routing::tenant::TENANT_HEADER,
    store::{
        DatabaseRef,
        documents::{Key, NO_DEADLINE, Query},
        endpoints::{DerivedRow, EndpointQuery},
    },
    util::lock::lock,
};
use tokio::time::{Instant, timeout};

use super::{row::lane_of, standing::Standing};
use crate::http::signature::parse_secret;

/// No request starts on an older read. That keeps the five seconds which the docs promise.
pub(super) const MAX_AGE: Duration = Duration::from_secs(3);

pub(super) const LOOKUP_TIMEOUT: Duration = Duration::from_secs(4);

/// The name of the event that tells the application.
const DISABLED_EVENT: &str = "disabled";

pub(super) struct Directory {
    database: DatabaseRef,
    table: String,
    cache: Mutex<Cache>,
    /// Held for the duration of a query.
    turn: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct Cache {
    lookups: HashMap<String, Lookup>,
    /// The ids that the next query includes.
    wanted: HashSet<String>,
    pruned_at: Option<Instant>,
}

#[derive(Clone)]
pub(super) struct Lookup {
    /// When the query was sent.
    pub(super) read_at: Instant,
    /// `None` if there is no such record.
    pub(super) endpoint: Option<Arc<Endpoint>>,
}

pub(super) struct Endpoint {
    pub(super) record: EndpointRecord,
    /// Changes when the application saves the record, or gives it another URL.
    pub(super) fingerprint: String,
    /// The error says what is wrong with the record.
    pub(super) recipient: Result<Recipient, String>,
    /// It may be that of an earlier record.
    pub(super) standing: Option<Standing>,
    stored_standing: Option<Document>,
}

/// Where and how an endpoint is called.
pub(super) struct Recipient {
    pub(super) url: Url,
    pub(super) keys: Vec<hmac::Key>,
}

impl Endpoint {
    fn new(record: EndpointRecord, stored_standing: Option<Document>) -> Self {
        let standing = stored_standing.clone().map(bson::deserialize_from_document);
        let keys = record.secrets.iter().filter_map(|it| parse_secret(it));
        let recipient = record.validate().map(|url| Recipient {
            url,
            keys: keys.collect(),
        });
        Self {
            fingerprint: short_digest(&format!("{} {}", record.revision, record.url)),
            recipient,
            standing: standing.and_then(Result::ok),
            stored_standing,
            record,
        }
    }

    /// Returns why the relay has disabled the endpoint, if it has.
    pub(super) fn disabled(&self) -> Option<&str> {
        let standing = self.standing.as_ref()?;
        let reason = standing.disabled.as_deref();
        reason.filter(|_| standing.fingerprint == self.fingerprint)
    }
}

impl Directory {
    pub(super) fn new(database: DatabaseRef, table: &str) -> Self {
        Self {
            database,
            table: table.to_owned(),
            cache: Mutex::default(),
            turn: tokio::sync::Mutex::default(),
        }
    }

    /// Returns `true` if it has no lookup that is still of use.
    pub(super) fn is_idle(&self) -> bool {
        let pruned_at = lock(&self.cache).pruned_at;
        pruned_at.is_none_or(|at| at.elapsed() > MAX_AGE * 2)
    }

    pub(super) fn cached(&self, id: &str) -> Option<Lookup> {
        let lookup = lock(&self.cache).lookups.get(id).cloned();
        lookup.filter(|lookup| lookup.read_at.elapsed() < MAX_AGE)
    }

    /// Returns the result of a query that was sent after this call. Cancel safe.
    pub(super) async fn read(&self, id: &str) -> Result<Lookup> {
        let since = Instant::now();
        lock(&self.cache).wanted.insert(id.to_owned());

        let read = async {
            let _turn = self.turn.lock().await;
            match self.cached(id).filter(|lookup| lookup.read_at >= since) {
                Some(lookup) => Ok(lookup),
                None => self.query(id).await,
            }
        };
        let timed_out = |_| Err(Error::store("reading endpoints", &*self.table, "timed out"));
        timeout(LOOKUP_TIMEOUT, read)
            .await
            .unwrap_or_else(timed_out)
    }

    /// Reads the endpoint `own`, and all others that are wanted.
    async fn query(&self, own: &str) -> Result<Lookup> {
        let mut wanted = mem::take(&mut lock(&self.cache).wanted);
        wanted.insert(own.to_owned());
        let ids: Vec<_> = wanted.iter().map(String::as_str).collect();
        let standing_ids: Vec<_> = ids.iter().map(|id| self.standing_id(id)).collect();

        let read_at = Instant::now();
        let database = &self.database;
        let (records, (standings, _)) = try_join!(
            database.find_endpoints(&self.table, EndpointQuery::Ids(&ids)),
            database.list_documents("reading endpoints", Query::Standings(&standing_ids)),
        )?;
        let mut records: HashMap<_, _> =
            records.into_iter().map(|it| (it.id.clone(), it)).collect();
        let with_id = |stored: Document| Some((stored.get_str("_id").ok()?.to_owned(), stored));
        let mut standings: HashMap<_, _> = standings.into_iter().filter_map(with_id).collect();

        let mut cache = lock(&self.cache);
        if cache.pruned_at.is_none_or(|at| at.elapsed() > MAX_AGE) {
            cache.pruned_at = Some(read_at);
            cache.lookups.retain(|_, it| it.read_at.elapsed() < MAX_AGE);
        }
        for (id, standing_id) in ids.into_iter().zip(&standing_ids) {
            let endpoint = records
                .remove(id)
                .map(|record| Arc::new(Endpoint::new(record, standings.remove(standing_id))));
            let lookup = Lookup { read_at, endpoint };
            cache.lookups.insert(id.to_owned(), lookup);
        }
        Ok(cache.lookups[own].clone())
    }

    fn standing_id(&self, endpoint: &str) -> String {
        format!("{}/{}", self.table, endpoint_key(endpoint))
    }

    /// Replaces the standing that `endpoint` was read with, unless it has changed since.
    ///
    /// The event goes first, so that a crash cannot disable an endpoint without one.
    pub(super) async fn store(&self, endpoint: &Endpoint, next: Option<&Standing>) -> Result<()> {
        let record = &endpoint.record;
        if let Some(notice) = next.and_then(|next| notice(record, next)) {
            let outbox = notice_outbox(&self.table);
            self.database.insert_missing(&outbox, vec![notice]).await?;
        }

        let operation = "recording the standing of an endpoint";
        let id = self.standing_id(&record.id);
        let fields = next.map(bson::serialize_to_document).transpose();
        let fields =
            fields.map_err(|error| Error::store(operation, &*self.table, error.to_string()))?;
        let new = fields.map(|fields| doc! { "_id": &id }.into_iter().chain(fields).collect());

        let old = endpoint.stored_standing.as_ref();
        self.database
            .swap_document(
                operation,
                Key::Standing(&id),
                old,
                new.as_ref(),
                NO_DEADLINE,
            )
            .await?;
        lock(&self.cache).lookups.remove(&record.id);
        Ok(())
    }
}

/// Returns the event for a `standing` that disables the endpoint.
fn notice(record: &EndpointRecord, standing: &Standing) -> Option<DerivedRow> {
    let reason = standing.disabled.as_ref()?;
    let key = endpoint_key(&record.id);
    let payload = doc! { "endpoint": &record.id, "tenant": &record.tenant, "reason": reason };
    Some(DerivedRow {
        id: format!("{key}:{}:{}", standing.fingerprint, standing.failing_since),
        lane: lane_of(&record.id),
        sequence: None,
        event: NamedEvent {
            name: DISABLED_EVENT.into(),
            payload: payload.into(),
            content_type: None,
            key: Bson::String(key.into_owned()),
            headers: doc! { TENANT_HEADER: &record.tenant },
        },
    })
}
