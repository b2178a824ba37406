//! Finds the indexes and collection options that make the server delete unfinished rows.

use bson::{Document, doc};
use mongodb::IndexModel;
use toa_outbox_core::{
    error::Result, store::Hazard, telemetry::command::CliCommand, util::clock::format_duration,
};

use crate::{collection::MongoStore, connection::request::timed};

impl MongoStore {
    pub(super) async fn find_hazards(&self) -> Result<Vec<Hazard>> {
        let rows = &self.rows();
        let name = &*self.collection;
        let collection =
            unless_refused(timed(rows, "listing collections", self.collection_info()).await)?;
        let indexes = unless_refused(timed(rows, "listing indexes", self.indexes()).await)?;

        let of_collection = collection.and_then(|info| of_options(&info.options, name));
        let of_indexes = indexes.iter().filter_map(|index| of_index(index, name));
        Ok(of_collection.into_iter().chain(of_indexes).collect())
    }
}

/// A relay does not need these privileges. `check` reports that they are missing.
fn unless_refused<T: Default>(result: Result<T>) -> Result<T> {
    match result {
        Err(error) if error.is_refused() => Ok(T::default()),
        result => result,
    }
}

fn of_options(options: &Document, collection: &str) -> Option<Hazard> {
    if matches!(options.get_bool("capped"), Ok(true)) {
        return Some(Hazard {
            cause: "the collection is capped, so it deletes its oldest rows even if they are \
                    undelivered"
                .into(),
            remedy: format!(
                "stop its writers and relays, copy the rows to an uncapped collection, rename \
                 that to {collection} with dropTarget, and run `{}`",
                CliCommand::init(collection)
            ),
        });
    }

    // Clustered and time series collections have this option.
    let seconds = options.get("expireAfterSeconds")?;
    Some(Hazard {
        cause: format!(
            "the collection has expireAfterSeconds, so it can delete undelivered rows after \
             {seconds}s"
        ),
        remedy: format!(
            "run db.runCommand({{ collMod: {collection:?}, expireAfterSeconds: \"off\" }})"
        ),
    })
}

/// Only finished rows have a `publishedAt`. `published: true` also matches dead letters.
fn of_index(index: &IndexModel, collection: &str) -> Option<Hazard> {
    let options = index.options.as_ref()?;
    let name = options.name.as_ref()?;
    let expiry = format_duration(options.expire_after?);
    let field = index.keys.keys().next()?;

    let filter = options.partial_filter_expression.as_ref();
    let condition = filter.and_then(|filter| filter.get_document("publishedAt").ok());
    let is_finished = |condition: &Document| {
        [doc! { "$exists": true }, doc! { "$type": "date" }].contains(condition)
    };
    // The index of a clustered collection repeats the collection's option.
    if field == "publishedAt" || field == "_id" || condition.is_some_and(is_finished) {
        return None;
    }

    Some(Hazard {
        cause: format!(
            "the TTL index {name} can delete undelivered rows {expiry} after their {field}"
        ),
        remedy: format!(
            "run db.getCollection({collection:?}).dropIndex({name:?}); the `retention` setting \
             deletes finished rows"
        ),
    })
}
