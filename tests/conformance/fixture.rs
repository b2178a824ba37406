//! A fresh database of the selected kind, and a writer. Nothing else depends on the kind.

use std::{cell::RefCell, collections::HashMap};
use toa_outbox_mongodb::connection::connector::connect;
use toa_outbox_sql::connection::open::open;

use mongodb::{ClientSession, options::WriteConcern};
use sqlx::Executor;
use test_support::{
    mongodb_uri,
    sql::{Engine, Pooler, SqlServer, TestDatabase},
    unique,
};
use toa_outbox_core::store::{
    ConnectOptions, DatabaseRef, ReadLimit, StoreRef, any_rows, database::Purpose,
    inspect::ListOrder,
};

use super::*;

#[derive(Clone)]
pub(super) struct NewRow {
    pub(super) id: String,
    pub(super) name: &'static str,
    pub(super) payload: String,
    pub(super) key: Option<String>,
    /// The store may choose another lane for a numbered row.
    pub(super) lane: u8,
    pub(super) created_at: i64,
    pub(super) not_before: Option<i64>,
    pub(super) digest: Option<&'static str>,
}

/// Returns a row that has been due since [`PAST`].
pub(super) fn row(id: impl Into<String>) -> NewRow {
    NewRow {
        id: id.into(),
        name: "boiled",
        payload: "tea".into(),
        key: None,
        lane: 0,
        created_at: PAST,
        not_before: None,
        digest: None,
    }
}

pub(super) fn scheduled(id: &str, not_before: i64) -> NewRow {
    NewRow {
        not_before: Some(not_before),
        ..row(id)
    }
}

pub(super) fn keyed(id: &str, key: &str) -> NewRow {
    NewRow {
        key: Some(key.into()),
        ..row(id)
    }
}

impl NewRow {
    /// Returns a `VALUES` tuple. No text may contain a backslash, which only MySQL interprets.
    fn to_sql(&self) -> String {
        let payload = format!("\"{}\"", self.payload);
        let texts = [
            Some(&*self.id),
            Some(self.name),
            Some(&payload),
            self.key.as_deref(),
            self.digest,
        ];
        let texts = texts.map(|text| text.map(|text| format!("'{}'", text.replace('\'', "''"))));
        let numbers = [
            Some(self.lane.into()),
            Some(self.created_at),
            self.not_before,
        ];
        let numbers = numbers.map(|number| number.map(|number| number.to_string()));

        let values: Vec<_> = texts
            .into_iter()
            .chain(numbers)
            .map(|value| value.unwrap_or("NULL".into()))
            .collect();
        format!("({})", values.join(", "))
    }
}

enum Writer {
    Mongo(mongodb::Database),
    Sql(TestDatabase),
}

pub(super) enum Transaction {
    Mongo(Box<ClientSession>),
    Sql(sqlx::Transaction<'static, sqlx::Any>),
}

impl Transaction {
    pub(super) async fn commit(self) {
        match self {
            Self::Mongo(mut session) => session.commit_transaction().await.unwrap(),
            Self::Sql(transaction) => transaction.commit().await.unwrap(),
        }
    }
}

pub(super) struct Fixture {
    pub(super) database: DatabaseRef,
    pub(super) store: StoreRef,
    writer: Writer,
    /// The last number of each key, for a store whose writers number the rows.
    counters: RefCell<HashMap<String, i64>>,
    _pooler: Option<Pooler>,
}

impl Fixture {
    /// Creates a database with an ordered outbox.
    pub(super) async fn new() -> Self {
        let fixture = Self::empty().await;
        fixture.store.init(INIT).await.unwrap();
        let retention = toa_outbox_core::store::DEFAULT_RETENTION;
        fixture.store.set_retention(retention).await.unwrap();
        fixture
    }

    pub(super) async fn empty() -> Self {
        let name = unique("conformance");
        let mut pooler = None;
        let (url, writer) = if let Some(engine) = Engine::current() {
            let server = SqlServer::shared(engine).await;
            let database = server.database(&name).await;
            let url = if Pooler::is_selected() {
                // A sole client would get the same server connection every time. The reset makes
                // it lose its session state after each transaction, as it may on a busy pooler.
                let started = Pooler::start_with(server, &["server_reset_query_always = 1"]).await;
                database.url_via(pooler.insert(started).port())
            } else {
                database.url.clone()
            };
            (url, Writer::Sql(database))
        } else {
            let uri = mongodb_uri().await;
            let client = mongodb::Client::with_uri_str(&uri).await.unwrap();
            (uri, Writer::Mongo(client.database(&name)))
        };

        let options = ConnectOptions {
            url_file: None,
            // The smallest budget shows whether a request waits for a second connection.
            max_connections: 2,
            database: Some(name.clone()),
            schema: None,
            may_create: false,
            purpose: Purpose::General,
        };
        let opened = match writer {
            Writer::Mongo(_) => connect(&url, &options)
                .await
                .map(|database| Arc::new(database) as DatabaseRef),
            Writer::Sql(_) => {
                open(&url, &options).map(|database| Arc::new(database) as DatabaseRef)
            }
        };
        let Ok(database) = opened else {
            panic!("cannot open {url}");
        };

        Self {
            store: database.store(OUTBOX, StoreOptions::default()),
            database,
            writer,
            counters: RefCell::default(),
            _pooler: pooler,
        }
    }

    pub(super) fn cursor(&self, sink: &str) -> SinkCursor {
        Registry::new(&self.database).cursor(&self.store, sink)
    }

    /// Returns `None` on MongoDB.
    pub(super) fn sql(&self) -> Option<&TestDatabase> {
        match &self.writer {
            Writer::Mongo(_) => None,
            Writer::Sql(database) => Some(database),
        }
    }

    /// Returns `false` if an open transaction blocks all other writes.
    pub(super) fn has_concurrent_writers(&self) -> bool {
        !matches!(&self.writer, Writer::Sql(database) if database.engine == Engine::Sqlite)
    }

    /// Inserts `rows` in this order, and leaves the transaction open.
    pub(super) async fn stage(&self, rows: &[NewRow]) -> Transaction {
        match &self.writer {
            Writer::Mongo(database) => {
                let mut session = database.client().start_session().await.unwrap();
                session
                    .start_transaction()
                    .write_concern(WriteConcern::majority())
                    .await
                    .unwrap();

                let outbox = database.collection::<Document>(OUTBOX);
                let request = outbox.insert_many(rows.iter().map(|row| self.to_document(row)));
                request.session(&mut session).await.unwrap();
                Transaction::Mongo(Box::new(session))
            }
            Writer::Sql(database) => {
                let mut transaction = database.pool.begin().await.unwrap();
                let sql = format!(
                    "INSERT INTO {OUTBOX} \
                     (event_id, name, payload, msg_key, digest, lane, created_at, not_before) \
                     VALUES {}",
                    Vec::from_iter(rows.iter().map(NewRow::to_sql)).join(", ")
                );
                transaction.execute(sqlx::AssertSqlSafe(sql)).await.unwrap();
                Transaction::Sql(transaction)
            }
        }
    }

    fn to_document(&self, row: &NewRow) -> Document {
        let mut document = doc! {
            "_id": &row.id,
            "lane": i32::from(row.lane),
            "published": false,
            "pending": row.not_before.max(Some(row.created_at)),
            "digest": row.digest,
            "event": { "name": row.name, "payload": &row.payload, "key": &row.key },
        };

        if let Some(time) = row.not_before {
            document.insert("notBefore", Date(time));
        } else if let Some(key) = &row.key {
            let mut counters = self.counters.borrow_mut();
            let number = counters.entry(key.clone()).or_default();
            *number += 1;
            document.extend(doc! { "key": key, "seq": *number });
        }
        document
    }

    pub(super) async fn insert(&self, rows: &[NewRow]) {
        self.stage(rows).await.commit().await;
    }

    /// Inserts rows with equal times, and returns their ids, which are sorted.
    pub(super) async fn fill(&self, count: usize) -> Vec<String> {
        let ids: Vec<_> = (0..count).map(|index| format!("{index:05}")).collect();
        let rows: Vec<_> = ids.iter().map(row).collect();
        self.insert(&rows).await;
        ids
    }

    pub(super) async fn apply(&self, ids: &[impl AsRef<str>], transition: Transition<'_>) -> u64 {
        self.store
            .apply_stored(&any_rows(to_ids(ids)), &transition)
            .await
            .unwrap()
    }

    /// Routes rows to `a/*` and `b/*` if they are new, and records one result.
    pub(super) async fn complete(
        &self,
        ids: &[impl AsRef<str>],
        sink: &str,
        update: DeliveryUpdate,
    ) {
        let registry = &registry(&["a", "b"]);
        let updates = &[(route(sink), update)];
        let matched = self
            .apply(ids, Transition::Complete { registry, updates })
            .await;
        assert_eq!(matched, ids.len() as u64);
    }

    pub(super) async fn publish(&self, ids: &[impl AsRef<str>]) -> u64 {
        let registry = &registry(&["a", "b"]);
        self.apply(ids, Transition::Publish { registry }).await
    }

    pub(super) async fn summaries(&self, ids: &[impl AsRef<str>]) -> Vec<RowSummary> {
        self.store.summaries(&to_ids(ids)).await.unwrap()
    }

    /// Returns the sorted ids of the new rows that are due.
    pub(super) async fn due(&self) -> Vec<String> {
        let cursor = self
            .store
            .find_due(&all_lanes(), None, ReadLimit::rows(300))
            .await;
        sorted(drain(cursor).await)
    }

    /// Returns the ids that match `filter`, and checks the order of a stream that is by time.
    pub(super) async fn query(&self, filter: &RowQuery) -> Vec<String> {
        let routes = ["a", "b"].map(|sink| KnownRoute {
            route: route(sink),
            since: Some(Date(0)),
        });

        let stream = self.store.query("tea.pots", filter, &routes).await.unwrap();
        let matches: Vec<_> = stream.try_collect().await.unwrap();
        assert!(
            filter.order() == ListOrder::PrimaryKey
                || matches.is_sorted_by_key(|matched| filter.sort_key(&matched.row)),
            "{filter:?}"
        );
        let rows: Vec<_> = matches.into_iter().map(|matched| matched.row.id).collect();
        sorted(rows)
    }
}
