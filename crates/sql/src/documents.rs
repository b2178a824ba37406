//! Stores the documents that relays share in `outbox_meta`, as canonical Extended JSON: the sink
//! registry, the groups that assign lanes, the audit log and statistics.
//!
//! Every write to the table is a single compare-and-swap, so a frozen relay holds no lock here.
//!
//! A *renewal* is a change that only updates heartbeats. On SQLite, it goes to a
//! [log](crate::connection::renewal_log) instead, which readers apply to what they find in the
//! table.

mod renewals;
mod replicas;

use std::{cmp::Reverse, time::Duration};

use async_trait::async_trait;
use bson::{Bson, Document, doc, oid::ObjectId};
use toa_outbox_core::{
    error::{Error, Result},
    lease::{
        group::{
            GroupStore,
            codec::{self, RequestError},
        },
        protocol::{Request, Response},
    },
    model::stats::SinkMinute,
    store::documents::{
        AUDIT_RETENTION, Documents, Key, NO_DEADLINE, Query, STATS_RETENTION, outbox_id,
    },
    util::clock::millis,
};

use super::{
    connection::{
        driver::{NO_PARAMS, Params, or_null},
        handle::SqlHandle,
        renewal_log::{Renewal, Renewals},
        request::MAX_RETRIES,
        session::Session,
    },
    dialect::Dialect,
    names::{ACTIONS, MEMBERS, META, REGISTRY, STANDINGS, STATS, record_name},
    text::{self, parse_document},
};
use crate::error::SqlFailure;

/// The longest random delay after a conflict, in milliseconds.
const MAX_JITTER_MS: u64 = 20;

/// Returns the `kind` and the `name` of a document.
fn locate(key: Key<'_>) -> (&'static str, String) {
    match key {
        Key::Registry(id) => (REGISTRY, record_name(id)),
        Key::Audit(id) => (ACTIONS, id.to_owned()),
        Key::Standing(id) => (STANDINGS, id.to_owned()),
    }
}

/// Returns how long documents of `kind` are kept. Creating one deletes those that have expired.
fn retention(kind: &str) -> Option<Duration> {
    match kind {
        STATS => Some(STATS_RETENTION),
        ACTIONS => Some(AUDIT_RETENTION),
        _ => None,
    }
}

async fn jitter() {
    let delay = Duration::from_millis(rand::random_range(1..MAX_JITTER_MS));
    tokio::time::sleep(delay).await;
}

/// Returns the condition for the registry documents that decide the routes of `outbox`.
fn decides_routes(outbox: &str, params: &mut Params) -> String {
    let mut has_scope = |scope: Option<&str>| {
        // A name is the JSON of an `_id`, whose first field is the scope.
        let prefix = record_name(&doc! { "collection": scope }).replace('}', ",");
        let length = prefix.chars().count();
        format!("substr(name, 1, {length}) = {}", params.bind(prefix))
    };
    let declared = has_scope(Some(outbox));
    let discovered = has_scope(None);

    let record = params.bind(record_name(&outbox_id(outbox)));
    // A name that is a digest may belong to any document.
    format!("AND ({declared} OR {discovered} OR name = {record} OR substr(name, 1, 1) <> '{{')")
}

impl SqlHandle {
    /// Returns the documents of `kind` that match `condition`, each with its stored JSON text, and
    /// the server's time. `condition` is SQL that follows a `WHERE` clause, such as
    /// `AND name = ...`.
    ///
    /// On SQLite, a document includes its renewals. Its text does not, because a compare-and-swap
    /// compares the text with the table.
    async fn select(
        &self,
        session: &mut Session,
        operation: &'static str,
        kind: &str,
        condition: &str,
        params: &Params,
    ) -> Result<(Vec<(Document, String)>, i64)> {
        // Only SQLite has a database file, and with it a log of renewals.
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

        let mut documents = Vec::new();
        let mut now = 0;
        for record in session.query(&sql, params).await? {
            // A read-only server may be a former primary, whose registry is out of date. A relay
            // must not act on that, so its connector sets `needs_primary`.
            if record.flag(3)? && self.pool.connector.needs_primary() {
                return Err(self.read_only_error(operation));
            }

            now = record.int(0)?;
            // The outer join returns the time even if no document matches.
            let Some(name) = record.text_opt(1)? else {
                continue;
            };

            // Fail on a damaged document. If it registers a sink, ignoring it would mark rows as
            // delivered although that sink never got them.
            let body = record.text(2).unwrap_or_default();
            let document = parse_document(renewals.apply(kind, name, body))
                .filter(|document| document.contains_key("_id"))
                .ok_or_else(|| {
                    let problem = format!("the row named {name} is damaged; repair or delete it");
                    Error::store(operation, self.qualify(META), problem)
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
        let result = self
            .select(&mut session, operation, kind, clauses, params)
            .await;
        drop(session);

        let (documents, now) = self.explain(result).await?;
        Ok((
            documents
                .into_iter()
                .map(|(document, _)| document)
                .collect(),
            now,
        ))
    }

    async fn get(
        &self,
        operation: &'static str,
        key: (&str, &str),
    ) -> Result<(Option<Document>, i64)> {
        self.modify(operation, key, |stored, now| (stored.clone(), now))
            .await
    }

    /// Applies `edit` to a document and the server's time, until no other write interferes.
    pub(super) async fn modify<T>(
        &self,
        operation: &'static str,
        key: (&str, &str),
        edit: impl Fn(&mut Option<Document>, i64) -> T,
    ) -> Result<T> {
        loop {
            if let Some(output) = self.try_modify(operation, key, NO_DEADLINE, &edit).await? {
                return Ok(output);
            }
            jitter().await;
        }
    }

    /// Reads a document, calls `edit` with it and the server's time, and writes the result with a
    /// compare-and-swap. `edit` sees `None` for a missing document, and sets `None` to delete one.
    ///
    /// Returns the output of `edit`. Changes nothing and returns `None` if another write
    /// interferes, or if the statement runs after `deadline`, in Unix milliseconds.
    async fn try_modify<T>(
        &self,
        operation: &'static str,
        (kind, name): (&str, &str),
        deadline: i64,
        edit: impl Fn(&mut Option<Document>, i64) -> T,
    ) -> Result<Option<T>> {
        let mut conflicts = 0;
        loop {
            // Leases and deadlines expire, so the read and the write share one session, which does
            // not queue behind polls and updates.
            let mut session = self.prioritized().session(operation, META).await?;
            let mut params = Params::default();
            let placeholder = params.bind(name);
            let condition = format!("AND name = {placeholder}");
            let (mut found, now) = match self
                .select(&mut session, operation, kind, &condition, &params)
                .await
            {
                Ok(found) => found,
                Err(error) => {
                    // `explain` checks whether the whole schema is missing, for which it needs a
                    // session of its own.
                    drop(session);
                    return self.explain(Err(error)).await;
                }
            };

            let (old, stored) = found.pop().unzip();
            let mut new = old.clone();
            let output = edit(&mut new, now);
            if new == old {
                return Ok(Some(output));
            }

            // `stored` is the old JSON text in the table, and `body` the new one.
            let is_renewal = self.is_renewal(&old, &new);
            let body = new.map(|new| text::to_json(&Bson::from(new).into_canonical_extjson()));
            // On SQLite, a renewal goes to the log file. It needs no compare-and-swap, because
            // readers apply it only while the row's body is still `stored`.
            if is_renewal
                && let Some(file) = self.file()
                && let Some((stored, renewed)) = stored.clone().zip(body.clone())
            {
                self.renewals
                    .write(file, (kind, name), Renewal { stored, renewed })?;
                return Ok(Some(output));
            }

            let old_body = stored.map(|body| params.bind(body));
            let new_body = body.map(|body| params.bind(body));
            let sql = self.swap_statement(kind, &placeholder, old_body, new_body, now, deadline);
            let result = session.update(&sql, &params).await;
            drop(session);

            match result {
                // The row has changed since it was read, or the deadline has passed.
                Ok(0) => return Ok(None),
                Ok(_) => {
                    // Statistics and audit entries expire. Each insert cleans up the old ones.
                    if old.is_none() && retention(kind).is_some() {
                        self.delete_expired(operation, kind).await?;
                    }
                    return Ok(Some(output));
                }
                // Another writer has inserted the document first.
                Err(error) if SqlFailure::Duplicate.caused(&error) => return Ok(None),
                // On MySQL, concurrent inserts of a deleted name can deadlock.
                Err(error) if SqlFailure::Conflict.caused(&error) && conflicts < MAX_RETRIES => {
                    conflicts += 1;
                    jitter().await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns `true` if this change belongs in the renewal log instead of the table.
    fn is_renewal(&self, old: &Option<Document>, new: &Option<Document>) -> bool {
        let (Some(old), Some(new)) = (old, new) else {
            return false;
        };
        self.renewals.is_started() && renewals::is_renewal(&old.into(), &new.into())
    }

    /// Returns the statement that updates, deletes or inserts a row, if its body is still `old` and
    /// `deadline` has not passed.
    ///
    /// `name`, `old` and `new` are SQL placeholders. `old` is `None` to insert the row, and `new`
    /// is `None` to delete it. `now` is the time from which a new row's expiry is computed.
    fn swap_statement(
        &self,
        kind: &str,
        name: &str,
        old: Option<String>,
        new: Option<String>,
        now: i64,
        deadline: i64,
    ) -> String {
        let in_time = format!("{} <= {deadline}", self.dialect.now());
        let key = format!("kind = '{kind}' AND name = {name}");
        let sql = match (old, new) {
            (Some(old), Some(new)) => {
                format!("UPDATE {META} SET body = {new} WHERE {key} AND body = {old} AND {in_time}")
            }
            (Some(old), None) => {
                format!("DELETE FROM {META} WHERE {key} AND body = {old} AND {in_time}")
            }
            // If the row exists by now, the primary key rejects the insert.
            (None, new) => format!(
                "INSERT INTO {META} (kind, name, body, expires_at) \
                 SELECT '{kind}', {name}, {}, {} FROM (SELECT 1) one WHERE {in_time}",
                or_null(new),
                or_null(retention(kind).map(|ttl| now + millis(ttl))),
            ),
        };

        // A commit keeps its row locked while it waits for synchronous standbys, which would stall
        // the heartbeats of a group's other members. So a group is committed locally, and the
        // caller waits for the standbys afterwards.
        if kind == MEMBERS && self.dialect == Dialect::Postgres {
            format!("{}; {sql}", replicas::COMMIT_LOCALLY)
        } else {
            sql
        }
    }

    async fn delete_expired(&self, operation: &'static str, kind: &str) -> Result<()> {
        let now = self.dialect.now();
        let sql = format!("DELETE FROM {META} WHERE kind = '{kind}' AND expires_at < {now}");
        self.update(operation, META, &sql, NO_PARAMS)
            .await
            .map(drop)
    }
}

#[async_trait]
impl Documents for SqlHandle {
    fn qualified_name(&self, _: &str) -> String {
        self.qualify(META)
    }

    async fn get_document(
        &self,
        operation: &'static str,
        key: Key<'_>,
    ) -> Result<(Option<Document>, i64)> {
        let (kind, name) = locate(key);
        self.get(operation, (kind, &name)).await
    }

    async fn list_documents(
        &self,
        operation: &'static str,
        query: Query<'_>,
    ) -> Result<(Vec<Document>, i64)> {
        let mut params = Params::default();
        let (kind, clauses) = match query {
            Query::Registry => (REGISTRY, String::new()),
            Query::Routes(outbox) => (REGISTRY, decides_routes(outbox, &mut params)),
            Query::Audit { before, limit } => {
                let range = before.map(|id| format!("AND name < {}", params.bind(id)));
                let range = range.unwrap_or_default();
                (ACTIONS, format!("{range} ORDER BY name DESC LIMIT {limit}"))
            }
            Query::Stats(_) => (STATS, String::new()),
            Query::Standings(ids) => (STANDINGS, format!("AND name IN ({})", params.bind_all(ids))),
        };
        let (mut documents, now) = self.read_all(operation, kind, &clauses, &params).await?;

        if kind == ACTIONS {
            documents.sort_by_key(|entry| Reverse(entry.get_str("_id").ok().map(str::to_owned)));
        }

        Ok((documents, now))
    }

    async fn swap_document(
        &self,
        operation: &'static str,
        key: Key<'_>,
        old: Option<&Document>,
        new: Option<&Document>,
        deadline: i64,
    ) -> Result<bool> {
        let (kind, name) = locate(key);
        let swap = self.try_modify(operation, (kind, &name), deadline, |stored, now| {
            let is_current = stored.as_ref() == old && now <= deadline;
            if is_current {
                *stored = new.cloned();
            }
            is_current
        });
        Ok(swap.await? == Some(true))
    }

    async fn delete_document(&self, operation: &'static str, key: Key<'_>) -> Result<()> {
        let (kind, name) = locate(key);
        self.modify(operation, (kind, &name), |stored, _| *stored = None)
            .await
    }

    async fn write_stats(&self, instance: ObjectId, entry: &SinkMinute) -> Result<()> {
        let name = format!("{}/{}/{instance}", entry.minute, entry.sink);
        let raise = |stored: &mut Option<Document>, _| {
            let new = entry.counts;
            let old = stored
                .take()
                .and_then(|document| bson::deserialize_from_document::<SinkMinute>(document).ok())
                .map_or(new, |minute| minute.counts);

            *stored = Some(doc! {
                "sink": &entry.sink,
                "minute": entry.minute,
                "counts": {
                    "delivered": old.delivered.max(new.delivered),
                    "failed": old.failed.max(new.failed),
                    "lagMillis": old.lag_millis.max(new.lag_millis),
                },
                "_id": &name,
            });
        };
        self.modify("writing delivery statistics", (STATS, &name), raise)
            .await
    }
}

#[async_trait]
impl GroupStore for SqlHandle {
    fn groups_name(&self) -> String {
        self.qualify(META)
    }

    async fn execute_request(
        &self,
        group: &str,
        request: &Request,
        _: Duration,
    ) -> Result<Response, RequestError> {
        let edit = |stored: &mut Option<Document>, now| {
            // The creator of a group waits for the leases of a deleted one. The file lock proves
            // that there are none.
            if self.dialect == Dialect::Sqlite && stored.is_none() && *request == Request::Read {
                *stored = codec::apply(None, group, &codec::create_empty(), now)?.1;
            }

            let (response, written) = codec::apply(stored.as_ref(), group, request, now)?;
            *stored = written.or(stored.take());
            Ok::<_, String>(response)
        };

        let modify = self.modify("updating the membership", (MEMBERS, group), edit);
        self.replicated(modify)
            .await
            .unwrap_or_else(|error| Err(error.to_string()))
            .map_err(RequestError::Failed)
    }

    async fn poll_group(&self, group: &str, _: Duration) -> Result<Option<Document>> {
        Ok(self
            .get("reading the membership", (MEMBERS, group))
            .await?
            .0)
    }

    async fn read_groups(&self) -> Result<(Vec<Document>, i64)> {
        self.read_all("reading the membership", MEMBERS, "", NO_PARAMS)
            .await
    }
}
