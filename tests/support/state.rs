//! What rows owe, which of their deliveries failed, and what is registered of sinks.
//!
//! A route is a label to a sink, written `sink/label`. Tests ask here, or look from the outside: only this module knows the fields of
//! a row that tell of its deliveries, the collection of those that failed, and that of the sinks. What every writer has to know is
//! no secret: `published: false` is a row that something is owed of, `published: true` one of which nothing is.

use std::collections::BTreeSet;

use bson::{Bson, DateTime, Document, doc};
use futures::TryStreamExt;
use mongodb::{Collection, Database};

/// The rows of one component.
type Rows = Collection<Document>;

/// The field with what a row owes, for tests that write nonsense into it.
pub const DELIVERIES: &str = "owed";

/// What a row owes.
#[derive(Debug, PartialEq, Eq)]
pub enum Outstanding {
    /// Every route that is registered: nothing of it is settled yet.
    All,
    /// These routes, whether they are due or tried again later; none if all is done or dead.
    Only(BTreeSet<String>),
}

impl Outstanding {
    pub fn only<const N: usize>(routes: [&str; N]) -> Self {
        Self::Only(routes.map(str::to_owned).into())
    }
}

/// What `outbox_slots` has of a collection whose messages to RabbitMQ others deliver, for as long as it stands there.
pub fn claim_document(owner: Document, collection: &str) -> Document {
    let until = DateTime::from_millis(i64::from(u32::MAX) * 1000);
    // The group of a service has the name of its collection.
    let service = owner
        .get_str("group")
        .is_ok_and(|id| id.ends_with(&format!(".{collection}")));
    let claim = |label| {
        let route = format!("amqp/{label}");
        doc! { "route": route, "by": &owner, "service": service, "until": until }
    };
    let claims = ["created", "updated", "deleted", "*"].map(claim);
    doc! { "_id": { "collection": collection }, "claims": claims.to_vec() }
}

/// What this row owes.
pub fn outstanding(row: &Document) -> Outstanding {
    if row.get_bool("published").is_ok_and(|published| published) {
        return Outstanding::only([]);
    }
    match row.get_array(DELIVERIES) {
        Ok(entries) => Outstanding::Only(entries.iter().map(entry_route).collect()),
        Err(_) => Outstanding::All,
    }
}

fn entry_route(entry: &Bson) -> String {
    let entry = entry.as_document().expect("a route");
    let get_str = |field| entry.get_str(field).expect("a text");
    format!("{}/{}", get_str("sink"), get_str("label"))
}

fn entry(route: &str) -> Document {
    let (sink, label) = route.split_once('/').expect("a sink and a label");
    doc! { "sink": sink, "label": label }
}

/// Since when this row is done: nothing of it is owed, nothing is dead, and the retention has begun.
pub fn published_at(row: &Document) -> Option<DateTime> {
    let is_done = outstanding(row) == Outstanding::only([])
        && !row.contains_key(DELIVERIES)
        && !row.contains_key("dead");
    let at = row.get_datetime("publishedAt").ok().copied();
    at.filter(|_| is_done)
}

/// The fields of a row that has been done since then; as a filter, they find it.
pub fn published_fields(at: DateTime) -> Document {
    doc! { "published": true, "publishedAt": at }
}

/// The fields of a row that owes these routes and no others, because the rest of it is done.
pub fn outstanding_fields<const N: usize>(routes: [&str; N]) -> Document {
    let now = DateTime::now().timestamp_millis();
    let due_entry = |route| {
        let mut entry = entry(route);
        entry.insert("due", now);
        entry
    };
    doc! { DELIVERIES: routes.map(due_entry).to_vec() }
}

/// The fields of a row of which nothing is owed, and these routes were given up.
pub fn dead_fields<const N: usize>(routes: [&str; N]) -> Document {
    let dead_entry = |route| {
        let mut entry = entry(route);
        entry.extend(doc! { "attempts": 1_i64, "error": "no such account", "at": DateTime::now() });
        entry
    };
    doc! { "published": true, "dead": routes.map(dead_entry).to_vec() }
}

/// How many rows owe exactly these routes.
pub async fn count_outstanding(rows: &Rows, routes: &[&str]) -> u64 {
    let expected = Outstanding::Only(routes.iter().map(|&route| route.to_owned()).collect());
    let rows = unpublished(rows).await;
    rows.iter()
        .filter(|row| outstanding(row) == expected)
        .count() as u64
}

/// How many rows owe anything but these routes.
pub async fn count_other_routes(rows: &Rows, routes: &[&str]) -> u64 {
    let has_other_route = |row: &&Document| match outstanding(row) {
        Outstanding::All => true,
        Outstanding::Only(outstanding) => outstanding
            .iter()
            .any(|route| !routes.contains(&route.as_str())),
    };
    unpublished(rows)
        .await
        .iter()
        .filter(has_other_route)
        .count() as u64
}

async fn unpublished(rows: &Rows) -> Vec<Document> {
    let cursor = rows
        .find(doc! { "published": false })
        .projection(doc! { "event": 0 });
    cursor
        .await
        .expect("a cursor")
        .try_collect()
        .await
        .expect("rows")
}

async fn count(collection: &Collection<Document>, filter: Document) -> u64 {
    collection.count_documents(filter).await.expect("a count")
}

/// Deletes the rows that a retention would, had it passed.
pub async fn expire(rows: &Rows) {
    let filter = doc! { "published": true, "publishedAt": { "$type": "date" } };
    rows.delete_many(filter)
        .await
        .expect("no rows that are done");
}

/// A delivery that failed.
#[derive(Clone, Debug)]
pub struct FailedDelivery {
    /// The `_id` of its row.
    pub row: Bson,
    /// What is to be sent still.
    pub event: Document,
    pub route: String,
    /// Given up; otherwise it is tried again later.
    pub is_dead: bool,
    /// Whether an operator has asked for it to be sent again.
    pub is_replayed: bool,
    pub attempts: i64,
    pub error: String,
}

/// Every delivery that has failed and is tried again, or was replayed and has not arrived, or is dead.
pub async fn failed(rows: &Rows) -> Vec<FailedDelivery> {
    let attempted = ["owed.attempts", "owed.replays"].map(|field| doc! { field: { "$gt": 0 } });
    let mut clauses = vec![doc! { "dead": { "$exists": true } }];
    clauses.extend(attempted);
    let filter = doc! { "$or": clauses };
    let cursor = rows.find(filter).await.expect("a cursor");
    let documents: Vec<Document> = cursor.try_collect().await.expect("what failed");
    let failed = documents.iter().flat_map(|row| {
        [(DELIVERIES, false), ("dead", true)]
            .into_iter()
            .flat_map(move |(field, is_dead)| {
                let entries = row.get_array(field).map(Vec::as_slice).unwrap_or_default();
                entries
                    .iter()
                    .map(move |entry| parse_failed(row, entry, is_dead))
            })
    });
    failed
        .filter(|delivery| delivery.is_dead || delivery.attempts > 0 || delivery.is_replayed)
        .collect()
}

fn parse_failed(row: &Document, entry: &Bson, is_dead: bool) -> FailedDelivery {
    let fields = entry.as_document().expect("a route");
    assert!(!is_dead || fields.get_datetime("at").is_ok(), "{entry}");
    let attempts = match fields.get("attempts") {
        Some(Bson::Int32(attempts)) => i64::from(*attempts),
        Some(Bson::Int64(attempts)) => *attempts,
        None => 0,
        other => panic!("{other:?} attempts"),
    };
    let is_replayed = fields
        .get("replays")
        .is_some_and(|replays| *replays != Bson::Int64(0));
    FailedDelivery {
        row: row.get("_id").expect("an id").clone(),
        event: row.get_document("event").cloned().unwrap_or_default(),
        route: entry_route(entry),
        is_dead,
        is_replayed,
        attempts,
        error: fields.get_str("error").unwrap_or_default().to_owned(),
    }
}

/// Whether there is a dead letter.
pub async fn has_dead(rows: &Rows) -> bool {
    let row = rows.find_one(doc! { "dead": { "$exists": true } }).await;
    row.expect("an answer").is_some()
}

/// Those that are dead.
pub async fn dead(rows: &Rows) -> Vec<FailedDelivery> {
    let mut dead = failed(rows).await;
    dead.retain(|delivery| delivery.is_dead);
    dead
}

/// Inserts rows of which nothing is left but this route, which is dead.
pub async fn insert_dead(rows: &Rows, bodies: Vec<Document>, route: &str) {
    let documents = bodies.into_iter().map(|mut row| {
        let mut dead = entry(route);
        dead.extend(doc! { "attempts": 1_i64, "error": "it was made so", "at": DateTime::now() });
        row.extend(doc! { "published": true, "dead": [dead] });
        row
    });
    rows.insert_many(documents).await.expect("rows");
}

/// Inserts rows that owe this route alone, which failed once and is tried again `at` that time.
pub async fn insert_retrying(rows: &Rows, bodies: Vec<Document>, route: &str, retry_at: DateTime) {
    let documents = bodies.into_iter().map(|mut row| {
        let mut delivery = entry(route);
        let due_ms = retry_at.timestamp_millis();
        delivery.extend(doc! { "attempts": 1_i64, "error": "it was made so", "due": due_ms });
        row.extend(doc! { DELIVERIES: [delivery] });
        row
    });
    rows.insert_many(documents).await.expect("rows");
}

/// Replays one route of a row, as an operator does, whether it is dead or done.
pub async fn replay(rows: &Rows, id: &Bson, route: &str) {
    let mut delivery = entry(route);
    delivery.extend(doc! { "due": DateTime::now().timestamp_millis(), "replays": 1_i64 });
    let update = doc! {
        "$set": { "published": false },
        "$unset": { "publishedAt": "", "dead": "" },
        "$push": { DELIVERIES: delivery },
    };
    let result = rows.update_one(doc! { "_id": id }, update).await;
    assert_eq!(result.expect("a replay").matched_count, 1);
}

/// Replays one dead delivery of a row, and leaves the others dead.
pub async fn replay_one(rows: &Rows, dead: &FailedDelivery) {
    let mut delivery = entry(&dead.route);
    delivery.extend(doc! { "due": DateTime::now().timestamp_millis(), "replays": 1_i64 });
    let update = doc! {
        "$set": { "published": false },
        "$push": { DELIVERIES: delivery },
        "$pull": { "dead": entry(&dead.route) },
    };
    let result = rows.update_one(doc! { "_id": &dead.row }, update).await;
    assert_eq!(result.expect("a replay").matched_count, 1);
}

/// Discards a dead delivery, as an operator does.
pub async fn discard(rows: &Rows, dead: &FailedDelivery) {
    let update = doc! { "$unset": { "dead": "" }, "$currentDate": { "publishedAt": true } };
    let result = rows
        .update_one(doc! { "_id": &dead.row, "published": true }, update)
        .await;
    assert_eq!(result.expect("an answer").modified_count, 1);
}

/// Makes everything due that is tried again later, with so many attempts behind it.
pub async fn set_attempts(rows: &Rows, attempts: i32) {
    let due_ms = DateTime::now().timestamp_millis();
    let update =
        doc! { "$set": { "owed.$[one].attempts": i64::from(attempts), "owed.$[one].due": due_ms } };
    let result = rows
        .update_many(doc! { "owed.attempts": { "$gt": 0 } }, update)
        .array_filters([doc! { "one.attempts": { "$gt": 0 } }]);
    result.await.expect("attempts");
}

/// Leaves everything that is tried again later as a replica does that dies during the attempt: nobody else tries it before `until`.
pub async fn postpone_retries(rows: &Rows, until: DateTime) {
    let update = doc! { "$set": { "owed.$[].due": until.timestamp_millis() } };
    let result = rows
        .update_many(doc! { DELIVERIES: { "$exists": true } }, update)
        .await;
    result.expect("later attempts");
}

/// The queries, as the server's profiler writes them down, by which a replica looks for what is to be tried again; and how many keys
/// of an index one of them may read when nothing is due.
pub fn retry_poll_filter(rows: &Rows) -> (Document, i32) {
    let filter = doc! { "ns": rows.namespace().to_string(), "op": "query", "command.filter.owed": { "$type": "object" } };
    // Two scans, each with one key per lane and one that ends it.
    (filter, 2 * (128 + 1))
}

fn route_sink(route: &str) -> &str {
    route.split_once('/').expect("a sink and a label").0
}

fn database(rows: &Rows) -> Database {
    rows.client().database(&rows.namespace().db)
}

/// Why a sink is given nothing, and by what it is resumed.
#[derive(Debug)]
pub struct PauseState {
    pub circuit: String,
    pub reason: String,
}

/// Whether a sink is paused, whatever collections it is fed from.
pub async fn pause_state(database: &Database, sink: &str) -> Option<PauseState> {
    let sinks = sinks(database);
    let document = sinks.find_one(doc! { "_id": { "sink": sink } });
    let document = document.await.expect("an answer")?;
    let paused = document.get_document("paused").ok()?;
    let get_str = |field| paused.get_str(field).expect("a text").to_owned();
    Some(PauseState {
        circuit: get_str("circuit"),
        reason: get_str("reason"),
    })
}

pub async fn pause(database: &Database, sink: &str) {
    let paused = doc! { "circuit": "count", "reason": "a count", "since": DateTime::now() };
    let paused = doc! { "_id": { "sink": sink }, "paused": paused };
    let result = sinks(database).insert_one(paused).await;
    result.expect("a pause");
}

pub async fn resume(database: &Database, sink: &str) {
    let filter = doc! { "_id": { "sink": sink } };
    let result = sinks(database).delete_one(filter).await;
    assert_eq!(result.expect("an answer").deleted_count, 1);
}

/// Whether anything at all is known of a sink.
pub async fn has_sink(database: &Database, sink: &str) -> bool {
    let filter = doc! { "$or": [{ "_id.sink": sink }, { "_id.cursor.sink": sink }, { "_id.firstStart": sink }] };
    count(&sinks(database), filter).await > 0
}

/// Whether new rows owe anything to a sink.
pub async fn is_registered(database: &Database, sink: &str) -> bool {
    let filter = doc! { "_id.sink": sink, "routes.route": { "$exists": true } };
    count(&sinks(database), filter).await > 0
}

/// Whether it stands there by whose leave a sink was resumed.
pub async fn is_approved(database: &Database, sink: &str, approval: &str) -> bool {
    let filter = doc! { "_id.approval": approval, "_id.sink": sink };
    count(&sinks(database), filter).await == 1
}

/// Everything that is known of sinks, to be compared or restored.
pub async fn registry(database: &Database) -> Vec<Document> {
    let sinks = sinks(database);
    let documents = sinks.find(doc! {}).sort(doc! { "_id": 1 });
    let documents = documents.await.expect("a cursor").try_collect().await;
    documents.expect("the registry")
}

/// Registers a route that nobody has served for long. Rows owe it, unless it `leaves`: then it is being taken off them.
pub async fn register(rows: &Rows, route: &str, is_removed: bool) {
    // Not so long that it is given up, unless it is to be.
    let renewed_at = if is_removed {
        DateTime::from_millis(0)
    } else {
        DateTime::from_millis(DateTime::now().timestamp_millis() - 3_600_000)
    };
    let entries = vec![doc! { "route": route, "at": renewed_at }];
    let (kind, routes, removed) = if is_removed {
        ("consumer", vec![], entries)
    } else {
        ("sink", entries, vec![])
    };
    let sink = doc! {
        "_id": { "collection": rows.name(), "sink": route_sink(route) },
        "kind": kind, "mode": "lanes", "since": renewed_at, "routes": routes, "leaving": removed,
    };
    let result = sinks(&database(rows)).insert_one(sink).await;
    result.expect("a sink");
}

/// Makes the registry say that nobody has served the routes to a sink for years, as after a long outage or a restored copy.
pub async fn backdate(rows: &Rows, sink: &str) {
    let filter = doc! { "_id": { "collection": rows.name(), "sink": sink } };
    let update = doc! { "$set": { "routes.$[].at": DateTime::from_millis(0) } };
    let result = sinks(&database(rows)).update_one(filter, update).await;
    assert_eq!(result.expect("an answer").modified_count, 1);
}

/// Whether somebody has said since then that they are served.
pub async fn is_renewed(rows: &Rows, sink: &str) -> bool {
    let filter = doc! {
        "_id": { "collection": rows.name(), "sink": sink },
        "routes.at": { "$gt": DateTime::from_millis(0) },
    };
    let count = sinks(&database(rows)).count_documents(filter).await;
    count.expect("an answer") == 1
}

/// Registers a route as served again that was leaving.
pub async fn reregister(rows: &Rows, route: &str) {
    let entries = vec![doc! { "route": route, "at": DateTime::now() }];
    let update = doc! { "$set": { "leaving": [], "routes": entries } };
    let filter = doc! { "_id": { "collection": rows.name(), "sink": route_sink(route) } };
    let result = sinks(&database(rows)).update_one(filter, update).await;
    assert_eq!(result.expect("an answer").matched_count, 1);
}

/// Has nothing known of sinks but what this copy says.
pub async fn restore_registry(database: &Database, snapshot: Vec<Document>) {
    let sinks = sinks(database);
    sinks.delete_many(doc! {}).await.expect("an answer");
    if !snapshot.is_empty() {
        sinks.insert_many(snapshot).await.expect("an answer");
    }
}

fn sinks(database: &Database) -> Collection<Document> {
    database.collection("outbox_sinks")
}

/// Where an ordered sink is in the rows of one collection.
#[derive(Debug)]
pub struct Cursor {
    /// Counts its owners.
    pub epoch: i64,
    /// The `_id` of the row that was delivered last.
    pub row: Option<Bson>,
    /// Where the change stream goes on.
    pub token: Option<Bson>,
    /// How often the next row has failed by itself.
    pub failures: i64,
    /// Whether it has done with what was in the outbox when it began. What is committed before that may come twice.
    pub is_streaming: bool,
}

pub async fn cursor(rows: &Rows, sink: &str) -> Option<Cursor> {
    let sinks = sinks(&database(rows));
    let document = sinks.find_one(cursor_filter(rows, sink));
    let document = document.await.expect("an answer")?;
    let failed = document.get_document("failed").ok();
    let failures = failed.map(|failed| failed.get_i64("times").expect("a number"));
    Some(Cursor {
        epoch: document.get_i64("epoch").expect("an epoch"),
        row: document.get("row").cloned(),
        token: document.get("token").cloned(),
        failures: failures.unwrap_or(0),
        is_streaming: document
            .get_str("phase")
            .is_ok_and(|phase| phase == "stream"),
    })
}

/// The fields of a row that owes this route alone, as a replica writes them that takes its sink for an ordered one.
pub fn ordered_fields(route: &str) -> Document {
    doc! { DELIVERIES: [entry(route)] }
}

/// Changes the resume token from which the change stream of an ordered sink goes on.
pub async fn rewrite_token(rows: &Rows, sink: &str, rewrite: impl Fn(&str) -> String) {
    let cursor = cursor(rows, sink).await.expect("a cursor");
    let previous = cursor.token.expect("a place in the stream");
    let previous = previous
        .as_document()
        .and_then(|previous| previous.get_str("_data").ok());
    let token = rewrite(previous.expect("a token of the server's"));
    set_cursor(rows, sink, doc! { "$set": { "token": { "_data": token } } }).await;
}

/// Takes an ordered sink from its owner, as another replica would.
pub async fn take_over(rows: &Rows, sink: &str) {
    set_cursor(rows, sink, doc! { "$inc": { "epoch": 1_i64 } }).await;
}

/// Has an ordered sink go on as one that begins now: what the outbox holds, and its stream does not bring, is not for it.
pub async fn start_from_now(rows: &Rows, sink: &str) {
    set_cursor(rows, sink, doc! { "$set": { "phase": "skip" } }).await;
}

async fn set_cursor(rows: &Rows, sink: &str, update: Document) {
    let sinks = sinks(&database(rows));
    let result = sinks.update_one(cursor_filter(rows, sink), update).await;
    assert_eq!(result.expect("an answer").matched_count, 1);
}

fn cursor_filter(rows: &Rows, sink: &str) -> Document {
    doc! { "_id": { "cursor": { "collection": rows.name(), "sink": sink } } }
}

/// The keys of the index by which rows are read of which nothing is done.
pub fn due_index() -> Document {
    doc! { "lane": 1, "pending": 1 }
}

/// Whether a collection has the indexes that every outbox has, and no others.
pub async fn is_indexed(rows: &Rows) -> bool {
    let cursor = rows.list_indexes().await.expect("a cursor");
    let indexes: Vec<_> = cursor.try_collect().await.expect("indexes");
    let expected = [
        due_index(),
        doc! { "owed.sink": 1, "owed.label": 1, "lane": 1, "owed.due": 1 },
        doc! { "dead.sink": 1, "dead.at": 1 },
        doc! { "publishedAt": 1 },
    ];
    // And that of _id.
    indexes.len() == expected.len() + 1
        && expected
            .iter()
            .all(|keys| indexes.iter().any(|index| index.keys == *keys))
}

/// The collections beside the rows of an outbox in which deliveries are written down.
pub fn collections(_outbox: &str) -> Vec<String> {
    vec!["outbox_sinks".into()]
}
