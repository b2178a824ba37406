//! The consumer's database, to which it writes through the library's inbox.

use std::sync::atomic::{AtomicI64, Ordering};

use bson::{Document, doc};
use futures::TryStreamExt;
use mongodb::{Collection, Database};
use sqlx::{PgPool, Postgres};
use toa_outbox::{BoxError, Error, Inbox, SqlInbox, WebhookId};

use super::oracle::Record;

pub struct Records {
    table: Table,
    next_position: AtomicI64,
}

/// Each row has a [`Record`] as JSON, and its position in the order of handling.
enum Table {
    Mongo(Inbox, Collection<Document>),
    Postgres(SqlInbox<Postgres>, PgPool),
}

impl Records {
    pub async fn on_mongo(database: &Database) -> Self {
        let inbox = Inbox::open(database).await.expect("an inbox");
        let result = database.create_collection("records").await;
        result.expect("a collection");
        Self::new(Table::Mongo(inbox, database.collection("records")))
    }

    pub async fn on_postgres(url: &str) -> Self {
        let pool = PgPool::connect(url).await.expect("a pool");
        let inbox = SqlInbox::open(&pool).await.expect("an inbox");
        let create = sqlx::query("CREATE TABLE records (position bigint, record text)");
        create.execute(&pool).await.expect("a table");
        Self::new(Table::Postgres(inbox, pool))
    }

    fn new(table: Table) -> Self {
        Self {
            table,
            next_position: AtomicI64::new(0),
        }
    }

    /// Stores `record`, unless the inbox already has the message `id` for that sink.
    pub async fn insert_once(&self, id: WebhookId<'_>, record: &Record) -> Result<(), BoxError> {
        let consumer = format!("{:?}", record.sink);
        let json = serde_json::to_string(record)?;
        let position = self.next_position.fetch_add(1, Ordering::Relaxed);

        match &self.table {
            Table::Mongo(inbox, collection) => {
                let collection = collection.clone();
                let row = doc! { "_id": position, "record": json };
                let insertion = inbox.once(&consumer, &id, async move |session| {
                    collection.insert_one(row.clone()).session(session).await?;
                    Ok::<_, Error>(())
                });
                insertion.await?;
            }
            Table::Postgres(inbox, pool) => {
                let mut transaction = pool.begin().await?;
                if inbox.claim(&mut transaction, &consumer, &id).await? {
                    sqlx::query("INSERT INTO records VALUES ($1, $2)")
                        .bind(position)
                        .bind(json)
                        .execute(&mut *transaction)
                        .await?;
                }
                transaction.commit().await?;
            }
        }
        Ok(())
    }

    /// Returns the records in the order of handling.
    pub async fn read(&self) -> Vec<Record> {
        let parse = |json: &str| serde_json::from_str(json).expect("a record");
        match &self.table {
            Table::Mongo(_, collection) => {
                let cursor = collection.find(doc! {}).sort(doc! { "_id": 1 }).await;
                let rows = cursor.expect("a cursor");
                let records = rows.map_ok(|row| parse(row.get_str("record").expect("JSON")));
                records.try_collect().await.expect("records")
            }
            Table::Postgres(_, pool) => {
                let query = sqlx::query_scalar("SELECT record FROM records ORDER BY position");
                let rows: Vec<String> = query.fetch_all(pool).await.expect("records");
                rows.iter().map(|json| parse(json)).collect()
            }
        }
    }
}
