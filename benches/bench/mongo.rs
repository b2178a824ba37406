//! MongoDB, as a replica set of one member.

use std::time::Instant;

use bson::{
    Binary, Bson, DateTime, Document, RawArrayBuf, RawBson, RawDocument, RawDocumentBuf, doc,
    rawdoc, spec::BinarySubtype,
};
use futures::{Stream, StreamExt, channel::mpsc, stream};
use mongodb::{Client, Collection, Database};
use test_support::{ReplicaSet, state};
use toa_outbox::Component;
use uuid::Uuid;

use crate::{
    broker::Queue,
    destination::{Destination, Message},
    env_text,
    progress::Progress,
    sidecar::Launch,
    store::{BATCH_SIZE, Db, Store, TenantStore, Usage, database_name},
    workload::{Event, Keys},
};

const LANES: usize = 128;

/// Holds the largest backlog that a change stream has to resume from.
const OPLOG_MB: i32 = 2048;

pub struct Mongo {
    pub server: ReplicaSet,
    client: Client,
}

impl Store for Mongo {
    const PREFIX: &str = "";
    const HAS_DOCUMENTS: bool = true;

    type Db<D: Destination> = MongoDb<D>;

    async fn start() -> Self {
        let cache = env_text("CACHE_GB").unwrap_or_else(|| "4".into());
        let args = ["--wiredTigerCacheSizeGB", &cache];
        let server = ReplicaSet::start_with(1, &args).await;
        let client = server.client().await;
        let resize = doc! { "replSetResizeOplog": 1, "size": f64::from(OPLOG_MB) };
        client.database("admin").run_command(resize).await.unwrap();
        Self { server, client }
    }

    async fn start_for_debezium() -> Self {
        Self::start().await
    }

    fn port(&self) -> u16 {
        self.server.port(0)
    }

    async fn usage(&self) -> Usage {
        let local = self.client.database("local");
        let (status, oplog) = tokio::join!(
            local.run_command(doc! { "serverStatus": 1 }),
            local.run_command(doc! { "collStats": "oplog.rs" }),
        );
        // Unlike the size of the oplog, this does not fall when old entries are removed.
        let inserted = ["wiredTiger", "cursor", "insert key and value bytes"];
        Usage {
            statements: integer(&status.unwrap(), &["network", "numRequests"]),
            cpu: self.server.cpu_time(),
            log_bytes: integer(&oplog.unwrap(), &inserted),
        }
    }

    async fn create_db_for<D: Destination>(&self, launch: &Launch) -> MongoDb<D> {
        let db = self.create_conventional_db::<D>().await;
        db.init(launch).await
    }

    async fn create_conventional_db<D: Destination>(&self) -> MongoDb<D> {
        let name = database_name();
        let url = self.server.uri().replace("/?", &format!("/{name}?"));
        MongoDb::conventional(self.client.database(&name), url).await
    }

    async fn debezium_settings<D: Destination>(&self, db: &MongoDb<D>) -> Vec<String> {
        let is_document = db.payload == Payload::Document;
        let router = "io.debezium.connector.mongodb.transforms.outbox.MongoEventRouter";
        vec![
            "connector.class=io.debezium.connector.mongodb.MongoDbConnector".into(),
            format!("mongodb.connection.string={}", db.url),
            format!("collection.include.list={}", db.rows().namespace()),
            "capture.mode=change_streams".into(),
            "capture.scope=collection".into(),
            format!("capture.target={}", db.rows().namespace()),
            format!("transforms.outbox.type={router}"),
            "transforms.outbox.collection.field.event.key=key".into(),
            // An unexpanded document is sent as Extended JSON, such as `{"$numberInt": "5"}`.
            // Text must not be expanded, which would parse it.
            format!("transforms.outbox.collection.expand.json.payload={is_document}"),
        ]
    }
}

impl TenantStore for Mongo {
    /// One for each collection and each index.
    const FILES_PER_TENANT: usize = 13;

    async fn create_home(&self, launch: &Launch) -> MongoDb {
        let home = self.create_conventional_db::<Queue>().await;
        home.rows().drop().await.expect("the outbox is dropped");
        home.create_groups(launch).await;
        home
    }

    async fn create_tenant(home: &MongoDb, launch: &Launch, name: &str) -> MongoDb {
        let tenant = MongoDb {
            database: home.database.client().database(name),
            format: RowFormat::Plain,
            ..home.clone()
        };

        let orders = tenant.orders();
        let creation = tenant.database.create_collection(orders.name());
        creation.await.expect("the tenant is created");
        launch.init(&home.url, &[tenant.rows().name()]).await;
        tenant
    }
}

/// Returns the integer at `path`, whatever its width.
pub fn integer(document: &Document, path: &[&str]) -> i64 {
    match (document.get(path[0]), &path[1..]) {
        (Some(Bson::Int32(value)), []) => (*value).into(),
        (Some(Bson::Int64(value)), []) => *value,
        (Some(Bson::Document(inner)), rest @ [_, ..]) => integer(inner, rest),
        _ => panic!("no integer at {path:?} in {document}"),
    }
}

#[derive(Clone, Copy)]
enum RowFormat {
    Conventional,
    Plain,
    Numbered,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Payload {
    Document,
    Text,
}

#[derive(Clone)]
pub struct MongoDb<D = Queue> {
    pub database: Database,
    url: String,
    destination: D,
    format: RowFormat,
    payload: Payload,
}

impl<D: Destination> MongoDb<D> {
    /// Creates the collections in an empty `database`, and the destination.
    pub async fn conventional(database: Database, url: String) -> Self {
        let db = Self {
            destination: D::create(format!("{}.orders", database.name())).await,
            database,
            url,
            format: RowFormat::Conventional,
            payload: Payload::Document,
        };
        for collection in [db.orders(), db.rows()] {
            let name = collection.name();
            db.database.create_collection(name).await.unwrap();
        }
        db
    }

    /// Turns the empty conventional outbox into one of ours.
    pub async fn init(mut self, launch: &Launch) -> Self {
        launch.init(&self.url, &[self.rows().name()]).await;
        self.create_groups(launch).await;
        // Discovery skips an outbox until it contains a row.
        self.rows().insert_one(published(row())).await.unwrap();
        self.format = if launch.needs_numbering() {
            RowFormat::Numbered
        } else {
            RowFormat::Plain
        };
        self
    }

    /// An existing group spares the sidecar the wait for the leases of a lost one.
    async fn create_groups(&self, launch: &Launch) {
        let store = test_support::Store::Mongo(self.database.clone());
        for sink in launch.sink_names() {
            store.create_groups(&[sink]).await;
        }
    }

    pub fn component(&self) -> Component {
        Component::new(self.database.name(), "orders")
    }

    fn orders(&self) -> Collection<Document> {
        let name = format!("{}_orders", self.database.name());
        self.database.collection(&name)
    }

    pub fn rows(&self) -> Collection<Document> {
        self.rows_of("orders")
    }

    /// Returns the outbox of another component in the same database.
    pub fn rows_of(&self, component: &str) -> Collection<Document> {
        let name = format!("{}_{component}_outbox", self.database.name());
        self.database.collection(&name)
    }

    /// Inserts one event. Returns its id and when the commit was acknowledged.
    pub async fn insert(&self) -> (String, Instant) {
        let inserted = self.rows().insert_one(row()).await.unwrap();
        let committed_at = Instant::now();
        let Bson::Binary(id) = inserted.inserted_id else {
            unreachable!("a UUID")
        };
        (id.to_uuid().unwrap().to_string(), committed_at)
    }

    /// Like [`Db::seed`], but the rows are already published.
    pub async fn seed_history(&self, count: usize) {
        self.seed_with(count, Keys::Standard, published).await;
    }

    async fn seed_with(&self, count: usize, keys: Keys, transform: impl Fn(Document) -> Document) {
        let rows = self.rows();
        let inserts = stream::iter(keys.batches(count, BATCH_SIZE)).map(|events| {
            let events = events.into_iter();
            let batch = events.map(|event| transform(self.format.row(&event, self.payload)));
            rows.insert_many(batch).into_future()
        });
        let results = inserts.buffer_unordered(2);
        results.for_each(async |result| drop(result.unwrap())).await;
    }

    /// Marks rows as published in batches, with two updates in flight.
    pub async fn mark(&self, ids: impl Stream<Item = RawBson>, marked: &Progress) {
        let updates = ids.chunks(BATCH_SIZE).map(async |ids| {
            let mut list = RawArrayBuf::new();
            ids.into_iter().for_each(|row_id| list.push(row_id));
            let filter = rawdoc! { "_id": { "$in": list }, "published": false };
            let filter = Document::try_from(filter).unwrap();
            let update =
                doc! { "$set": { "published": true }, "$currentDate": { "publishedAt": true } };
            let result = self.rows().update_many(filter, update).await.unwrap();
            marked.add(result.modified_count as usize);
        });
        updates.buffer_unordered(2).for_each(async |()| {}).await;
    }
}

impl<D: Destination> Db for MongoDb<D> {
    type Destination = D;
    type Poller = ();

    const POLLERS: &[(&str, ())] = &[("pump", ())];

    fn destination(&self) -> &D {
        &self.destination
    }

    fn url(&self) -> &str {
        &self.url
    }

    fn url_via(&self, proxy_port: u16) -> String {
        let name = self.database.name();
        format!("mongodb://127.0.0.1:{proxy_port}/{name}?directConnection=true")
    }

    fn seeder(&self) -> (test_support::Store, String) {
        let store = test_support::Store::Mongo(self.database.clone());
        (store, self.rows().name().to_owned())
    }

    fn with_text_payloads(mut self) -> Self {
        self.payload = Payload::Text;
        self
    }

    async fn add_outboxes(&self, launch: &Launch, names: &[String], event: &Event) {
        let outboxes: Vec<_> = names.iter().map(|name| self.rows_of(name)).collect();
        let args: Vec<&str> = outboxes.iter().map(Collection::name).collect();
        launch.init(&self.url, &args).await;

        for outbox in &outboxes {
            let row = self.format.row(event, self.payload);
            outbox.insert_one(row).await.unwrap();
        }
    }

    async fn seed_keys(&self, count: usize, keys: Keys) {
        self.seed_with(count, keys, |row| row).await;
    }

    async fn write(&self, event: &Event) {
        let mut session = self.database.client().start_session().await.unwrap();
        session.start_transaction().await.unwrap();
        let (orders, rows) = (self.orders(), self.rows());
        let insert = orders.insert_one(business_row(event));
        insert.session(&mut session).await.unwrap();
        let insert = rows.insert_one(self.format.row(event, self.payload));
        insert.session(&mut session).await.unwrap();
        session.commit_transaction().await.unwrap();
    }

    async fn poll(
        &self,
        (): (),
        concurrency: usize,
        send: impl AsyncFn(Message),
        marked: &Progress,
    ) {
        let (lanes, now) = (Vec::from_iter(0..LANES as i32), DateTime::now());
        // The filter must imply that of the partial index.
        let filter = doc! {
            "published": false, "deliveries": null,
            "lane": { "$in": lanes }, "pending": { "$lte": now.timestamp_millis() },
        };
        let outbox = self.rows().clone_with_type::<RawDocumentBuf>();
        let cursor = outbox.find(filter).batch_size(BATCH_SIZE as u32).await;
        let (read_tx, read_rx) = mpsc::channel(2 * BATCH_SIZE);
        let (sent_tx, sent_rx) = mpsc::channel(2 * BATCH_SIZE);
        let read = cursor.unwrap().map(|row| Ok(row.unwrap())).forward(read_tx);
        let send = &send;
        let sent = read_rx.map(|row: RawDocumentBuf| async move {
            let convert = if D::IS_KEYED { keyed_message } else { message };
            send(convert(&row)).await;
            Ok(row_id(&row))
        });
        let sent = sent.buffer_unordered(concurrency).forward(sent_tx);
        let (read, sent, ()) = tokio::join!(read, sent, self.mark(sent_rx, marked));
        read.and(sent).expect("the next stage is running");
    }

    async fn delete(self) {
        self.destination.delete().await;
        self.database.drop().await.unwrap();
    }
}

impl RowFormat {
    fn content(self, event: &Event, payload: Payload) -> Document {
        let Event { name, key, .. } = event;
        match (payload, self) {
            (Payload::Document, _) => doc! { "name": *name, "payload": event.bson(), "key": key },
            (Payload::Text, Self::Conventional) => {
                doc! { "name": *name, "payload": event.json(), "key": key }
            }
            // A string would be sent as a JSON string, in quotes.
            (Payload::Text, Self::Plain | Self::Numbered) => doc! {
                "name": *name,
                "payload": Binary { subtype: BinarySubtype::Generic, bytes: event.json().into() },
                "contentType": "application/json",
                "key": key,
            },
        }
    }

    fn row(self, event: &Event, payload: Payload) -> Document {
        let mut content = self.content(event, payload);
        let id = bson::Uuid::from(Uuid::now_v7());
        let mut row = match self {
            Self::Conventional => {
                content.insert("_id", id);
                return content;
            }
            Self::Plain => doc! { "_id": id, "lane": rand::random_range(0..LANES as i32) },
            Self::Numbered => doc! {
                "_id": id, "lane": (event.key_number % LANES) as i32,
                "key": &event.key, "seq": event.seq as i64,
            },
        };
        row.extend(doc! { "published": false, "pending": DateTime::now().timestamp_millis() });
        row.insert("event", content);
        row
    }
}

/// Builds a due row for the next event.
pub fn row() -> Document {
    RowFormat::Plain.row(&Event::next(), Payload::Document)
}

pub fn published(mut row: Document) -> Document {
    row.extend(state::published_fields(DateTime::now()));
    row
}

pub fn business_row(event: &Event) -> Document {
    doc! { "customer": &event.order.customer.email, "total": event.order.total }
}

pub fn row_id(row: &RawDocument) -> RawBson {
    RawBson::from(row.get("_id").unwrap().unwrap())
}

pub fn message(row: &RawDocument) -> Message {
    let id = Uuid::from_slice(row.get_binary("_id").unwrap().bytes).unwrap();
    let event = row.get_document("event").unwrap();
    Message {
        id: id.to_string(),
        name: event.get_str("name").unwrap().into(),
        body: serde_json::to_vec(&event.get_document("payload").unwrap()).unwrap(),
        key: None,
        created_at: None,
    }
}

fn keyed_message(row: &RawDocument) -> Message {
    let event = row.get_document("event").unwrap();
    Message {
        key: Some(event.get_str("key").unwrap().into()),
        created_at: Some(row.get_i64("pending").unwrap()),
        ..message(row)
    }
}
