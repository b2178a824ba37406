//! Stands in for `mongodump` and `mongorestore`, which are not installed.

use bson::{Document, doc};
use futures::TryStreamExt;
use mongodb::{Database, IndexModel, error::ErrorKind};

const NAMESPACE_EXISTS: i32 = 48;
const DUPLICATE_KEY: i32 = 11000;

/// A backup of one database.
pub struct MongoDump(Vec<CollectionDump>);

struct CollectionDump {
    name: String,
    options: Document,
    indexes: Vec<IndexModel>,
    documents: Vec<Document>,
}

impl MongoDump {
    /// Like `mongodump`, reads one collection after another.
    pub async fn take(database: &Database) -> Self {
        let mut collections = database.list_collections().await.expect("a cursor");
        let mut dumps = Vec::new();
        while let Some(found) = collections.try_next().await.expect("a collection") {
            let collection = database.collection::<Document>(&found.name);
            let indexes = collection.list_indexes().await.expect("a cursor");
            let documents = collection.find(doc! {}).await.expect("a cursor");
            dumps.push(CollectionDump {
                name: found.name,
                options: bson::serialize_to_document(&found.options).expect("options"),
                indexes: indexes.try_collect().await.expect("indexes"),
                documents: documents.try_collect().await.expect("documents"),
            });
        }
        Self(dumps)
    }

    /// Like `mongorestore --drop`, replaces one collection after another, builds its indexes last,
    /// and keeps the documents that a relay has written in the meantime.
    pub async fn restore(self, database: &Database) {
        for dump in self.0 {
            let collection = database.collection::<Document>(&dump.name);
            collection.drop().await.expect("a drop");
            create_collection(database, &dump.name, dump.options).await;

            if !dump.documents.is_empty()
                && let Err(error) = collection.insert_many(dump.documents).ordered(false).await
            {
                let ErrorKind::InsertMany(failure) = &*error.kind else {
                    panic!("{error}");
                };
                let mut errors = failure.write_errors.iter().flatten();
                assert!(errors.all(|it| it.code == DUPLICATE_KEY), "{error}");
            }

            let result = collection.create_indexes(dump.indexes).await;
            result.expect("restored indexes");
        }
    }
}

/// Creates a collection if it is missing.
pub async fn create_collection(database: &Database, name: &str, options: Document) {
    let mut command = doc! { "create": name };
    command.extend(options);
    if let Err(error) = database.run_command(command).await {
        let exists = matches!(&*error.kind, ErrorKind::Command(it) if it.code == NAMESPACE_EXISTS);
        assert!(exists, "{error}");
    }
}
