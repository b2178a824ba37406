//! Stores the shared documents in `outbox_meta`, as canonical Extended JSON.
//!
//! Every write is a single compare-and-swap, so a frozen relay holds no lock here.

use std::time::Duration;

use async_trait::async_trait;
use bson::{Bson, Document, oid::ObjectId};

use super::{
    Dialect, NO_PARAMS, Params, SqlDatabase, driver::or_null, schema::META, update::retry_conflicts,
};
#[cfg(feature = "sidecar")]
use crate::store::audit_log::{self, AuditEntry, AuditResult};
use crate::{
    error::{Error, Result, SqlFailure},
    membership::{Request, Response},
    model::{canonical, clock::millis, stats::Counts},
    store::{
        members::codec::{self, RequestError},
        metadata::Metadata,
        stats::{self, SinkMinute},
    },
};

// The values of the `kind` column.
pub(super) const REGISTRY: &str = "registry";
const MEMBERS: &str = "members";
const STATS: &str = "stats";
#[cfg(feature = "sidecar")]
const ACTIONS: &str = "actions";

/// The size of the `name` column on MySQL.
const MAX_NAME_LEN: usize = 512;

/// The longest random delay after a conflict, in milliseconds.
const MAX_JITTER_MS: u64 = 20;

/// Returns the `name` of the registry document with this `_id`.
pub(super) fn record_name(id: &Document) -> String {
    let name = Bson::from(id).into_relaxed_extjson().to_string();
    if name.len() <= MAX_NAME_LEN {
        name
    } else {
        hex::encode(canonical::digest(name.as_bytes()))
    }
}

pub(super) fn parse_document(json: &str) -> Option<Document> {
    Document::try_from(serde_json::from_str::<serde_json::Map<_, _>>(json).ok()?).ok()
}

impl SqlDatabase {
    /// Returns the documents that match `condition`, each with its text, and the server's time.
    async fn select(
        &self,
        operation: &'static str,
        condition: &str,
        params: &Params,
    ) -> Result<(Vec<(Document, String)>, i64)> {
        let sql = format!(
            "SELECT {}, name, body FROM (SELECT 1) one \
             LEFT JOIN (SELECT name, body FROM {META} WHERE {condition}) found ON 1 = 1",
            self.dialect.now(),
        );
        let (mut documents, mut now) = (Vec::new(), 0);
        for record in self.query(operation, META, &sql, params).await? {
            now = record.int(0);
            let Some(name) = record.text(1) else { continue };
            let body = record.text(2).unwrap_or_default();
            // Ignoring a damaged registration would complete rows without its sink.
            let document = parse_document(body)
                .filter(|it| it.contains_key("_id"))
                .ok_or_else(|| {
                    let problem = format!("the row named {name} is damaged; repair or delete it");
                    Error::store(operation, self.metadata_name(META), problem)
                })?;
            documents.push((document, body.to_owned()));
        }
        Ok((documents, now))
    }

    async fn read_all(
        &self,
        operation: &'static str,
        condition: &str,
    ) -> Result<(Vec<Document>, i64)> {
        let (documents, now) = self.select(operation, condition, NO_PARAMS).await?;
        Ok((documents.into_iter().map(|it| it.0).collect(), now))
    }

    async fn get(
        &self,
        operation: &'static str,
        kind: &str,
        name: &str,
    ) -> Result<(Option<Document>, i64)> {
        self.modify(operation, (kind, name), None, |stored, now| {
            (stored.clone(), now)
        })
        .await
    }

    /// Applies `edit` to a document and the server's time, and repeats that after each conflict.
    /// A document that this creates expires after `ttl`.
    pub(super) async fn modify<T>(
        &self,
        operation: &'static str,
        key: (&str, &str),
        ttl: Option<Duration>,
        edit: impl Fn(&mut Option<Document>, i64) -> T,
    ) -> Result<T> {
        self.modify_until(operation, key, ttl, i64::MAX, edit).await
    }

    /// Like [`modify`](Self::modify), but a write after `deadline` counts as a conflict. From then
    /// on, `edit` must leave the document unchanged.
    async fn modify_until<T>(
        &self,
        operation: &'static str,
        (kind, name): (&str, &str),
        ttl: Option<Duration>,
        deadline: i64,
        edit: impl Fn(&mut Option<Document>, i64) -> T,
    ) -> Result<T> {
        let in_time = format!("{} <= {deadline}", self.dialect.now());
        loop {
            let mut params = Params::default();
            let name = params.bind(name);
            let key = format!("kind = '{kind}' AND name = {name}");
            let (mut found, now) = self.select(operation, &key, &params).await?;
            let (old, old_body) = found.pop().unzip();
            let mut new = old.clone();
            let output = edit(&mut new, now);
            if new == old {
                return Ok(output);
            }
            let new =
                new.map(|it| params.bind(Bson::from(it).into_canonical_extjson().to_string()));
            let sql = match (old_body.map(|it| params.bind(it)), new) {
                (Some(old), Some(new)) => {
                    format!(
                        "UPDATE {META} SET body = {new} WHERE {key} AND body = {old} AND {in_time}"
                    )
                }
                (Some(old), None) => {
                    format!("DELETE FROM {META} WHERE {key} AND body = {old} AND {in_time}")
                }
                (None, new) => format!(
                    "INSERT INTO {META} (kind, name, body, expires_at) \
                     SELECT '{kind}', {name}, {}, {} FROM (SELECT 1) one WHERE {in_time}",
                    or_null(new),
                    or_null(ttl.map(|ttl| now + millis(ttl))),
                ),
            };
            // On MySQL, concurrent inserts of a deleted name can deadlock.
            match retry_conflicts(|| self.update(operation, META, &sql, &params)).await {
                Ok(0) => {}
                Err(error) if error.is_sql(SqlFailure::Duplicate) => {}
                result => return result.map(|_| output),
            }
            tokio::time::sleep(Duration::from_millis(rand::random_range(1..MAX_JITTER_MS))).await;
        }
    }

    /// Stores the `value` that follows the stored one, and deletes expired documents of its kind.
    async fn put_expiring<T: serde::Serialize>(
        &self,
        operation: &'static str,
        key: (&str, &str),
        ttl: Duration,
        value: impl Fn(Option<Document>) -> T,
    ) -> Result<()> {
        let put = |stored: &mut Option<Document>, _| {
            let mut document = self.serialize(operation, value(stored.clone()))?;
            document.insert("_id", key.1);
            Ok::<_, Error>(stored.replace(document))
        };
        if self
            .modify(operation, key, Some(ttl), put)
            .await??
            .is_none()
        {
            let (kind, now) = (key.0, self.dialect.now());
            let sql = format!("DELETE FROM {META} WHERE kind = '{kind}' AND expires_at < {now}");
            self.update(operation, META, &sql, NO_PARAMS).await?;
        }
        Ok(())
    }

    fn serialize(&self, operation: &'static str, value: impl serde::Serialize) -> Result<Document> {
        let result = bson::serialize_to_document(&value);
        result.map_err(|error| Error::store(operation, self.metadata_name(META), error))
    }

    async fn apply_request(&self, group: &str, request: &Request) -> Result<Response, String> {
        let edit = |stored: &mut Option<Document>, now| {
            // The creator of a group waits for the leases of a deleted one. The file lock proves
            // that there are none.
            if self.dialect == Dialect::Sqlite && stored.is_none() && *request == Request::Read {
                *stored = Some(codec::empty_group(group));
            }
            let (response, written) = codec::apply(stored.as_ref(), group, request, now)?;
            *stored = written.or(stored.take());
            Ok(response)
        };
        let result = self
            .modify("updating the group", (MEMBERS, group), None, edit)
            .await;
        result.map_err(|error| error.to_string())?
    }

    /// Forgets the members of earlier relays. The caller must hold the file lock.
    pub(super) async fn delete_groups(&self) -> Result<()> {
        let sql = format!("DELETE FROM {META} WHERE kind = '{MEMBERS}'");
        self.update("resetting group membership", META, &sql, NO_PARAMS)
            .await
            .map(drop)
    }
}

#[async_trait]
impl Metadata for SqlDatabase {
    fn metadata_name(&self, _: &str) -> String {
        format!("{}.{META}", self.name)
    }

    async fn read_registry(
        &self,
        operation: &'static str,
        _: Option<&str>,
    ) -> Result<(Vec<Document>, i64)> {
        self.read_all(operation, &format!("kind = '{REGISTRY}'"))
            .await
    }

    async fn get_record(
        &self,
        operation: &'static str,
        id: &Document,
    ) -> Result<(Option<Document>, i64)> {
        self.get(operation, REGISTRY, &record_name(id)).await
    }

    async fn swap_record(
        &self,
        operation: &'static str,
        id: &Document,
        old: Option<&Document>,
        new: Option<&Document>,
        deadline: i64,
    ) -> Result<bool> {
        let name = record_name(id);
        let key = (REGISTRY, name.as_str());
        self.modify_until(operation, key, None, deadline, |stored, now| {
            let is_current = stored.as_ref() == old && now <= deadline;
            if is_current {
                *stored = new.cloned();
            }
            is_current
        })
        .await
    }

    async fn delete_record(&self, operation: &'static str, id: &Document) -> Result<()> {
        self.modify(
            operation,
            (REGISTRY, &record_name(id)),
            None,
            |stored, _| *stored = None,
        )
        .await
    }

    async fn execute_request(
        &self,
        group: &str,
        request: &Request,
        timeout: Duration,
    ) -> Result<Response, RequestError> {
        let (database, group, request) = (self.for_leases(), group.to_owned(), request.clone());
        // Cancelling a request closes its connection, and reconnecting would make the next one late
        // too. So it may outlive its caller, which the protocol allows.
        let task = tokio::spawn(async move {
            let result =
                tokio::time::timeout(timeout * 4, database.apply_request(&group, &request));
            result.await.map_err(|error| error.to_string())?
        });
        task.await
            .unwrap_or_else(|error| Err(error.to_string()))
            .map_err(RequestError::Failed)
    }

    async fn poll_group(&self, group: &str, _: Duration) -> Result<Option<Document>> {
        Ok(self.get("reading the group", MEMBERS, group).await?.0)
    }

    async fn read_groups(&self) -> Result<(Vec<Document>, i64)> {
        self.read_all("reading group membership", &format!("kind = '{MEMBERS}'"))
            .await
    }

    async fn write_stats(&self, instance: ObjectId, entry: &SinkMinute) -> Result<()> {
        let name = format!("{}/{}/{instance}", entry.minute, entry.sink);
        self.put_expiring(
            "writing delivery statistics",
            (STATS, &name),
            stats::RETENTION,
            |stored| {
                let stored = stored.and_then(|it| bson::deserialize_from_document(it).ok());
                let old = stored.map_or(entry.counts, |it: SinkMinute| it.counts);
                SinkMinute {
                    sink: entry.sink.clone(),
                    minute: entry.minute,
                    counts: Counts {
                        delivered: old.delivered.max(entry.counts.delivered),
                        failed: old.failed.max(entry.counts.failed),
                        lag_millis: old.lag_millis.max(entry.counts.lag_millis),
                    },
                }
            },
        )
        .await
    }

    #[cfg(feature = "sidecar")]
    async fn read_stats(&self, _: i64) -> Result<Vec<SinkMinute>> {
        let (documents, _) = self
            .read_all("reading delivery statistics", &format!("kind = '{STATS}'"))
            .await?;
        Ok(documents
            .into_iter()
            .flat_map(bson::deserialize_from_document)
            .collect())
    }

    #[cfg(feature = "sidecar")]
    async fn insert_audit_entry(&self, entry: &AuditEntry) -> Result<()> {
        self.put_expiring(
            "writing an audit log entry",
            (ACTIONS, &entry.id),
            audit_log::RETENTION,
            |_| entry,
        )
        .await
    }

    #[cfg(feature = "sidecar")]
    async fn set_audit_result(&self, id: &str, result: &AuditResult) -> Result<()> {
        let operation = "updating an audit log entry";
        let result = self.serialize(operation, result)?;
        self.modify(operation, (ACTIONS, id), None, |stored, _| {
            if let Some(entry) = stored {
                entry.insert("result", &result);
            }
        })
        .await
    }

    #[cfg(feature = "sidecar")]
    async fn read_audit_log(&self, id: Option<&str>, limit: i64) -> Result<Vec<Document>> {
        let operation = "reading the audit log";
        if let Some(id) = id {
            return Ok(Vec::from_iter(self.get(operation, ACTIONS, id).await?.0));
        }
        let latest = format!("kind = '{ACTIONS}' ORDER BY expires_at DESC LIMIT {limit}");
        let (mut entries, _) = self.read_all(operation, &latest).await?;
        entries.sort_by_key(|entry| std::cmp::Reverse(entry.get_datetime("at").ok().copied()));
        Ok(entries)
    }
}
