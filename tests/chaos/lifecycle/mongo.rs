//! The MongoDB server of a run, and its external writer.

use std::collections::HashSet;

use bson::{Bson, DateTime, Document, doc};
use futures::TryStreamExt;
use mongodb::{Collection, Database, IndexModel, error::Result, options::WriteConcern};
use test_support::{ReplicaSet, state};
use toa_outbox::RowId;
use tokio::task::JoinSet;

use crate::{
    lifecycle::{
        config::{ARCHIVE, Name, collection},
        database::{Loss, backdate},
        writers::{Event, Row, Writers},
    },
    mongo_dump::{MongoDump, create_collection},
};

const REGISTRY: &str = "outbox_sinks";

const FOREIGN_COLLECTION: &str = "mail_outbox";
const FOREIGN_INDEX: &str = "event.key_1";

pub struct MongoStore {
    database: Database,
    /// The external writer.
    tasks: JoinSet<()>,
    backup: Option<MongoDump>,
    mongodb: ReplicaSet,
}

impl MongoStore {
    pub async fn start(writers: &Writers) -> Self {
        // A service that is killed in a transaction holds its locks for this long.
        let args = ["--setParameter", "transactionLifetimeLimitSeconds=3"];
        let mongodb = ReplicaSet::start_with(1, &args).await;
        let database = mongodb.client().await.database("tea");
        Self {
            tasks: spawn_writer(&database, writers),
            database,
            backup: None,
            mongodb,
        }
    }

    pub fn url(&self) -> String {
        let path = format!("/{}?", self.database.name());
        self.mongodb.uri().replace("/?", &path)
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
        create_collection(&self.database, &collection(component), doc! {}).await;
    }

    pub async fn delete_registrations(&self, sink: Name) {
        let registry = self.collection(REGISTRY);
        let result = registry.delete_many(registrations_of(sink)).await;
        assert!(result.unwrap().deleted_count > 0);
    }

    pub async fn backdate_registrations(&self, sink: Name) {
        let registry = self.collection(REGISTRY);
        let cursor = registry.find(registrations_of(sink)).await.unwrap();
        let registrations: Vec<_> = cursor.try_collect().await.unwrap();

        let mut times = 0;
        for registration in registrations {
            let filter = doc! { "_id": registration.get("_id") };
            let mut registration = Bson::from(registration);
            times += backdate(&mut registration);
            let replacement = registration.as_document().unwrap();
            registry.replace_one(filter, replacement).await.unwrap();
        }
        assert!(times > 0, "{sink} has no time to backdate");
    }

    fn collection(&self, name: &str) -> Collection<Document> {
        self.database.collection(name)
    }

    async fn documents(&self, name: &str) -> Vec<Document> {
        let cursor = self.collection(name).find(doc! {}).await.unwrap();
        cursor.try_collect().await.unwrap()
    }

    pub async fn row_ids(&self, name: &str) -> HashSet<String> {
        let rows = self.documents(name).await;
        let ids = rows.iter().map(|row| match row.get("_id").unwrap() {
            Bson::Binary(uuid) => uuid.to_uuid().unwrap().to_string(),
            Bson::ObjectId(id) => id.to_hex(),
            id => id.as_str().unwrap().to_owned(),
        });
        ids.collect()
    }

    pub async fn back_up(&mut self) {
        self.backup = Some(MongoDump::take(&self.database).await);
    }

    pub async fn restore(&mut self) {
        let backup = self.backup.take().expect("a backup");
        backup.restore(&self.database).await;
    }

    pub fn switch_database(&mut self, name: &str, writers: &Writers) {
        self.database = self.database.client().database(name);
        self.tasks = spawn_writer(&self.database, writers);
    }

    /// Like `$out`, fills a temporary collection and renames it.
    pub async fn try_copy(&self, name: &str) -> Option<Vec<&'static str>> {
        let rows = self.documents(name).await;
        rows.iter().find(|row| state::published_at(row).is_some())?;
        let temporary = self.collection("temporary");
        temporary.insert_many(rows).await.unwrap();
        self.rename(temporary.name(), ARCHIVE).await;
        Some(vec![ARCHIVE])
    }

    pub async fn rename(&self, from: &str, to: &str) {
        let rename = doc! {
            "renameCollection": self.collection(from).namespace().to_string(),
            "to": self.collection(to).namespace().to_string(),
        };
        let admin = self.database.client().database("admin");
        admin.run_command(rename).await.unwrap();
    }

    pub async fn move_unfinished(&self, from: &str, to: &str) -> usize {
        let (from, unfinished) = (self.collection(from), doc! { "publishedAt": null });
        let count = from.count_documents(unfinished.clone()).await.unwrap();
        let pipeline = [doc! { "$match": unfinished }, doc! { "$merge": to }];
        from.aggregate(pipeline).await.unwrap();
        from.drop().await.unwrap();
        count as usize
    }

    pub async fn truncate(&self, name: &str) {
        self.collection(name).delete_many(doc! {}).await.unwrap();
    }

    pub async fn lose_metadata(&self, loss: Loss) {
        let names = self.database.list_collection_names().await.unwrap();
        for name in names.iter().filter(|name| name.starts_with("outbox_")) {
            match loss {
                Loss::Emptied => self.truncate(name).await,
                Loss::Dropped => self.collection(name).drop().await.unwrap(),
            }
        }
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
        let pots = self.database.collection::<Document>(&collection("pots"));
        let outbox_indexes = pots.list_index_names().await.unwrap();
        doc! {
            "documents": self.documents(FOREIGN_COLLECTION).await,
            "indexes": foreign.list_index_names().await.unwrap(),
            FOREIGN_INDEX: outbox_indexes.iter().any(|name| name == FOREIGN_INDEX),
        }
    }
}

fn registrations_of(sink: Name) -> Document {
    doc! { "_id.sink": sink, "_id.collection": { "$exists": true } }
}

fn spawn_writer(database: &Database, writers: &Writers) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    tasks.spawn(write_rows(database.clone(), writers.clone()));
    tasks
}

async fn write_rows(database: Database, writers: Writers) {
    loop {
        let row = writers.next_row().await;
        let result = insert(&database, &row.event, to_document(&row)).await;
        let is_committed = result.is_ok() && !row.event.rolls_back;
        writers.state().finish(row.event.serial, is_committed);
    }
}

fn to_document(row: &Row) -> Document {
    let (event, lane, pending) = (&row.event, row.lane, row.pending);
    let id = match event.row_id() {
        RowId::Uuid(uuid) => Bson::from(bson::Uuid::from(uuid)),
        RowId::ObjectId(id) => id.into(),
        RowId::Text(text) => text.into(),
        other => panic!("unexpected id {other}"),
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
