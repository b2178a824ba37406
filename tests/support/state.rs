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
pub const OWED: &str = "owed";

/// What a row owes.
#[derive(Debug, PartialEq, Eq)]
pub enum Owed {
    /// Every route that is registered: nothing of it is settled yet.
    Everything,
    /// These routes, whether they are due or tried again later; none if all is done or dead.
    Only(BTreeSet<String>),
}

impl Owed {
    pub fn only<const N: usize>(routes: [&str; N]) -> Self {
        Self::Only(routes.map(str::to_owned).into())
    }
}

/// What `outbox_slots` has of a collection whose messages to RabbitMQ others deliver, for as long as it stands there.
pub fn delivered_by(owner: Document, collection: &str) -> Document {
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
pub fn owed(row: &Document) -> Owed {
    if row.get_bool("published").is_ok_and(|published| published) {
        return Owed::only([]);
    }
    match row.get_array(OWED) {
        Ok(entries) => Owed::Only(entries.iter().map(route_of).collect()),
        Err(_) => Owed::Everything,
    }
}

fn route_of(entry: &Bson) -> String {
    let entry = entry.as_document().expect("a route");
    let text = |field| entry.get_str(field).expect("a text");
    format!("{}/{}", text("sink"), text("label"))
}

fn entry(route: &str) -> Document {
    let (sink, label) = route.split_once('/').expect("a sink and a label");
    doc! { "sink": sink, "label": label }
}

/// Since when this row is done: nothing of it is owed, nothing is dead, and the retention has begun.
pub fn done_at(row: &Document) -> Option<DateTime> {
    let is_done =
        owed(row) == Owed::only([]) && !row.contains_key(OWED) && !row.contains_key("dead");
    let at = row.get_datetime("publishedAt").ok().copied();
    at.filter(|_| is_done)
}

/// The fields of a row that has been done since then; as a filter, they find it.
pub fn done(at: DateTime) -> Document {
    doc! { "published": true, "publishedAt": at }
}

/// The fields of a row that owes these routes and no others, because the rest of it is done.
pub fn owing<const N: usize>(routes: [&str; N]) -> Document {
    let now = DateTime::now().timestamp_millis();
    let due = |route| {
        let mut entry = entry(route);
        entry.insert("due", now);
        entry
    };
    doc! { OWED: routes.map(due).to_vec() }
}

/// The fields of a row of which nothing is owed, and these routes were given up.
pub fn given_up<const N: usize>(routes: [&str; N]) -> Document {
    let dead = |route| {
        let mut entry = entry(route);
        entry.extend(doc! { "attempts": 1_i64, "error": "no such account", "at": DateTime::now() });
        entry
    };
    doc! { "published": true, "dead": routes.map(dead).to_vec() }
}

/// How many rows owe exactly these routes.
pub async fn count_owing(rows: &Rows, routes: &[&str]) -> u64 {
    let expected = Owed::Only(routes.iter().map(|&route| route.to_owned()).collect());
    let all = unpublished(rows).await;
    all.iter().filter(|row| owed(row) == expected).count() as u64
}

/// How many rows owe anything but these routes.
pub async fn count_owing_more(rows: &Rows, routes: &[&str]) -> u64 {
    let owes_more = |row: &&Document| match owed(row) {
        Owed::Everything => true,
        Owed::Only(owed) => owed.iter().any(|route| !routes.contains(&route.as_str())),
    };
    unpublished(rows).await.iter().filter(owes_more).count() as u64
}

async fn unpublished(rows: &Rows) -> Vec<Document> {
    let found = rows
        .find(doc! { "published": false })
        .projection(doc! { "event": 0 });
    found
        .await
        .expect("a cursor")
        .try_collect()
        .await
        .expect("rows")
}

async fn count(all: &Collection<Document>, filter: Document) -> u64 {
    all.count_documents(filter).await.expect("a count")
}

/// Deletes the rows that a retention would, had it passed.
pub async fn expire(rows: &Rows) {
    let done = doc! { "published": true, "publishedAt": { "$type": "date" } };
    rows.delete_many(done).await.expect("no rows that are done");
}

/// A delivery that failed.
#[derive(Clone, Debug)]
pub struct Failed {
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
pub async fn failed(rows: &Rows) -> Vec<Failed> {
    let tried = ["owed.attempts", "owed.replays"].map(|field| doc! { field: { "$gt": 0 } });
    let mut any = vec![doc! { "dead": { "$exists": true } }];
    any.extend(tried);
    let any = doc! { "$or": any };
    let found = rows.find(any).await.expect("a cursor");
    let found: Vec<Document> = found.try_collect().await.expect("what failed");
    let failed = found.iter().flat_map(|row| {
        [(OWED, false), ("dead", true)]
            .into_iter()
            .flat_map(move |(field, is_dead)| {
                let entries = row.get_array(field).map(Vec::as_slice).unwrap_or_default();
                entries.iter().map(move |entry| read(row, entry, is_dead))
            })
    });
    failed
        .filter(|one| one.is_dead || one.attempts > 0 || one.is_replayed)
        .collect()
}

fn read(row: &Document, entry: &Bson, is_dead: bool) -> Failed {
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
    Failed {
        row: row.get("_id").expect("an id").clone(),
        event: row.get_document("event").cloned().unwrap_or_default(),
        route: route_of(entry),
        is_dead,
        is_replayed,
        attempts,
        error: fields.get_str("error").unwrap_or_default().to_owned(),
    }
}

/// Whether there is a dead letter.
pub async fn has_dead(rows: &Rows) -> bool {
    let any = rows.find_one(doc! { "dead": { "$exists": true } }).await;
    any.expect("an answer").is_some()
}

/// Those that are dead.
pub async fn dead(rows: &Rows) -> Vec<Failed> {
    let mut dead = failed(rows).await;
    dead.retain(|one| one.is_dead);
    dead
}

/// Inserts rows of which nothing is left but this route, which is dead.
pub async fn insert_dead(rows: &Rows, bodies: Vec<Document>, route: &str) {
    let dead = bodies.into_iter().map(|mut row| {
        let mut dead = entry(route);
        dead.extend(doc! { "attempts": 1_i64, "error": "it was made so", "at": DateTime::now() });
        row.extend(doc! { "published": true, "dead": [dead] });
        row
    });
    rows.insert_many(dead).await.expect("rows");
}

/// Inserts rows that owe this route alone, which failed once and is tried again `at` that time.
pub async fn insert_later(rows: &Rows, bodies: Vec<Document>, route: &str, at: DateTime) {
    let later = bodies.into_iter().map(|mut row| {
        let mut owed = entry(route);
        let due = at.timestamp_millis();
        owed.extend(doc! { "attempts": 1_i64, "error": "it was made so", "due": due });
        row.extend(doc! { OWED: [owed] });
        row
    });
    rows.insert_many(later).await.expect("rows");
}

/// Replays one route of a row, as an operator does, whether it is dead or done.
pub async fn replay(rows: &Rows, id: &Bson, route: &str) {
    let mut owed = entry(route);
    owed.extend(doc! { "due": DateTime::now().timestamp_millis(), "replays": 1_i64 });
    let again = doc! {
        "$set": { "published": false },
        "$unset": { "publishedAt": "", "dead": "" },
        "$push": { OWED: owed },
    };
    let asked = rows.update_one(doc! { "_id": id }, again).await;
    assert_eq!(asked.expect("a replay").matched_count, 1);
}

/// Replays one dead delivery of a row, and leaves the others dead.
pub async fn replay_one(rows: &Rows, dead: &Failed) {
    let mut owed = entry(&dead.route);
    owed.extend(doc! { "due": DateTime::now().timestamp_millis(), "replays": 1_i64 });
    let again = doc! {
        "$set": { "published": false },
        "$push": { OWED: owed },
        "$pull": { "dead": entry(&dead.route) },
    };
    let asked = rows.update_one(doc! { "_id": &dead.row }, again).await;
    assert_eq!(asked.expect("a replay").matched_count, 1);
}

/// Discards a dead delivery, as an operator does.
pub async fn discard(rows: &Rows, dead: &Failed) {
    let done = doc! { "$unset": { "dead": "" }, "$currentDate": { "publishedAt": true } };
    let discarded = rows
        .update_one(doc! { "_id": &dead.row, "published": true }, done)
        .await;
    assert_eq!(discarded.expect("an answer").modified_count, 1);
}

/// Makes everything due that is tried again later, with so many attempts behind it.
pub async fn have_failed(rows: &Rows, attempts: i32) {
    let due = DateTime::now().timestamp_millis();
    let failed =
        doc! { "$set": { "owed.$[one].attempts": i64::from(attempts), "owed.$[one].due": due } };
    let changed = rows
        .update_many(doc! { "owed.attempts": { "$gt": 0 } }, failed)
        .array_filters([doc! { "one.attempts": { "$gt": 0 } }]);
    changed.await.expect("attempts");
}

/// Leaves everything that is tried again later as a replica does that dies during the attempt: nobody else tries it before `until`.
pub async fn are_held(rows: &Rows, until: DateTime) {
    let held = doc! { "$set": { "owed.$[].due": until.timestamp_millis() } };
    let changed = rows
        .update_many(doc! { OWED: { "$exists": true } }, held)
        .await;
    changed.expect("later attempts");
}

/// The queries, as the server's profiler writes them down, by which a replica looks for what is to be tried again; and how many keys
/// of an index one of them may read when nothing is due.
pub fn looks(rows: &Rows) -> (Document, i32) {
    let asked = doc! { "ns": rows.namespace().to_string(), "op": "query", "command.filter.owed": { "$type": "object" } };
    // Two scans, each with one key per lane and one that ends it.
    (asked, 2 * (128 + 1))
}

fn sink_of(route: &str) -> &str {
    route.split_once('/').expect("a sink and a label").0
}

fn database(rows: &Rows) -> Database {
    rows.client().database(&rows.namespace().db)
}

/// Why a sink is given nothing, and by what it is resumed.
#[derive(Debug)]
pub struct Pause {
    pub circuit: String,
    pub reason: String,
}

/// Whether a sink is paused, whatever collections it is fed from.
pub async fn paused(database: &Database, sink: &str) -> Option<Pause> {
    let sinks = sinks(database);
    let found = sinks.find_one(doc! { "_id": { "sink": sink } });
    let found = found.await.expect("an answer")?;
    let paused = found.get_document("paused").ok()?;
    let text = |field| paused.get_str(field).expect("a text").to_owned();
    Some(Pause {
        circuit: text("circuit"),
        reason: text("reason"),
    })
}

pub async fn pause(database: &Database, sink: &str) {
    let paused = doc! { "circuit": "count", "reason": "a count", "since": DateTime::now() };
    let paused = doc! { "_id": { "sink": sink }, "paused": paused };
    let made = sinks(database).insert_one(paused).await;
    made.expect("a pause");
}

pub async fn resume(database: &Database, sink: &str) {
    let pause = doc! { "_id": { "sink": sink } };
    let resumed = sinks(database).delete_one(pause).await;
    assert_eq!(resumed.expect("an answer").deleted_count, 1);
}

/// Whether anything at all is known of a sink.
pub async fn is_known(database: &Database, sink: &str) -> bool {
    let any = doc! { "$or": [{ "_id.sink": sink }, { "_id.cursor.sink": sink }, { "_id.firstStart": sink }] };
    count(&sinks(database), any).await > 0
}

/// Whether new rows owe anything to a sink.
pub async fn is_registered(database: &Database, sink: &str) -> bool {
    let any = doc! { "_id.sink": sink, "routes.route": { "$exists": true } };
    count(&sinks(database), any).await > 0
}

/// Whether it stands there by whose leave a sink was resumed.
pub async fn is_approved(database: &Database, sink: &str, approval: &str) -> bool {
    let approved = doc! { "_id.approval": approval, "_id.sink": sink };
    count(&sinks(database), approved).await == 1
}

/// Everything that is known of sinks, to be compared or restored.
pub async fn registry(database: &Database) -> Vec<Document> {
    let sinks = sinks(database);
    let all = sinks.find(doc! {}).sort(doc! { "_id": 1 });
    let all = all.await.expect("a cursor").try_collect().await;
    all.expect("the registry")
}

/// Registers a route that nobody has served for long. Rows owe it, unless it `leaves`: then it is being taken off them.
pub async fn register(rows: &Rows, route: &str, leaves: bool) {
    // Not so long that it is given up, unless it is to be.
    let long_ago = match leaves {
        true => DateTime::from_millis(0),
        false => DateTime::from_millis(DateTime::now().timestamp_millis() - 3_600_000),
    };
    let served = vec![doc! { "route": route, "at": long_ago }];
    let (kind, routes, leaving) = match leaves {
        true => ("consumer", vec![], served),
        false => ("sink", served, vec![]),
    };
    let sink = doc! {
        "_id": { "collection": rows.name(), "sink": sink_of(route) },
        "kind": kind, "mode": "lanes", "since": long_ago, "routes": routes, "leaving": leaving,
    };
    let made = sinks(&database(rows)).insert_one(sink).await;
    made.expect("a sink");
}

/// Makes the registry say that nobody has served the routes to a sink for years, as after a long outage or a restored copy.
pub async fn make_old(rows: &Rows, sink: &str) {
    let sink = doc! { "_id": { "collection": rows.name(), "sink": sink } };
    let old = doc! { "$set": { "routes.$[].at": DateTime::from_millis(0) } };
    let changed = sinks(&database(rows)).update_one(sink, old).await;
    assert_eq!(changed.expect("an answer").modified_count, 1);
}

/// Whether somebody has said since then that they are served.
pub async fn is_served(rows: &Rows, sink: &str) -> bool {
    let served = doc! {
        "_id": { "collection": rows.name(), "sink": sink },
        "routes.at": { "$gt": DateTime::from_millis(0) },
    };
    let found = sinks(&database(rows)).count_documents(served).await;
    found.expect("an answer") == 1
}

/// Registers a route as served again that was leaving.
pub async fn serve_again(rows: &Rows, route: &str) {
    let served = vec![doc! { "route": route, "at": DateTime::now() }];
    let served = doc! { "$set": { "leaving": [], "routes": served } };
    let sink = doc! { "_id": { "collection": rows.name(), "sink": sink_of(route) } };
    let changed = sinks(&database(rows)).update_one(sink, served).await;
    assert_eq!(changed.expect("an answer").matched_count, 1);
}

/// Has nothing known of sinks but what this copy says.
pub async fn restore_registry(database: &Database, copy: Vec<Document>) {
    let sinks = sinks(database);
    sinks.delete_many(doc! {}).await.expect("an answer");
    if !copy.is_empty() {
        sinks.insert_many(copy).await.expect("an answer");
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
    let found = sinks.find_one(cursor_of(rows, sink));
    let found = found.await.expect("an answer")?;
    let failed = found.get_document("failed").ok();
    let times = failed.map(|failed| failed.get_i64("times").expect("a number"));
    Some(Cursor {
        epoch: found.get_i64("epoch").expect("an epoch"),
        row: found.get("row").cloned(),
        token: found.get("token").cloned(),
        failures: times.unwrap_or(0),
        is_streaming: found.get_str("phase").is_ok_and(|phase| phase == "stream"),
    })
}

/// The fields of a row that owes this route alone, as a replica writes them that takes its sink for an ordered one.
pub fn owing_in_order(route: &str) -> Document {
    doc! { OWED: [entry(route)] }
}

/// Changes the resume token from which the change stream of an ordered sink goes on.
pub async fn displace(rows: &Rows, sink: &str, token: impl Fn(&str) -> String) {
    let cursor = cursor(rows, sink).await.expect("a cursor");
    let was = cursor.token.expect("a place in the stream");
    let was = was.as_document().and_then(|was| was.get_str("_data").ok());
    let token = token(was.expect("a token of the server's"));
    set_cursor(rows, sink, doc! { "$set": { "token": { "_data": token } } }).await;
}

/// Takes an ordered sink from its owner, as another replica would.
pub async fn take_over(rows: &Rows, sink: &str) {
    set_cursor(rows, sink, doc! { "$inc": { "epoch": 1_i64 } }).await;
}

/// Has an ordered sink go on as one that begins now: what the outbox holds, and its stream does not bring, is not for it.
pub async fn begin_now(rows: &Rows, sink: &str) {
    set_cursor(rows, sink, doc! { "$set": { "phase": "skip" } }).await;
}

async fn set_cursor(rows: &Rows, sink: &str, update: Document) {
    let sinks = sinks(&database(rows));
    let changed = sinks.update_one(cursor_of(rows, sink), update).await;
    assert_eq!(changed.expect("an answer").matched_count, 1);
}

fn cursor_of(rows: &Rows, sink: &str) -> Document {
    doc! { "_id": { "cursor": { "collection": rows.name(), "sink": sink } } }
}

/// The keys of the index by which rows are read of which nothing is done.
pub fn due_index() -> Document {
    doc! { "lane": 1, "pending": 1 }
}

/// Whether a collection has the indexes that every outbox has, and no others.
pub async fn is_indexed(rows: &Rows) -> bool {
    let found = rows.list_indexes().await.expect("a cursor");
    let found: Vec<_> = found.try_collect().await.expect("indexes");
    let wanted = [
        due_index(),
        doc! { "owed.sink": 1, "owed.label": 1, "lane": 1, "owed.due": 1 },
        doc! { "dead.sink": 1, "dead.at": 1 },
        doc! { "publishedAt": 1 },
    ];
    // And that of _id.
    found.len() == wanted.len() + 1
        && wanted
            .iter()
            .all(|keys| found.iter().any(|index| index.keys == *keys))
}

/// The collections beside the rows of an outbox in which deliveries are written down.
pub fn collections(_outbox: &str) -> Vec<String> {
    vec!["outbox_sinks".into()]
}
