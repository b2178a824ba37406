//! The statements that run in the application's own transaction.
//!
//! That session can have any character set, so text crosses it as [bytes](Params::binary).

mod endpoints;

use std::time::Duration;

use bson::Bson;
use bytes::Bytes;
use toa_outbox_core::{
    error::{Error, Result},
    model::{canonical, json},
    routing::tenant::TENANT_HEADER,
    util::clock::millis,
};

use super::codec;
use crate::{
    connection::driver::{Connection, NO_PARAMS, Params, list, or_null},
    dialect::Dialect,
    error::{SqlFailure, store_error},
    names::TableName,
    schema::columns::State::New,
};

/// The SQLSTATE of `ER_SP_DOES_NOT_EXIST`.
const MYSQL_NO_SAVEPOINT: &str = "42000";

/// `SQLITE_ERROR`, the result of `BEGIN` in a transaction.
const SQLITE_NESTED_BEGIN: &str = "1";

fn has_code(error: &sqlx::Error, code: &str) -> bool {
    let actual = error.as_database_error().and_then(|error| error.code());
    actual.is_some_and(|actual| actual == code)
}

pub enum NewPayload {
    Json(String),
    Binary { content_type: String, data: Bytes },
}

/// The columns that a writer sets. `headers` is JSON.
pub struct NewRow {
    pub id: String,
    /// Whether the caller chose the id, so that it may be stored already.
    pub has_own_id: bool,
    pub name: String,
    pub key: Option<String>,
    pub payload: NewPayload,
    pub headers: Option<String>,
    pub not_before: Option<i64>,
    pub has_digest: bool,
}

/// What is known about a stored row with the id of a new one.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum StoredRow {
    /// No insert was tried yet.
    Possible,
    /// An insert has shown that it exists.
    Duplicate,
}

impl NewRow {
    pub const MAX_BYTES: usize = codec::MAX_BYTES;

    pub fn size(&self) -> usize {
        let payload = match &self.payload {
            NewPayload::Json(json) => json.len(),
            NewPayload::Binary { data, .. } => data.len(),
        };
        payload + self.headers.as_ref().map_or(0, String::len)
    }

    /// Fails if a database would reject the row, or the relay could not read it.
    pub fn validate(&self) -> Result<(), String> {
        let key = self.key.as_deref().unwrap_or_default();
        if [&self.id, &self.name, key]
            .iter()
            .any(|text| text.contains('\0'))
        {
            return Err("its id, name or key contains a null character".into());
        }

        let payload = match &self.payload {
            NewPayload::Json(json) => Some(json),
            NewPayload::Binary { .. } => None,
        };
        let mut texts = payload.into_iter().chain(&self.headers);
        texts.try_for_each(|text| json::validate(text).map_err(|error| error.to_string()))
    }
}

#[derive(PartialEq, Eq)]
pub enum Inserted {
    New,
    /// A row with this id exists. The transaction can continue.
    Duplicate,
}

/// Writes to an outbox, an inbox or a table of endpoints.
#[derive(Clone, Debug)]
pub struct Writer {
    dialect: Dialect,
    /// Quoted, and qualified if the caller's name was.
    table: String,
    /// The default name of the index on `event_id`, quoted.
    event_index: String,
    /// For errors.
    pub name: String,
}

impl Writer {
    pub fn new(dialect: Dialect, name: &TableName) -> Self {
        Self {
            dialect,
            table: dialect.qualify(name.schema.as_deref(), &name.table),
            event_index: dialect.quote(&format!("{}_by_event", name.table)),
            name: match &name.schema {
                Some(schema) => format!("{schema}.{}", name.table),
                None => name.table.clone(),
            },
        }
    }

    /// A named statement breaks behind a transaction pooler, so on PostgreSQL we keep one only
    /// where the application does.
    fn may_cache(&self, connection: &dyn Connection) -> bool {
        self.dialect != Dialect::Postgres || connection.has_cached_statements()
    }

    /// Fails if the database has ended the transaction, so that a write would commit on its own.
    ///
    /// sqlx does not notice when MySQL rolls back after a deadlock, or SQLite after an error such
    /// as a full disk. PostgreSQL refuses further statements by itself.
    async fn require_transaction(&self, connection: &mut dyn Connection) -> Result<()> {
        let to_error = |error| store_error("checking the transaction", &self.name, error);
        let is_open = match self.dialect {
            Dialect::Postgres => true,
            // Outside a transaction, the savepoint is gone before it can be released.
            Dialect::MySql => {
                let sql = "SAVEPOINT toa_outbox; RELEASE SAVEPOINT toa_outbox";
                match connection.run(sql).await {
                    Ok(_) => true,
                    Err(error) if has_code(&error, MYSQL_NO_SAVEPOINT) => false,
                    Err(error) => return Err(to_error(error)),
                }
            }
            Dialect::Sqlite => match connection.run("BEGIN; ROLLBACK").await {
                Ok(_) => false,
                Err(error) if has_code(&error, SQLITE_NESTED_BEGIN) => true,
                Err(error) => return Err(to_error(error)),
            },
        };

        if is_open {
            return Ok(());
        }
        let problem = "the database has rolled back this transaction; retry it from the start";
        Err(to_error(sqlx::Error::InvalidArgument(problem.into())))
    }

    /// Inserts `row` unless its id is stored. Returns `false` if a different event has that id.
    ///
    /// Under `SERIALIZABLE`, looking for a missing id would lock a range of the index, and abort or
    /// block other writers. So a row is read only once it is known to exist.
    pub async fn write_row(&self, connection: &mut dyn Connection, row: &NewRow) -> Result<bool> {
        // On MySQL, an insert that fails on a duplicate blocks other inserts until the commit.
        if self.dialect == Dialect::MySql
            && row.has_own_id
            && self.may_exist(connection, &row.id, "TRUE").await?
            && let Some(is_same) = self.compare(connection, row, StoredRow::Possible).await?
        {
            return Ok(is_same);
        }

        // Retention may delete the duplicate before it is read.
        for _ in 0..2 {
            if self.insert_row(connection, row).await? == Inserted::New {
                return Ok(true);
            }
            if let Some(is_same) = self.compare(connection, row, StoredRow::Duplicate).await? {
                return Ok(is_same);
            }
        }

        Ok(false)
    }

    /// Checks, without taking a lock, whether a MySQL outbox has a row with the event id `id` that
    /// meets the SQL `condition`. Returns `false` only if it certainly has none.
    ///
    /// Under `SERIALIZABLE`, a `SELECT` of a missing row would block other inserts, and the
    /// isolation level of a transaction cannot be queried. `HANDLER` is the only read that InnoDB
    /// never locks.
    async fn may_exist(
        &self,
        connection: &mut dyn Connection,
        id: &str,
        condition: &str,
    ) -> Result<bool> {
        self.require_transaction(connection).await?;

        let table = &self.table;
        let index = &self.event_index;
        let id = hex::encode(id);
        let close = "HANDLER toa_outbox CLOSE";
        let sql = format!(
            "HANDLER {table} OPEN AS toa_outbox; \
             HANDLER toa_outbox READ {index} = (CONVERT(x'{id}' USING utf8mb4)) WHERE {condition}; \
             {close}"
        );

        let result = connection.run(&sql).await;
        if result.is_err() {
            // The script may have stopped before its `CLOSE`. This fails harmlessly if the handler
            // was never opened.
            let _ = connection.run(close).await;
        }

        match result {
            Ok(output) => Ok(output.results.iter().any(|rows| !rows.is_empty())),
            // A deadlock has rolled the transaction back, so the caller must not continue.
            Err(error) if SqlFailure::of(&error) == SqlFailure::Conflict => {
                Err(store_error("reading a row", &self.name, error))
            }
            // `HANDLER` fails for a view or a renamed index, so the row may still exist.
            Err(_) => Ok(true),
        }
    }

    /// Inserts `row`, and reports a duplicate id without aborting the transaction.
    async fn insert_row(&self, connection: &mut dyn Connection, row: &NewRow) -> Result<Inserted> {
        let key = row.key.as_deref();
        let headers = row.headers.as_deref();
        let (payload, content): (Option<&str>, &[&[u8]]) = match &row.payload {
            NewPayload::Json(json) => (Some(json), &[json.as_bytes()]),
            NewPayload::Binary { content_type, data } => (None, &[content_type.as_bytes(), data]),
        };
        // The optional digest lets the relay detect a later change to the event.
        let digest = row
            .has_digest
            .then(|| codec::digest(&row.name, key, headers, content));

        let mut params = Params::binary();
        // `not_before` is written into the SQL, so the statement of a scheduled row is unique, and
        // not worth keeping prepared.
        params.is_cached = row.not_before.is_none() && self.may_cache(connection);
        // Binds a text as bytes, and returns the SQL that converts it back, or `NULL`.
        let mut text = |value: Option<&str>| {
            or_null(value.map(|value| self.dialect.decode(&params.bind(value))))
        };
        let mut values = vec![
            text(Some(&row.id)),
            text(Some(&row.name)),
            self.dialect.cast(&text(payload), "json"),
            self.dialect.cast(&text(headers), "json"),
            text(key),
            or_null(row.not_before),
            text(digest.as_deref()),
        ];

        let mut columns =
            "event_id, name, payload, headers, msg_key, not_before, digest".to_owned();
        if let NewPayload::Binary { content_type, data } = &row.payload {
            columns += ", content_type, payload_bytes";
            values.push(self.dialect.decode(&params.bind(content_type)));
            values.push(params.bind_bytes(data.clone()));
        }

        let mut source = format!("VALUES ({})", values.join(", "));
        if self.dialect == Dialect::Postgres && row.has_own_id {
            // Only an id that the caller chose can be a duplicate. With key order, an insert
            // trigger locks the row's key and takes its next number before `ON CONFLICT` can skip
            // the row. To avoid that, insert only if a lookup does not find the id.
            //
            // Two cases are left to `ON CONFLICT`:
            // - Under `SERIALIZABLE`, the lookup would conflict with other writers.
            // - A scheduled row (one with `not_before`) that the lookup sees may have been
            //   cancelled since this transaction's snapshot, which frees its id.
            source = format!(
                "SELECT {} WHERE current_setting('transaction_isolation') = 'serializable' \
                 OR NOT EXISTS (SELECT 1 FROM {} WHERE event_id = {} AND not_before IS NULL)",
                values.join(", "),
                self.table,
                values[0],
            );
        }

        self.insert(connection, &columns, &source, &params).await
    }

    /// Records a handled message in an inbox.
    pub async fn insert_key(&self, connection: &mut dyn Connection, key: &str) -> Result<Inserted> {
        let mut params = Params::binary();
        params.is_cached = self.may_cache(connection);
        let source = format!("VALUES ({})", self.dialect.decode(&params.bind(key)));
        self.insert(connection, "message_key", &source, &params)
            .await
    }

    pub async fn has_key(&self, connection: &mut dyn Connection, key: &str) -> Result<bool> {
        let mut params = Params::binary();
        let sql = format!(
            "SELECT 1 FROM {} WHERE {}",
            self.table,
            self.dialect.equals("message_key", &params.bind(key))
        );

        let records = connection
            .query(&sql, &params)
            .await
            .map_err(|error| store_error("reading a record", &self.name, error))?;
        Ok(!records.is_empty())
    }

    /// Inserts one row from `source`, a `VALUES` or `SELECT` clause. The first of `columns` is the
    /// unique id. If it exists already, returns `Duplicate` and leaves the transaction usable.
    ///
    /// Waits for a concurrent transaction that has inserted the same id.
    async fn insert(
        &self,
        connection: &mut dyn Connection,
        columns: &str,
        source: &str,
        params: &Params,
    ) -> Result<Inserted> {
        self.require_transaction(connection).await?;

        let mut sql = format!("INSERT INTO {} ({columns}) {source}", self.table);
        // On PostgreSQL, any error aborts the transaction, so a duplicate must not raise one.
        if self.dialect == Dialect::Postgres {
            // Naming the conflicting column would require the privilege to read it.
            sql += " ON CONFLICT DO NOTHING";
        }

        let error = match connection.update(&sql, params).await {
            Ok(0) => return Ok(Inserted::Duplicate),
            Ok(_) => return Ok(Inserted::New),
            Err(error) => error,
        };

        match SqlFailure::of(&error) {
            // On PostgreSQL, a duplicate error has aborted the transaction, so it is a failure.
            SqlFailure::Duplicate if self.dialect != Dialect::Postgres => Ok(Inserted::Duplicate),
            // SQLite's insert trigger enforces the outbox's size limit.
            SqlFailure::Full => Err(Error::backlog_full("the SQLite file".into())),
            _ => Err(store_error("inserting a row", &self.name, error)),
        }
    }

    /// Returns whether the stored row with the id of `row` has the same name, key, tenant and
    /// payload, or `None` if there is none.
    pub async fn compare(
        &self,
        connection: &mut dyn Connection,
        row: &NewRow,
        expected: StoredRow,
    ) -> Result<Option<bool>> {
        let is_duplicate = expected == StoredRow::Duplicate;
        if self.dialect == Dialect::Sqlite && !is_duplicate {
            // SQLite cannot wait for the write lock in a transaction that has already read, and the
            // caller may insert next. So take the lock first, with a write that changes nothing.
            let sql = format!("DELETE FROM {} WHERE false", self.table);
            let locked = connection.update(&sql, NO_PARAMS).await;
            locked.map_err(|error| store_error("taking the write lock", &self.name, error))?;
        }

        let mut params = Params::binary();
        let to_error = |error| store_error("reading a row", &self.name, error);
        // Bytes are compared by the server, which returns the content type only if they are equal.
        let content = match &row.payload {
            NewPayload::Json(_) => self.dialect.encode("payload"),
            NewPayload::Binary { data, .. } => format!(
                "CASE WHEN payload_bytes = {} THEN {} END",
                params.bind_bytes(data.clone()),
                self.dialect.encode("content_type")
            ),
        };
        let sql = format!(
            "SELECT {}, {content}, not_before, {} FROM {} WHERE {}",
            list(["name", "msg_key"].map(|column| self.dialect.encode(column))),
            self.dialect.encode("headers"),
            self.table,
            self.dialect.equals("event_id", &params.bind(&row.id))
        );

        let mut records = connection.query(&sql, &params).await.map_err(to_error)?;
        // On MySQL, a plain read sees the transaction's snapshot. That may lack a duplicate that
        // was committed since, or still have a scheduled row that was cancelled since. A locking
        // read sees the latest state. Use it only in these two cases, because locking a missing row
        // blocks other inserts.
        let is_scheduled = records.first().is_some_and(|stored| stored.int(3).is_ok());
        if self.dialect == Dialect::MySql && (is_duplicate || is_scheduled) {
            let sql = format!("{sql} LOCK IN SHARE MODE");
            records = connection.query(&sql, &params).await.map_err(to_error)?;
        }

        let Some(stored) = records.first() else {
            return Ok(None);
        };

        // An unreadable value differs from every valid one.
        let is_same_content = stored.text(2).is_ok_and(|content| match &row.payload {
            NewPayload::Json(json) => is_same_json(content, json),
            NewPayload::Binary { content_type, .. } => content == content_type,
        });
        let is_same_name = stored.text(0).is_ok_and(|name| name == row.name);
        let is_same_key = stored
            .text_opt(1)
            .is_ok_and(|key| key == row.key.as_deref());
        let is_same_tenant = stored
            .text_opt(4)
            .is_ok_and(|headers| tenant_in(headers) == tenant_in(row.headers.as_deref()));
        Ok(Some(
            is_same_name && is_same_key && is_same_tenant && is_same_content,
        ))
    }

    /// Cancels the event `id` by deleting its row, if that is still new and scheduled for a future
    /// time. Returns `true` if it did.
    pub async fn delete_scheduled(
        &self,
        connection: &mut dyn Connection,
        id: &str,
    ) -> Result<bool> {
        self.require_transaction(connection).await?;

        let to_error = |error| store_error("cancelling a scheduled row", &self.name, error);
        let table = &self.table;
        let now = self.dialect.now();
        let mut params = Params::binary();
        // `+ 0` keeps the planner from using an index on `state` instead of the one on the id.
        let is_scheduled = format!("state + 0 = {New} AND not_before > {now}");
        let mut has_id = self.dialect.equals("event_id", &params.bind(id));

        if self.dialect == Dialect::MySql {
            // Deleting a missing row would lock a gap in the index, and block other inserts. So
            // find the row first, and delete it by its primary key. Under `SERIALIZABLE`, the
            // `SELECT` would lock the gap too, so `may_exist`, which never locks, goes first.
            if !self.may_exist(connection, id, &is_scheduled).await? {
                return Ok(false);
            }

            let sql = format!("SELECT id FROM {table} WHERE {has_id} AND {is_scheduled}");
            let found = connection.query(&sql, &params).await.map_err(to_error)?;
            let Some(record) = found.first() else {
                return Ok(false);
            };
            has_id = format!("id = {}", record.int(0)?);
        }

        let sql = format!("DELETE FROM {table} WHERE {has_id} AND {is_scheduled}");
        Ok(connection.update(&sql, &params).await.map_err(to_error)? > 0)
    }

    /// Deletes the inbox records that are older than `age`, and returns their number.
    pub async fn prune(&self, connection: &mut dyn Connection, age: Duration) -> Result<u64> {
        let sql = format!(
            "DELETE FROM {} WHERE handled_at < {} - {}",
            self.table,
            self.dialect.now(),
            millis(age)
        );
        let deleted = connection.update(&sql, NO_PARAMS).await;
        deleted.map_err(|error| store_error("pruning the inbox", &self.name, error))
    }
}

fn tenant_in(headers: Option<&str>) -> Option<serde_json::Value> {
    let mut headers: serde_json::Value = serde_json::from_str(headers?).ok()?;
    headers.as_object_mut()?.remove(TENANT_HEADER)
}

/// Ignores whitespace and the order of fields, but no digit of a number.
fn is_same_json(a: &str, b: &str) -> bool {
    let encode = |text: &str| {
        let value = Bson::try_from(json::parse(text.as_bytes()).ok()?).ok()?;
        canonical::encode_value(&value).ok()
    };
    a == b || encode(a).is_some_and(|a| Some(a) == encode(b))
}
