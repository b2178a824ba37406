//! Stores the shared documents in `outbox_meta`, as canonical Extended JSON.
//!
//! Every write is a single compare-and-swap, so a frozen relay holds no lock here.

pub(crate) mod renewals;

use std::time::Duration;

use async_trait::async_trait;
use bson::{Bson, Document, doc, oid::ObjectId};

use super::{
    Dialect, NO_PARAMS, Params, SqlDatabase,
    connection::{driver::or_null, file::DatabaseFile, session::Session},
    rows::update::MAX_RETRIES,
    schema::META,
    text,
};
use crate::{
    error::{Error, Result, SqlFailure},
    lease::{
        group::{codec, codec::RequestError},
        protocol::{Request, Response},
    },
    model::{canonical, stats::Counts},
    registry,
    store::{
        audit_log::{self, AuditEntry, AuditResult},
        documents::Metadata,
        stats,
        stats::SinkMinute,
    },
    util::clock::millis,
};
use renewals::{Renewal, Renewals};

// The values of the `kind` column.
pub(super) const REGISTRY: &str = "registry";
pub(super) const MEMBERS: &str = "members";
const STATS: &str = "stats";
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

/// Returns the condition for the registry documents that decide the routes of `collection`.
fn decides_routes(collection: &str, params: &mut Params) -> String {
    let [declared, discovered] = [Some(collection), None].map(|scope| {
        let prefix = record_name(&doc! { "collection": scope }).replace('}', ",");
        let length = prefix.chars().count();
        format!("substr(name, 1, {length}) = {}", params.bind(prefix))
    });
    let outbox = params.bind(record_name(&registry::outbox_id(collection)));
    // A name that is a digest may belong to any document.
    format!("AND ({declared} OR {discovered} OR name = {outbox} OR substr(name, 1, 1) <> '{{')")
}

pub(super) fn parse_document(json: &str) -> Option<Document> {
    Document::try_from(serde_json::from_str::<serde_json::Map<_, _>>(json).ok()?).ok()
}

impl SqlDatabase {
    /// Returns the documents of `kind` that match `condition`, each with the text that the table
    /// has for it, and the server's time.
    async fn select(
        &self,
        session: &mut Session,
        operation: &'static str,
        (kind, condition): (&str, &str),
        params: &Params,
    ) -> Result<(Vec<(Document, String)>, i64)> {
        let renewals = match self.file() {
            Some(file) => self.renewals.load(file)?,
            None => Renewals::default(),
        };
        let sql = format!(
            "SELECT {}, name, body, {} FROM (SELECT 1) one LEFT JOIN \
             (SELECT name, body FROM {META} WHERE kind = '{kind}' {condition}) found ON 1 = 1",
            self.dialect.now(),
            self.dialect.is_read_only(),
        );
        let (mut documents, mut now) = (Vec::new(), 0);
        for record in session.query(&sql, params).await? {
            // The registry of a former primary may lack a sink.
            if record.int(3) != 0 && self.pool.connector.needs_primary() {
                return Err(self.read_only_error(operation));
            }
            now = record.int(0);
            let Some(name) = record.text(1) else { continue };
            let body = record.text(2).unwrap_or_default();
            // Ignoring a damaged registration would complete rows without its sink.
            let document = parse_document(renewals.apply(kind, name, body))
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
        kind: &str,
        clauses: &str,
        params: &Params,
    ) -> Result<(Vec<Document>, i64)> {
        let mut session = self.session(operation, META).await?;
        let result = self.select(&mut session, operation, (kind, clauses), params);
        let result = result.await;
        drop(session);
        let (documents, now) = self.explain(result).await?;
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
        let mut conflicts = 0;
        loop {
            // A lease or an edit is valid only if it is prompt, so it waits for one connection.
            let mut session = self.prioritized().session(operation, META).await?;
            let mut params = Params::default();
            let condition = format!("AND name = {}", params.bind(name));
            let found = self.select(&mut session, operation, (kind, &condition), &params);
            let (mut found, now) = match found.await {
                Ok(found) => found,
                Err(error) => {
                    drop(session);
                    return self.explain(Err(error)).await;
                }
            };
            let (old, stored) = found.pop().unzip();
            let mut new = old.clone();
            let output = edit(&mut new, now);
            if new == old {
                return Ok(output);
            }
            let is_renewal = (old.as_ref().zip(new.as_ref()))
                .is_some_and(|(old, new)| self.renewals.accepts(old, new));
            let body = new.map(|it| text::to_json(&Bson::from(it).into_canonical_extjson()));
            let sql = match (self.file(), stored, body) {
                (Some(file), Some(stored), Some(renewed)) if is_renewal => {
                    let renewal = Renewal { stored, renewed };
                    return self
                        .renewals
                        .write(file, (kind, name), renewal)
                        .map(|()| output);
                }
                (_, stored, body) => {
                    let bodies = [stored, body].map(|body| body.map(|it| params.bind(it)));
                    let expires_at = ttl.map(|ttl| now + millis(ttl));
                    let name = params.bind(name);
                    self.swap_statement((kind, &name), bodies, expires_at, deadline)
                }
            };
            match session.update(&sql, &params).await {
                Ok(0) => {}
                Err(error) if error.is_sql(SqlFailure::Duplicate) => {}
                // On MySQL, concurrent inserts of a deleted name can deadlock.
                Err(error) if error.is_sql(SqlFailure::Conflict) && conflicts < MAX_RETRIES => {
                    conflicts += 1;
                }
                result => return result.map(|_| output),
            }
            drop(session);
            tokio::time::sleep(Duration::from_millis(rand::random_range(1..MAX_JITTER_MS))).await;
        }
    }

    /// Returns the statement that replaces the `old` body of a row with the `new` one. Those and
    /// `name` are placeholders.
    fn swap_statement(
        &self,
        (kind, name): (&str, &str),
        [old, new]: [Option<String>; 2],
        expires_at: Option<i64>,
        deadline: i64,
    ) -> String {
        let in_time = format!("{} <= {deadline}", self.dialect.now());
        let key = format!("kind = '{kind}' AND name = {name}");
        match (old, new) {
            (Some(old), Some(new)) => {
                format!("UPDATE {META} SET body = {new} WHERE {key} AND body = {old} AND {in_time}")
            }
            (Some(old), None) => {
                format!("DELETE FROM {META} WHERE {key} AND body = {old} AND {in_time}")
            }
            (None, new) => format!(
                "INSERT INTO {META} (kind, name, body, expires_at) \
                 SELECT '{kind}', {name}, {}, {} FROM (SELECT 1) one WHERE {in_time}",
                or_null(new),
                or_null(expires_at),
            ),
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

    /// Stores the renewals of earlier relays, and forgets their members. The caller must hold the
    /// file lock.
    pub(super) async fn take_over(&self, file: &DatabaseFile) -> Result<()> {
        let mut session = self.session("resetting group membership", META).await?;
        session.begin().await?;
        for Renewal { stored, renewed } in self.renewals.load(file)?.into_values() {
            let mut params = Params::default();
            let [old, new] = [stored, renewed].map(|body| params.bind(body));
            let sql = format!("UPDATE {META} SET body = {new} WHERE body = {old}");
            session.update(&sql, &params).await?;
        }
        let sql = format!("DELETE FROM {META} WHERE kind = '{MEMBERS}'");
        session.script(&sql).await?;
        session.commit().await?;
        self.renewals.start();
        Ok(())
    }
}

#[async_trait]
impl Metadata for SqlDatabase {
    fn metadata_name(&self, _: &str) -> String {
        self.qualify(META)
    }

    async fn read_registry(
        &self,
        operation: &'static str,
        collection: Option<&str>,
    ) -> Result<(Vec<Document>, i64)> {
        let mut params = Params::default();
        let condition = collection.map_or_else(String::new, |it| decides_routes(it, &mut params));
        self.read_all(operation, REGISTRY, &condition, &params)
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
        _: Duration,
    ) -> Result<Response, RequestError> {
        let result = self.apply_request(group, request).await;
        result.map_err(RequestError::Failed)
    }

    async fn poll_group(&self, group: &str, _: Duration) -> Result<Option<Document>> {
        Ok(self.get("reading the group", MEMBERS, group).await?.0)
    }

    async fn read_groups(&self) -> Result<(Vec<Document>, i64)> {
        self.read_all("reading group membership", MEMBERS, "", NO_PARAMS)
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

    async fn read_stats(&self, _: i64) -> Result<Vec<SinkMinute>> {
        let (documents, _) = self
            .read_all("reading delivery statistics", STATS, "", NO_PARAMS)
            .await?;
        Ok(documents
            .into_iter()
            .flat_map(bson::deserialize_from_document)
            .collect())
    }

    async fn insert_audit_entry(&self, entry: &AuditEntry) -> Result<()> {
        self.put_expiring(
            "writing an audit log entry",
            (ACTIONS, &entry.id),
            audit_log::RETENTION,
            |_| entry,
        )
        .await
    }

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

    async fn read_audit_log(&self, id: Option<&str>, limit: i64) -> Result<Vec<Document>> {
        let operation = "reading the audit log";
        if let Some(id) = id {
            return Ok(Vec::from_iter(self.get(operation, ACTIONS, id).await?.0));
        }
        let latest = format!("ORDER BY expires_at DESC LIMIT {limit}");
        let (mut entries, _) = self
            .read_all(operation, ACTIONS, &latest, NO_PARAMS)
            .await?;
        entries.sort_by_key(|entry| std::cmp::Reverse(entry.get_datetime("at").ok().copied()));
        Ok(entries)
    }
}
