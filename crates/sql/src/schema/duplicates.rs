//! Resolves the duplicates that keep a unique index from being created.
//!
//! `pg_restore` creates a table, fills it, and only then adds its keys. What a relay or a writer
//! inserts in between can repeat a restored row. The tools of the other databases create a table
//! together with its keys.

mod merge;

use bson::Bson;
use toa_outbox_core::error::Result;

use crate::{
    connection::{
        driver::{NO_PARAMS, Params},
        session::Session,
    },
    names::{MEMBERS, META, REGISTRY},
    text::parse_document,
};
use merge::merge_copies;

/// Makes the `key` columns of a PostgreSQL `table` unique, without losing an event, a sink's
/// registration or a key's highest number. Blocks writes to the table until the transaction of
/// `session` ends.
///
/// `key` is the column list of the unique index, which also tells which of our tables this is.
pub(super) async fn resolve(session: &mut Session, table: &str, key: &str) -> Result<()> {
    let lock = format!("LOCK TABLE \"{table}\" IN SHARE ROW EXCLUSIVE MODE");
    session.script(&lock).await?;

    // The condition for all rows but the first, in the given order, of those with equal `columns`.
    // `(tableoid, ctid)` is a row's physical address, which is unique even without a key.
    let is_repeat = |columns: &str, order: &str| {
        format!(
            "(tableoid, ctid) IN (SELECT tableoid, ctid FROM (SELECT tableoid, ctid, row_number() \
             OVER (PARTITION BY {columns} ORDER BY {order}) FROM \"{table}\") numbered \
             WHERE row_number > 1)"
        )
    };
    let delete = |columns, order| {
        format!(
            "DELETE FROM \"{table}\" WHERE {}",
            is_repeat(columns, order)
        )
    };
    // Gives each repeat a fresh default value for `key`. The oldest row keeps its value, because
    // rows are delivered in the order of their ids.
    let regenerate = format!(
        "UPDATE \"{table}\" SET {key} = DEFAULT WHERE {}",
        is_repeat(key, "created_at")
    );

    let sql = match key {
        // These are different events, numbered by a sequence that had restarted. Move it past the
        // highest id, and renumber.
        "id" => format!(
            "SELECT setval(counter, greatest(nextval(counter), (SELECT max(id) FROM \"{table}\"))) \
             FROM pg_get_serial_sequence('\"{table}\"', 'id') counter \
             WHERE EXISTS (SELECT FROM \"{table}\"); {regenerate}"
        ),
        // Of identical events, keep the one with the lowest `state`, which is the least delivered.
        // Different events that share an id get a new one.
        "event_id" => {
            let event = "event_id, name, msg_key, payload::text, payload_bytes";
            format!("{}; {regenerate}", delete(event, "state, created_at"))
        }
        // This is the table of the counters that number each key's rows. Keep the highest.
        "msg_key" => delete(key, "seq DESC"),
        // Give all copies of a sink registration the same merged body, and keep one. Delete every
        // copy of a duplicated group, the record of which relay owns which lanes. That is safe,
        // because a new group first waits for the leases of a deleted one to expire.
        _ if table == META => {
            merge_registry(session).await?;
            format!(
                "DELETE FROM {META} WHERE kind = '{MEMBERS}' AND {}; {}",
                is_repeated(MEMBERS),
                delete(key, "ctid DESC")
            )
        }
        // Keep any copy. Inbox records are equivalent, and the index of deliveries can be rebuilt.
        _ => delete(key, "ctid DESC"),
    };

    session.script(&sql).await
}

/// Returns the condition for the names that several documents of `kind` have.
fn is_repeated(kind: &str) -> String {
    format!(
        "name IN (SELECT name FROM {META} WHERE kind = '{kind}' GROUP BY 1 HAVING count(*) > 1)"
    )
}

/// Gives all copies of a registry document the same body.
async fn merge_registry(session: &mut Session) -> Result<()> {
    let sql = format!(
        "SELECT name, body FROM {META} WHERE kind = '{REGISTRY}' AND {} ORDER BY name, ctid DESC",
        is_repeated(REGISTRY)
    );
    let records = session.query(&sql, NO_PARAMS).await?;

    for copies in records.chunk_by(|a, b| a.text(0).ok() == b.text(0).ok()) {
        // The last row comes first. It is the one that relays have been reading and updating.
        let documents = copies
            .iter()
            .filter_map(|copy| parse_document(copy.text(1).ok()?));
        let Some(merged) = documents.reduce(merge_copies) else {
            continue;
        };

        let mut params = Params::default();
        let sql = format!(
            "UPDATE {META} SET body = {} WHERE kind = '{REGISTRY}' AND name = {}",
            params.bind(Bson::from(merged).into_canonical_extjson().to_string()),
            params.bind(copies[0].text(0)?),
        );
        session.update(&sql, &params).await?;
    }

    Ok(())
}
