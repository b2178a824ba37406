//! What an ordered sink is owed that its stream does not bring: what the outbox holds when it begins or has lost its place, and later what
//! the stream has passed.

use std::time::Duration;

use bson::{Bson, Document, RawDocumentBuf, doc};
use futures::{StreamExt, TryStreamExt, future::ready};
use mongodb::{
    Cursor as Rows,
    options::{Hint, ReadConcern, WriteConcern},
};

use super::{
    codec,
    cursors::{self, Cursors},
    registry::Registry,
    retry_delays,
    state::{self, Registrations},
    within, within_time,
};
use crate::model::route::RouteId;
use crate::{error::Result, model::row::RowId, routing::routes::Routes};

/// How many rows are kept by one transaction: it is short, since who marks one of them meanwhile has to wait.
const AT_ONCE: usize = 1000;

/// How long the server may look for the next row of a backlog: it passes over all that is done, which may be millions.
const LONGEST: Duration = Duration::from_secs(600);

const READING: &str = "reading what an outbox holds";
const KEEPING: &str = "keeping rows for an ordered sink";

impl Cursors {
    /// Keeps every row that the outbox holds for the sink, if that is still to be done: whatever has become of it, it owes it its routes from
    /// now on, so that the server does not reap it.
    ///
    /// In transactions with the cursor: once another has finished, and the sink may have taken some of it, nothing more is kept.
    pub(crate) async fn pin(&self, routes: &Routes) -> Result<()> {
        let unpinned = self.all.find_one(self.unpinned());
        if within(&self.all, KEEPING, unpinned).await?.is_none() {
            return Ok(());
        }
        let own = routes.ids(routes.to(&self.sink));
        // What the server reaps first comes first; then whatever there is, since rows are published meanwhile.
        let published = (doc! { "published": true }, doc! { "publishedAt": 1 });
        let owes = |route: &RouteId| doc! { "owed": { "$elemMatch": { "sink": &*route.sink, "label": &*route.label } } };
        let owes: Vec<Document> = own.iter().map(owes).collect();
        let every = (doc! { "$nor": [{ "$and": owes }] }, doc! { "_id": 1 });
        self.renew().await?;
        let mut ids = self.ids(vec![published, every]);
        while let Some(some) = ids.next().await? {
            if !self.pin_these(&some, &own, routes).await? {
                return Ok(());
            }
        }
        self.pinned(self.upper().await?).await
    }

    /// The filter that finds the cursor as long as rows are still to be kept for the sink.
    fn unpinned(&self) -> Document {
        let mut unpinned = self.id();
        unpinned.insert("phase", "pin");
        unpinned
    }

    /// Has what is published stay for its whole retention once more. It is quick: to keep it takes much longer, and the server
    /// would reap some before its turn.
    async fn renew(&self) -> Result<()> {
        // Dead letters have no `publishedAt` and must not get one, or the TTL index deletes them.
        // The update repeats the condition, because a row can be dead-lettered after it was listed.
        let expiring = doc! { "published": true, "publishedAt": { "$type": "date" } };
        let expiring = codec::exclude_toa_managed(expiring);
        // `$$NOW` is fixed for the cursor, so it does not return renewed rows again.
        let before =
            doc! { "$and": [&expiring, { "$expr": { "$lt": ["$publishedAt", "$$NOW"] } }] };
        let mut ids = self.ids(vec![(before, doc! { "publishedAt": 1 })]);
        while let Some(some) = ids.next().await? {
            let which = doc! { "$and": [{ "_id": { "$in": some } }, &expiring] };
            let anew = vec![doc! { "$set": { "publishedAt": "$$NOW" } }];
            let renewed = self.rows.rows.update_many(which, anew);
            within(&self.all, KEEPING, renewed).await?;
        }
        Ok(())
    }

    /// Begins to look for the rows that fit these filters, each in its order and one after the other.
    fn ids(&self, left: Vec<(Document, Document)>) -> Ids<'_> {
        Ids {
            of: self,
            left: left.into_iter(),
            found: None,
        }
    }

    /// Whether it was still to be done.
    async fn pin_these(&self, ids: &[Bson], own: &[RouteId], routes: &Routes) -> Result<bool> {
        let registry = Registry::new(&self.rows.database);
        let mut waits = retry_delays();
        loop {
            let read = registry.look().await?;
            let known = read.registrations(self.rows.collection(), routes);
            match self.pin_once(ids, own, &known).await {
                Err(error) if error.is_transient() => {
                    tokio::time::sleep(waits.next().unwrap_or_default()).await;
                }
                // The server may have refused it, because the registry was read too long ago.
                Ok(Some(0)) if !read.is_fresh() => {}
                kept => return kept.map(|kept| kept.is_some()),
            }
        }
    }

    /// How many rows are kept; none where that is not to be done any more.
    async fn pin_once(
        &self,
        ids: &[Bson],
        own: &[RouteId],
        known: &Registrations,
    ) -> Result<Option<u64>> {
        let client = self.rows.database.client();
        let started = client.start_session();
        let mut session = within(&self.all, KEEPING, started).await?;
        let pinning = async {
            let started = session.start_transaction();
            started.write_concern(WriteConcern::majority()).await?;
            // What two transactions change, only one of them does.
            let held = doc! { "$inc": { "pins": 1_i64 } };
            let held = self.all.update_one(self.unpinned(), held);
            if held.session(&mut session).await?.matched_count == 0 {
                session.abort_transaction().await?;
                return Ok(None);
            }
            let kept = state::kept(ids, own, known);
            let filter = codec::exclude_toa_managed(kept.filter);
            let pinned = self.rows.rows.update_many(filter, kept.update);
            let kept = pinned.session(&mut session).await?.matched_count;
            session.commit_transaction().await?;
            Ok(Some(kept))
        };
        within(&self.all, KEEPING, pinning).await
    }

    /// Where the outbox is empty, nothing has to be kept for the sink: its stream brings all that comes.
    pub(crate) async fn stream_if_empty(&self) -> Result<()> {
        match self.upper().await? {
            None => self.pinned(None).await,
            Some(_) => Ok(()),
        }
    }

    /// The sink goes on with the backlog up to this row, if there is any.
    async fn pinned(&self, upper: Option<Bson>) -> Result<()> {
        let over = match upper {
            Some(upper) => doc! { "phase": "backlog", "upper": upper },
            None => doc! { "phase": "stream" },
        };
        let over = self.all.update_one(self.unpinned(), doc! { "$set": over });
        within(&self.all, KEEPING, over).await.map(drop)
    }

    /// The last id there is, of any row.
    pub(crate) async fn upper(&self) -> Result<Option<Bson>> {
        let last = self
            .rows
            .rows
            .find_one(doc! {})
            .sort(doc! { "_id": -1 })
            .projection(doc! { "_id": 1 })
            .read_concern(ReadConcern::majority());
        let last = within(&self.all, "reading the last row", last).await?;
        Ok(last.as_deref().and_then(codec::id_in))
    }

    /// The rows that owe something to the sink and say no time for it, by id, after the last that was delivered. Ids of different types are
    /// compared too, which a filter alone would not do.
    pub(crate) async fn backlog(
        &self,
        cursor: &cursors::Cursor,
        batch: u32,
    ) -> Result<Rows<RawDocumentBuf>> {
        let mut owing = doc! {
            "published": false,
            "$or": [{ "owed": { "$elemMatch": { "sink": &self.sink, "due": null } } }, { "owed": null }],
        };
        if let Some(upper) = &cursor.upper {
            owing.insert("$expr", doc! { "$lte": ["$_id", { "$literal": upper }] });
        }
        let mut found = self
            .rows
            .rows
            .find(owing)
            .sort(doc! { "_id": 1 })
            .hint(Hint::Keys(doc! { "_id": 1 }))
            .batch_size(batch)
            .read_concern(ReadConcern::majority());
        if let Some(row) = &cursor.row {
            found = found.min(doc! { "_id": row });
        }
        let attempted = "reading what an ordered sink is owed";
        within_time(LONGEST, &self.all, attempted, found).await
    }

    /// The next document of that; whether there is one.
    pub(crate) async fn advance(&self, rows: &mut Rows<RawDocumentBuf>) -> Result<bool> {
        let attempted = "reading on what an ordered sink is owed";
        within_time(LONGEST, &self.all, attempted, rows.advance()).await
    }

    /// Begins to look for the rows that owe one of these routes and say no time for it: what the stream has still to bring, and what it
    /// never will.
    pub(crate) fn owing(&self, routes: &[RouteId]) -> Ids<'_> {
        // A row that owes everything comes to say what it owes, and never the other way. So none is missed between the two.
        let everything = (
            doc! { "published": false, "owed": null, "lane": { "$gte": 0 } },
            doc! { "lane": 1, "pending": 1 },
        );
        let these = (
            doc! { "published": false, "owed": self.untimed(routes) },
            doc! {},
        );
        self.ids(vec![everything, these])
    }

    /// Those of these rows that still owe one of the routes and say no time for it, and whether each can be read.
    pub(crate) async fn still_owing(
        &self,
        rows: &[RowId],
        routes: &[RouteId],
    ) -> Result<Vec<(RowId, bool)>> {
        let owes = doc! {
            "_id": { "$in": rows.iter().map(codec::id).collect::<Vec<_>>() },
            "published": false,
            "$or": [{ "owed": null }, { "owed": self.untimed(routes) }],
        };
        let found = self.rows.rows.find(codec::exclude_toa_managed(owes));
        let found = found.read_concern(ReadConcern::majority());
        let seen =
            |row: RawDocumentBuf| Some((codec::row_id_in(&row)?, self.rows.decode(&row).is_ok()));
        let found = async { found.await?.map_ok(seen).try_collect::<Vec<_>>().await };
        let found = within(&self.all, READING, found).await?;
        Ok(found.into_iter().flatten().collect())
    }

    fn untimed(&self, routes: &[RouteId]) -> Document {
        let labels: Vec<&str> = routes.iter().map(|route| &*route.label).collect();
        doc! { "$elemMatch": { "sink": &self.sink, "label": { "$in": labels }, "due": null } }
    }
}

/// Rows that are looked for, as many at a time as are changed at once.
pub(crate) struct Ids<'a> {
    of: &'a Cursors,
    /// What is still to be looked for, and in which order.
    left: std::vec::IntoIter<(Document, Document)>,
    found: Option<Rows<RawDocumentBuf>>,
}

impl Ids<'_> {
    /// The next of them; none: that was all.
    async fn next(&mut self) -> Result<Option<Vec<Bson>>> {
        loop {
            if let Some(found) = &mut self.found {
                let some = found
                    .try_filter_map(|row| ready(Ok(codec::id_in(&row))))
                    .take(AT_ONCE)
                    .try_collect::<Vec<_>>();
                let some = within(&self.of.all, READING, some).await?;
                if !some.is_empty() {
                    return Ok(Some(some));
                }
            }
            let Some((which, order)) = self.left.next() else {
                return Ok(None);
            };
            let rows = &self.of.rows.rows;
            let found = rows.find(which).projection(doc! { "_id": 1 }).sort(order);
            let found = found.read_concern(ReadConcern::majority());
            self.found = Some(within(&self.of.all, READING, found).await?);
        }
    }

    /// The same, without those whose `_id` is none that a row may have.
    pub(crate) async fn next_rows(&mut self) -> Result<Option<Vec<RowId>>> {
        let some = self.next().await?;
        Ok(some.map(|some| some.iter().filter_map(codec::id_of).collect()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        routing::{component::Component, label::Label},
        store::{FRESH, Store},
        support::{shared_mongo, unique},
    };

    const ROWS: &str = "pots_outbox";

    /// The process may stop right after the renewal, before it has pinned any row.
    #[tokio::test]
    async fn renewal_keeps_dead_letters_out_of_ttl_index() {
        let client = shared_mongo().await.client().await;
        let database = client.database(&unique("origin"));
        let rows = database.collection::<Document>(ROWS);
        let epoch = bson::DateTime::from_millis(0);
        let dead = doc! { "sink": "hook", "label": "created", "at": epoch };
        let dead = doc! { "_id": "dead", "published": true, "dead": [dead] };
        let delivered = doc! { "_id": "delivered", "published": true, "publishedAt": epoch };
        rows.insert_many([&dead, &delivered]).await.unwrap();

        let cursors = Cursors::new(&Store::new(&database, ROWS), "new");
        cursors.renew().await.unwrap();

        let find = async |id| rows.find_one(doc! { "_id": id }).await.unwrap().unwrap();
        assert_eq!(find("dead").await, dead);
        assert!(*find("delivered").await.get_datetime("publishedAt").unwrap() > epoch);
    }

    #[tokio::test]
    async fn a_row_is_kept_though_its_transaction_fails_for_longer_than_the_registry_is_fresh() {
        let client = shared_mongo().await.client().await;
        let database = client.database(&unique("origin"));
        let pots = Component::new("tea", "pots").labels([Label::created()]);
        let mut routes = pots.routes(Some(&[])).unwrap();
        let to_new = pots.routes_to(&"new".into(), &["*".into()]);
        routes.all.extend(to_new);
        let cursors = Cursors::new(&Store::new(&database, ROWS), "new");
        let start = bson::Timestamp {
            time: 1,
            increment: 0,
        };
        cursors.begin(start, false).await.unwrap();
        let rows = database.collection::<Document>(ROWS);
        let owed = doc! { "sink": "other", "label": "created", "due": 0_i64 };
        let row = doc! { "published": false, "owed": [owed], "event": { "state": {} } };
        rows.insert_one(row).await.unwrap();
        let mut other = client.start_session().await.unwrap();
        other.start_transaction().await.unwrap();
        let held = rows.update_one(doc! {}, doc! { "$set": { "held": true } });
        held.session(&mut other).await.unwrap();
        let release = async {
            tokio::time::sleep(FRESH * 2).await;
            other.abort_transaction().await.unwrap();
        };
        let (pinned, ()) = tokio::join!(cursors.pin(&routes), release);
        pinned.unwrap();
        let kept = rows.count_documents(doc! { "owed.sink": "new" }).await;
        assert_eq!(kept.unwrap(), 1);
    }
}
