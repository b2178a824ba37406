//! Reads and writes stored delivery state and the sink registry.
//!
//! Tests use this module so that only one place depends on the stored format. Routes are written
//! `sink/label`. Tests may read `published` directly, since it is part of the writer contract: it
//! is `false` while any delivery is outstanding.

use std::collections::BTreeSet;

use aws_lc_rs::digest::{SHA256, digest};
use bson::{Bson, DateTime, Document, doc};
use futures::TryStreamExt;
use mongodb::{Collection, Database};

/// An outbox collection.
type Rows = Collection<Document>;

/// The field that lists a row's outstanding deliveries, for tests that corrupt it.
pub const DELIVERIES: &str = "deliveries";

/// The outstanding routes of a row.
#[derive(Debug, PartialEq, Eq)]
pub enum Outstanding {
    /// Every registered route, because no result has been recorded yet.
    All,
    /// These routes, due or retrying. Empty if every route is delivered or dead-lettered.
    Only(BTreeSet<String>),
}

impl Outstanding {
    pub fn only<const N: usize>(routes: [&str; N]) -> Self {
        Self::Only(routes.map(str::to_owned).into())
    }
}

/// Creates the missing membership groups of `sinks`, without members. The first instance then owns
/// its lanes at once, instead of waiting one lease as the creator of a group does.
pub async fn create_groups(database: &Database, sinks: impl IntoIterator<Item = &str>) {
    let group = doc! { "protocol": 1, "epoch": { "number": 1_i64, "nonce": "x" }, "members": [] };
    let upsert =
        |sink| doc! { "q": { "_id": sink }, "u": { "$setOnInsert": &group }, "upsert": true };
    let updates: Vec<Document> = sinks.into_iter().map(upsert).collect();
    let command = doc! { "update": "outbox_members", "updates": updates, "writeConcern": { "w": "majority" } };
    database.run_command(command).await.expect("the groups");
}

/// Counts the instances that have sent a heartbeat to any group within their lease.
pub async fn live_instances(database: &Database) -> usize {
    let groups = database.collection::<Document>("outbox_members");
    let groups = groups.find(doc! {}).await.expect("a cursor");
    let groups: Vec<Document> = groups.try_collect().await.expect("the groups");
    let members = groups
        .iter()
        .flat_map(|group| group.get_array("members").expect("members"));
    let instances = members.filter_map(|member| {
        let member = member.as_document()?;
        let age = DateTime::now().timestamp_millis()
            - member.get_datetime("heartbeatAt").ok()?.timestamp_millis();
        let (instance, _) = member.get_str("id").ok()?.rsplit_once('.')?;
        (age < member.get_i64("lease").ok()?).then_some(instance)
    });
    instances.collect::<BTreeSet<_>>().len()
}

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
    let entry = entry.as_document().expect("a delivery entry");
    let get_str = |field| entry.get_str(field).expect("a string field");
    format!("{}/{}", get_str("sink"), get_str("label"))
}

fn entry(route: &str) -> Document {
    let (sink, label) = route.split_once('/').expect("a sink and a label");
    doc! { "sink": sink, "label": label }
}

/// Returns when retention started, or `None` if the row has outstanding or dead deliveries.
pub fn published_at(row: &Document) -> Option<DateTime> {
    let is_done = outstanding(row) == Outstanding::only([])
        && !row.contains_key(DELIVERIES)
        && !row.contains_key("dead");
    let at = row.get_datetime("publishedAt").ok().copied();
    at.filter(|_| is_done)
}

/// The routes on which a seeded row counts as delivered, unless it lists them.
const SEEDED_ROUTES: [&str; 8] = [
    "amqp/created",
    "amqp/updated",
    "amqp/deleted",
    "amqp/*",
    "mail/*:ship*",
    "shop/created",
    "shop/*",
    "till/created",
];

/// Returns the value by which a row records that it was routed to `routes` and [`SEEDED_ROUTES`].
fn routed(routes: &[&str]) -> Vec<i32> {
    let fingerprint = |route: &&str| {
        let hash = digest(&SHA256, route.as_bytes());
        i32::from_be_bytes(*hash.as_ref().first_chunk().expect("32 bytes"))
    };
    let routes = SEEDED_ROUTES.iter().chain(routes);
    routes.map(fingerprint).collect()
}

/// Returns the fields of a row that a relay completed at `at`.
pub fn published_fields(at: DateTime) -> Document {
    doc! { "published": true, "publishedAt": at, "routed": routed(&[]) }
}

/// Returns the fields of a row with only these routes outstanding, all due now.
pub fn outstanding_fields<const N: usize>(routes: [&str; N]) -> Document {
    let now = DateTime::now().timestamp_millis();
    let due_entry = |route| {
        let mut entry = entry(route);
        entry.insert("nextAttemptAt", now);
        entry
    };
    doc! { DELIVERIES: routes.map(due_entry).to_vec(), "routed": routed(&routes) }
}

/// Returns the fields of a row whose only outstanding route is parked behind an earlier row.
pub fn parked_fields(route: &str) -> Document {
    let mut entry = entry(route);
    entry.insert("nextAttemptAt", i64::MAX);
    doc! { DELIVERIES: [entry], "routed": routed(&[route]) }
}

/// Returns the fields of a row with these routes dead-lettered and none outstanding.
pub fn dead_fields<const N: usize>(routes: [&str; N]) -> Document {
    dead_fields_at(routes, DateTime::now())
}

/// Like [`dead_fields`], for routes that were dead-lettered at `at`.
pub fn dead_fields_at<const N: usize>(routes: [&str; N], at: DateTime) -> Document {
    let dead_entry = |route| {
        let mut entry = entry(route);
        entry.extend(doc! { "attempts": 1_i64, "error": "no such account", "at": at });
        entry
    };
    doc! { "published": true, "dead": routes.map(dead_entry).to_vec(), "routed": routed(&routes) }
}

/// Counts the rows whose outstanding routes are exactly `routes`.
pub async fn count_outstanding(rows: &Rows, routes: &[&str]) -> u64 {
    let expected = Outstanding::Only(routes.iter().map(|&route| route.to_owned()).collect());
    let rows = unpublished(rows).await;
    rows.iter()
        .filter(|row| outstanding(row) == expected)
        .count() as u64
}

/// Counts the rows with an outstanding route that is not in `routes`.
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

/// Counts the rows that are outstanding for `sink`, including those without any recorded result.
pub async fn count_outstanding_for(rows: &Rows, sink: &str) -> usize {
    let is_outstanding = |row: &&Document| match outstanding(row) {
        Outstanding::All => true,
        Outstanding::Only(routes) => routes.iter().any(|route| route_sink(route) == sink),
    };
    let rows = unpublished(rows).await;
    rows.iter().filter(is_outstanding).count()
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

/// Simulates retention by deleting every row that the TTL index would eventually delete.
pub async fn expire(rows: &Rows) {
    let filter = doc! { "published": true, "publishedAt": { "$type": "date" } };
    rows.delete_many(filter).await.expect("deleted rows");
}

/// A delivery that is retrying, replayed or dead-lettered.
#[derive(Clone, Debug)]
pub struct FailedDelivery {
    /// The `_id` of its row.
    pub row: Bson,
    pub event: Document,
    pub route: String,
    pub is_dead: bool,
    /// Whether an operator has replayed it.
    pub is_replayed: bool,
    pub attempts: i64,
    pub error: String,
}

/// Returns all deliveries that are retrying, dead-lettered, or replayed and still outstanding.
pub async fn failed(rows: &Rows) -> Vec<FailedDelivery> {
    let attempted =
        ["deliveries.attempts", "deliveries.replays"].map(|field| doc! { field: { "$gt": 0 } });
    let mut clauses = vec![doc! { "dead": { "$exists": true } }];
    clauses.extend(attempted);
    let filter = doc! { "$or": clauses };
    let cursor = rows.find(filter).await.expect("a cursor");
    let documents: Vec<Document> = cursor
        .try_collect()
        .await
        .expect("rows with failed deliveries");
    failed_in(&documents)
}

/// Like [`failed`], for rows that have already been read.
pub fn failed_in(rows: &[Document]) -> Vec<FailedDelivery> {
    let failed = rows.iter().flat_map(|row| {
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
    let fields = entry.as_document().expect("a delivery entry");
    assert!(!is_dead || fields.get_datetime("at").is_ok(), "{entry}");
    let attempts = match fields.get("attempts") {
        Some(Bson::Int32(attempts)) => i64::from(*attempts),
        Some(Bson::Int64(attempts)) => *attempts,
        None => 0,
        other => panic!("invalid `attempts`: {other:?}"),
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

pub async fn has_dead(rows: &Rows) -> bool {
    let row = rows.find_one(doc! { "dead": { "$exists": true } }).await;
    row.expect("a successful query").is_some()
}

/// Returns all dead letters.
pub async fn dead(rows: &Rows) -> Vec<FailedDelivery> {
    let mut dead = failed(rows).await;
    dead.retain(|delivery| delivery.is_dead);
    dead
}

/// Inserts rows with `route` dead-lettered and nothing outstanding.
pub async fn insert_dead(rows: &Rows, bodies: Vec<Document>, route: &str) {
    let documents = bodies.into_iter().map(|mut row| {
        let mut dead = entry(route);
        dead.extend(doc! { "attempts": 1_i64, "error": "seeded failure", "at": DateTime::now() });
        row.extend(doc! { "published": true, "dead": [dead], "routed": routed(&[route]) });
        row
    });
    rows.insert_many(documents).await.expect("rows");
}

/// Inserts rows with only `route` outstanding, after one failed attempt and due at `retry_at`.
pub async fn insert_retrying(rows: &Rows, bodies: Vec<Document>, route: &str, retry_at: DateTime) {
    let documents = bodies.into_iter().map(|mut row| {
        let mut delivery = entry(route);
        let due_ms = retry_at.timestamp_millis();
        delivery
            .extend(doc! { "attempts": 1_i64, "error": "seeded failure", "nextAttemptAt": due_ms });
        row.extend(doc! { DELIVERIES: [delivery], "routed": routed(&[route]) });
        row
    });
    rows.insert_many(documents).await.expect("rows");
}

/// Replays one route of a dead-lettered or delivered row, and clears all its dead letters.
pub async fn replay(rows: &Rows, id: &Bson, route: &str) {
    let mut delivery = entry(route);
    delivery.extend(doc! { "nextAttemptAt": DateTime::now().timestamp_millis(), "replays": 1_i64 });
    let update = doc! {
        "$set": { "published": false },
        "$unset": { "publishedAt": "", "dead": "" },
        "$push": { DELIVERIES: delivery },
    };
    let result = rows.update_one(doc! { "_id": id }, update).await;
    assert_eq!(result.expect("a replay").matched_count, 1);
}

/// Replays one dead letter and keeps the row's other dead letters.
pub async fn replay_one(rows: &Rows, dead: &FailedDelivery) {
    let mut delivery = entry(&dead.route);
    delivery.extend(doc! { "nextAttemptAt": DateTime::now().timestamp_millis(), "replays": 1_i64 });
    let update = doc! {
        "$set": { "published": false },
        "$push": { DELIVERIES: delivery },
        "$pull": { "dead": entry(&dead.route) },
    };
    let result = rows.update_one(doc! { "_id": &dead.row }, update).await;
    assert_eq!(result.expect("a replay").matched_count, 1);
}

/// Discards all dead letters of the row and starts its retention.
pub async fn discard(rows: &Rows, dead: &FailedDelivery) {
    let update = doc! { "$unset": { "dead": "" }, "$currentDate": { "publishedAt": true } };
    let result = rows
        .update_one(doc! { "_id": &dead.row, "published": true }, update)
        .await;
    assert_eq!(result.expect("a successful query").modified_count, 1);
}

/// Makes every retrying delivery due now and sets its attempt count.
pub async fn set_attempts(rows: &Rows, attempts: i32) {
    let due_ms = DateTime::now().timestamp_millis();
    let update = doc! { "$set": { "deliveries.$[one].attempts": i64::from(attempts), "deliveries.$[one].nextAttemptAt": due_ms } };
    let result = rows
        .update_many(doc! { "deliveries.attempts": { "$gt": 0 } }, update)
        .array_filters([doc! { "one.attempts": { "$gt": 0 } }]);
    result.await.expect("updated attempt counts");
}

/// Postpones every listed delivery to `until`, as if an instance had crashed mid-attempt.
pub async fn postpone_retries(rows: &Rows, until: DateTime) {
    let update = doc! { "$set": { "deliveries.$[].nextAttemptAt": until.timestamp_millis() } };
    let result = rows
        .update_many(doc! { DELIVERIES: { "$exists": true } }, update)
        .await;
    result.expect("postponed retries");
}

/// Returns a profiler filter that matches retry polls, and the maximum number of index keys that an
/// idle poll may examine.
pub fn retry_poll_filter(rows: &Rows) -> (Document, i32) {
    let filter = doc! { "ns": rows.namespace().to_string(), "op": "query", "command.filter.deliveries": { "$type": "object" } };
    // Two scans, each with one key per lane plus a terminating key.
    (filter, 2 * (128 + 1))
}

fn route_sink(route: &str) -> &str {
    route.split_once('/').expect("a sink and a label").0
}

fn database(rows: &Rows) -> Database {
    rows.client().database(&rows.namespace().db)
}

/// The reason for a pause, and the circuit id needed to resume the sink.
#[derive(Debug)]
pub struct PauseState {
    pub circuit: String,
    pub reason: String,
}

/// Returns the sink's pause, which applies to all outboxes of the database.
pub async fn pause_state(database: &Database, sink: &str) -> Option<PauseState> {
    let sinks = sinks(database);
    let document = sinks.find_one(doc! { "_id": { "sink": sink } });
    let document = document.await.expect("a successful query")?;
    let paused = document.get_document("paused").ok()?;
    let get_str = |field| paused.get_str(field).expect("a string field").to_owned();
    Some(PauseState {
        circuit: get_str("circuit"),
        reason: get_str("reason"),
    })
}

pub async fn pause(database: &Database, sink: &str) {
    let paused = doc! { "circuit": "count", "reason": "inventory count", "since": DateTime::now() };
    let paused = doc! { "_id": { "sink": sink }, "paused": paused };
    let result = sinks(database).insert_one(paused).await;
    result.expect("a pause");
}

pub async fn resume(database: &Database, sink: &str) {
    let filter = doc! { "_id": { "sink": sink } };
    let result = sinks(database).delete_one(filter).await;
    assert_eq!(result.expect("a successful query").deleted_count, 1);
}

/// Returns `true` if the registry has a registration, tombstone, pause or cursor for the sink.
pub async fn has_sink(database: &Database, sink: &str) -> bool {
    let filter = doc! { "$or": [{ "_id.sink": sink }, { "_id.cursor.sink": sink }] };
    count(&sinks(database), filter).await > 0
}

/// Returns `true` if the sink has a registered route.
pub async fn is_registered(database: &Database, sink: &str) -> bool {
    let filter = doc! { "_id.sink": sink, "routes.route": { "$exists": true } };
    count(&sinks(database), filter).await > 0
}

/// Returns `true` if the sink has only tombstones, and a relay has cleared them from all rows.
pub async fn is_cleaned_up(rows: &Rows, sink: &str) -> bool {
    let filter = doc! {
        "_id": { "collection": rows.name(), "sink": sink },
        "routes": [],
        "removed": { "$not": { "$elemMatch": { "cleaned": { "$ne": true } } } },
    };
    count(&sinks(&database(rows)), filter).await == 1
}

/// Returns `true` if the registry records this approval for the sink.
pub async fn is_approved(database: &Database, sink: &str, approval: &str) -> bool {
    let filter = doc! { "_id.approval": approval, "_id.sink": sink };
    count(&sinks(database), filter).await == 1
}

/// Returns a snapshot of the registry, to compare or restore.
pub async fn registry(database: &Database) -> Vec<Document> {
    let sinks = sinks(database);
    let documents = sinks.find(doc! {}).sort(doc! { "_id": 1 });
    let documents = documents.await.expect("a cursor").try_collect().await;
    documents.expect("the registry")
}

/// Declares an orphaned route, which keeps discovering sidecars from serving its sink in this
/// outbox. If `is_removed`, it is instead stored as a removed consumer route that has yet to be
/// cleared from rows.
pub async fn register(rows: &Rows, route: &str, is_removed: bool) {
    // One hour is too short for an orphaned route to expire.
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
    let filter = doc! { "_id": { "collection": rows.name(), "sink": route_sink(route) } };
    let update = doc! {
        "$setOnInsert": { "kind": kind, "order": "none", "since": renewed_at },
        "$push": { "routes": { "$each": routes }, "removed": { "$each": removed } },
    };
    let sinks = sinks(&database(rows));
    let result = sinks.update_one(filter, update).upsert(true).await;
    result.expect("a sink");
}

/// Backdates the last renewal of a sink's routes to 1970, as after a long outage or a restore.
pub async fn backdate(rows: &Rows, sink: &str) {
    let filter = doc! { "_id": { "collection": rows.name(), "sink": sink } };
    let update = doc! { "$set": { "routes.$[].at": DateTime::from_millis(0) } };
    let result = sinks(&database(rows)).update_one(filter, update).await;
    assert_eq!(result.expect("a successful query").modified_count, 1);
}

/// Returns `true` if a route of the sink was renewed after [`backdate`].
pub async fn is_renewed(rows: &Rows, sink: &str) -> bool {
    let filter = doc! {
        "_id": { "collection": rows.name(), "sink": sink },
        "routes.at": { "$gt": DateTime::from_millis(0) },
    };
    let count = sinks(&database(rows)).count_documents(filter).await;
    count.expect("a successful query") == 1
}

/// Makes a removed route registered again.
pub async fn reregister(rows: &Rows, route: &str) {
    let entries = vec![doc! { "route": route, "at": DateTime::now() }];
    let update = doc! { "$set": { "removed": [], "routes": entries } };
    let filter = doc! { "_id": { "collection": rows.name(), "sink": route_sink(route) } };
    let result = sinks(&database(rows)).update_one(filter, update).await;
    assert_eq!(result.expect("a successful query").matched_count, 1);
}

/// Flags an outbox as relayed by the service that writes it.
pub async fn embed(database: &Database, outbox: &str) {
    let (sinks, id) = (sinks(database), doc! { "_id": { "outbox": outbox } });
    let update = sinks.update_one(id, doc! { "$set": { "embedded": true } });
    let result = update.upsert(true).await;
    result.expect("a successful query");
}

/// Deletes all registrations of a sink, declared and discovered, without leaving a tombstone.
pub async fn delete_registrations(database: &Database, sink: &str) {
    let filter = doc! { "_id.sink": sink, "_id.collection": { "$exists": true } };
    let result = sinks(database).delete_many(filter).await;
    assert!(result.expect("a successful query").deleted_count > 0);
}

/// Returns the `data` of a `failCommand` fail point that matches every write to the registry.
pub fn registry_writes(database: &Database) -> Document {
    let namespace = sinks(database).namespace().to_string();
    doc! { "failCommands": ["insert", "update", "findAndModify"], "namespace": namespace }
}

/// Replaces the registry with `snapshot`.
pub async fn restore_registry(database: &Database, snapshot: Vec<Document>) {
    let sinks = sinks(database);
    sinks
        .delete_many(doc! {})
        .await
        .expect("a successful query");
    if !snapshot.is_empty() {
        sinks
            .insert_many(snapshot)
            .await
            .expect("a successful query");
    }
}

fn sinks(database: &Database) -> Collection<Document> {
    database.collection("outbox_sinks")
}

/// The position of an ordered sink in one outbox.
#[derive(Debug)]
pub struct Cursor {
    /// Incremented whenever an instance acquires the cursor.
    pub epoch: i64,
    /// The `_id` of the last delivered row.
    pub row: Option<Bson>,
    /// The change stream's resume token.
    pub token: Option<Bson>,
    /// The number of failed attempts of the next row.
    pub failures: i64,
    /// Whether the backfill has finished. Rows committed before then may be delivered twice.
    pub is_streaming: bool,
}

pub async fn cursor(rows: &Rows, sink: &str) -> Option<Cursor> {
    let sinks = sinks(&database(rows));
    let document = sinks.find_one(cursor_filter(rows, sink));
    let document = document.await.expect("a successful query")?;
    let failed = document.get_document("failure").ok();
    let failures = failed.map(|failed| failed.get_i64("count").expect("a failure count"));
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

/// Returns the fields of a row with only `route` outstanding and unscheduled, as for an ordered
/// sink.
pub fn ordered_fields(route: &str) -> Document {
    doc! { DELIVERIES: [entry(route)], "routed": routed(&[route]) }
}

/// Rewrites the resume token of an ordered sink.
pub async fn rewrite_token(rows: &Rows, sink: &str, rewrite: impl Fn(&str) -> String) {
    let cursor = cursor(rows, sink).await.expect("a cursor");
    let previous = cursor.token.expect("a resume token");
    let previous = previous
        .as_document()
        .and_then(|previous| previous.get_str("_data").ok());
    let token = rewrite(previous.expect("a resume token with `_data`"));
    set_cursor(rows, sink, doc! { "$set": { "token": { "_data": token } } }).await;
}

/// Increments the cursor's epoch, as a takeover by another instance would.
pub async fn take_over(rows: &Rows, sink: &str) {
    set_cursor(rows, sink, doc! { "$inc": { "epoch": 1_i64 } }).await;
}

/// Moves the watermark of a discovering ordered sink into the distant past.
pub async fn backdate_watermark(database: &Database, sink: &str) {
    let start = bson::Timestamp {
        time: 1,
        increment: 0,
    };
    let (sinks, filter) = (sinks(database), doc! { "_id": { "watermark": sink } });
    let result = sinks
        .update_one(filter, doc! { "$set": { "start": start } })
        .await;
    assert_eq!(result.expect("a successful query").matched_count, 1);
}

/// Returns the time from which a discovering ordered sink would stream a new outbox.
pub async fn watermark(database: &Database, sink: &str) -> Option<bson::Timestamp> {
    let (sinks, filter) = (sinks(database), doc! { "_id": { "watermark": sink } });
    let document = sinks.find_one(filter).await.expect("a successful query")?;
    document.get_timestamp("start").ok()
}

/// Gives an ordered sink a position from which the server cannot resume its change stream.
pub async fn invalidate_cursor(rows: &Rows, sink: &str) {
    let update = doc! { "$set": { "token": { "_data": "nonsense" } } };
    set_cursor(rows, sink, update).await;
}

async fn set_cursor(rows: &Rows, sink: &str, update: Document) {
    let sinks = sinks(&database(rows));
    let result = sinks.update_one(cursor_filter(rows, sink), update).await;
    assert_eq!(result.expect("a successful query").matched_count, 1);
}

fn cursor_filter(rows: &Rows, sink: &str) -> Document {
    doc! { "_id": { "cursor": { "collection": rows.name(), "sink": sink } } }
}

/// Returns the keys of the index used to poll for new rows.
pub fn due_index() -> Document {
    doc! { "lane": 1, "pending": 1 }
}

/// Returns `true` if the collection has exactly the outbox indexes.
pub async fn is_indexed(rows: &Rows) -> bool {
    let cursor = rows.list_indexes().await.expect("a cursor");
    let indexes: Vec<_> = cursor.try_collect().await.expect("indexes");
    let expected = [
        due_index(),
        doc! { "deliveries.sink": 1, "deliveries.label": 1, "lane": 1, "deliveries.nextAttemptAt": 1 },
        doc! { "deliveries.sink": 1, "key": 1, "seq": 1 },
        doc! { "dead.sink": 1, "dead.at": 1 },
        doc! { "skipped.sink": 1, "skipped.partition": 1 },
        doc! { "finishedElsewhereAt": 1, "publishedAt": 1 },
        doc! { "publishedAt": 1 },
    ];
    // Plus the `_id` index.
    indexes.len() == expected.len() + 1
        && expected
            .iter()
            .all(|keys| indexes.iter().any(|index| index.keys == *keys))
}

/// Returns the other collections that hold delivery state for an outbox.
pub fn collections(_outbox: &str) -> Vec<String> {
    vec!["outbox_sinks".into()]
}
