//! The MongoDB server of a run, and its external writer.

use bson::{Bson, DateTime, Document, doc};
use futures::TryStreamExt;
use mongodb::{
    Database, IndexModel,
    error::{ErrorKind, Result},
    options::WriteConcern,
};
use test_support::{ReplicaSet, state};
use toa_outbox::RowId;

use crate::lifecycle::{
    config::{Name, collection},
    writers::{Event, Row, Writers},
};

const FOREIGN_COLLECTION: &str = "mail_outbox";
const FOREIGN_INDEX: &str = "event.key_1";

const NAMESPACE_EXISTS: i32 = 48;

pub struct MongoStore {
    database: Database,
    mongodb: ReplicaSet,
}

impl MongoStore {
    pub async fn start(writers: &Writers) -> Self {
        // A service that is killed in a transaction holds its locks for this long.
        let args = ["--setParameter", "transactionLifetimeLimitSeconds=3"];
        let mongodb = ReplicaSet::start_with(1, &args).await;
        let database = mongodb.client().await.database("tea");
        tokio::spawn(write_rows(database.clone(), writers.clone()));
        Self { database, mongodb }
    }

    pub fn url(&self) -> String {
        self.mongodb.uri().replace("/?", "/tea?")
    }

    pub fn instance_url(&self, name: Name) -> String {
        format!("{}&appName=instance-{name}", self.url())
    }

    /// Fails an instance's queries, but not its pings.
    pub async fn deny(&self, name: Name) {
        let commands = ["find", "aggregate", "update", "findAndModify"].to_vec();
        let app_name = format!("instance-{name}");
        let data = doc! { "failCommands": commands, "errorCode": 8, "appName": app_name };
        let settings = doc! { "mode": "alwaysOn", "data": data };
        self.mongodb.fail_command(settings).await;
    }

    pub async fn allow(&self) {
        self.mongodb.clear_fail_point().await;
    }

    pub async fn create_outbox(&self, component: Name) {
        let result = self.database.create_collection(collection(component)).await;
        if let Err(error) = result {
            let exists =
                matches!(&*error.kind, ErrorKind::Command(it) if it.code == NAMESPACE_EXISTS);
            assert!(exists, "{error}");
        }
    }

    pub async fn delete_registrations(&self, sink: Name) {
        state::delete_registrations(&self.database, sink).await;
    }

    /// Creates a collection that a TTL index would empty, and an index on a real outbox.
    pub async fn create_foreign_data(&self) {
        let mail = [true, false].map(|published| {
            doc! { "to": "ann", "published": published, "publishedAt": DateTime::from_millis(0) }
        });
        let foreign = self.database.collection::<Document>(FOREIGN_COLLECTION);
        foreign.insert_many(mail).await.unwrap();
        let index = IndexModel::builder().keys(doc! { "event.key": 1 }).build();
        let pots = self.database.collection::<Document>(&collection("pots"));
        pots.create_index(index).await.unwrap();
    }

    pub async fn foreign_data(&self) -> Document {
        let foreign = self.database.collection::<Document>(FOREIGN_COLLECTION);
        let cursor = foreign.find(doc! {}).await.unwrap();
        let documents: Vec<Document> = cursor.try_collect().await.unwrap();
        let pots = self.database.collection::<Document>(&collection("pots"));
        let outbox_indexes = pots.list_index_names().await.unwrap();
        doc! {
            "documents": documents,
            "indexes": foreign.list_index_names().await.unwrap(),
            FOREIGN_INDEX: outbox_indexes.iter().any(|name| name == FOREIGN_INDEX),
        }
    }
}

async fn write_rows(database: Database, writers: Writers) {
    loop {
        let row = writers.next_row().await;
        let result = insert(&database, &row.event, to_document(&row)).await;
        let is_committed = result.is_ok() && !row.event.rolls_back;
        writers.state().finish(row.index, is_committed);
    }
}

fn to_document(row: &Row) -> Document {
    let (event, lane, pending) = (&row.event, row.lane, row.pending);
    let id = match event.row_id() {
        RowId::Uuid(uuid) => Bson::from(bson::Uuid::from(uuid)),
        RowId::ObjectId(id) => id.into(),
        RowId::Text(text) => text.into(),
    };
    let event = match event.name {
        "created" => doc! { "origin": null, "state": event.body() },
        "updated" => doc! { "origin": event.body(), "state": event.body() },
        name => doc! { "name": name, "payload": event.body(), "key": null },
    };
    doc! { "_id": id, "lane": lane, "published": false, "pending": pending, "event": event }
}

async fn insert(database: &Database, event: &Event, row: Document) -> Result<()> {
    let mut session = database.client().start_session().await?;
    let majority = WriteConcern::majority();
    session.start_transaction().write_concern(majority).await?;
    let outbox = database.collection::<Document>(&collection(event.component));
    outbox.insert_one(row).session(&mut session).await?;
    if event.rolls_back {
        session.abort_transaction().await
    } else {
        session.commit_transaction().await
    }
}
