//! Merges the copies of a document that a table without its primary key has collected.

use bson::{Bson, Document};

/// Returns `kept` with everything that only `other` has. A route that either has registered stays
/// registered.
pub(super) fn merge_copies(mut kept: Document, mut other: Document) -> Document {
    drop_tombstones(&mut kept, &other);
    drop_tombstones(&mut other, &kept);
    merge_fields(&mut kept, other);
    kept
}

/// Fills in what `kept` lacks, and merges lists. Of two times, a start takes the earlier and any
/// other the later.
fn merge_fields(kept: &mut Document, other: Document) {
    for (field, value) in other {
        let is_start = matches!(&*field, "since" | "activeAt");
        match (kept.entry(field).or_insert(Bson::Null), value) {
            (own @ Bson::Null, value) => *own = value,
            (Bson::DateTime(own), Bson::DateTime(time)) if is_start => *own = time.min(*own),
            (Bson::DateTime(own), Bson::DateTime(time)) => *own = time.max(*own),
            (Bson::Array(own), Bson::Array(entries)) => {
                for entry in entries {
                    merge_entry(own, entry);
                }
            }
            _ => {}
        }
    }
}

fn merge_entry(entries: &mut Vec<Bson>, entry: Bson) {
    let is_same =
        |own: &Bson| *own == entry || (route(own).is_some() && route(own) == route(&entry));
    match (entries.iter().position(is_same), entry) {
        (None, entry) => entries.push(entry),
        (Some(index), Bson::Document(entry)) => {
            if let Bson::Document(own) = &mut entries[index] {
                merge_fields(own, entry);
            }
        }
        (Some(_), _) => {}
    }
}

/// Removes the tombstones of the routes that are in effect in `other`.
fn drop_tombstones(sink: &mut Document, other: &Document) {
    let lists = |field: &str, tombstone: &Bson| {
        other
            .get_array(field)
            .is_ok_and(|entries| entries.iter().any(|entry| route(entry) == route(tombstone)))
    };

    if let Ok(tombstones) = sink.get_array_mut("removed") {
        tombstones.retain(|tombstone| !lists("routes", tombstone) || lists("removed", tombstone));
    }
}

fn route(entry: &Bson) -> Option<&Bson> {
    entry.as_document()?.get("route")
}

#[cfg(test)]
mod tests {
    use bson::{DateTime, doc};

    use super::*;

    #[test]
    fn every_registered_route_survives() {
        let at = DateTime::from_millis;
        let entry =
            |route, since, renewed| doc! { "route": route, "since": at(since), "at": at(renewed) };
        let tombstone = |route| doc! { "route": route, "at": at(7) };

        let kept = doc! {
            "since": at(5),
            "routes": [entry("s/a", 5, 6)],
            "removed": [tombstone("s/b"), tombstone("s/c")],
        };
        let other = doc! {
            "since": at(1),
            "routes": [entry("s/a", 1, 9), entry("s/b", 1, 2)],
            "kind": "http",
        };

        let expected = doc! {
            "since": at(1),
            "routes": [entry("s/a", 1, 9), entry("s/b", 1, 2)],
            "removed": [tombstone("s/c")],
            "kind": "http",
        };
        assert_eq!(merge_copies(kept, other), expected);
    }
}
