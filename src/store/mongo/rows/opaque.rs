//! Reads and updates a row whose `_id` is not UTF-8.
//!
//! The server accepts such an id, but the driver's typed API cannot express it, so these requests
//! are raw commands. Only operators use them: the relay never delivers such a row.

use bson::{Document, RawDocumentBuf, doc, raw::cstr, rawdoc};
use mongodb::{Cursor, error::Error as DriverError};

use super::update::RowUpdate;
use crate::{
    error::Result,
    store::{
        StoredId,
        mongo::{
            collection::MongoStore,
            connection::request::{primary, timed},
        },
    },
};

/// Returns the filter for the row that an [opaque](StoredId::Opaque) id stands for.
pub(crate) fn id_filter(id: &StoredId) -> Option<RawDocumentBuf> {
    let StoredId::Opaque(bytes) = id else {
        return None;
    };
    let (element_type, value) = bytes.split_first()?;
    // With `$eq`, the bytes cannot be read as an operator that matches more rows.
    let body = [&[*element_type], &b"$eq\0"[..], value, &[0]].concat();
    let length = i32::try_from(size_of::<i32>() + body.len()).ok()?;
    let condition = RawDocumentBuf::from_bytes([&length.to_le_bytes()[..], &body].concat()).ok()?;
    Some(rawdoc! { "_id": condition })
}

impl MongoStore {
    /// Runs `stages` on the row that an [`id_filter`] matches.
    pub(crate) async fn aggregate_opaque(
        &self,
        id_filter: RawDocumentBuf,
        stages: &[Document],
    ) -> Result<Cursor<RawDocumentBuf>, DriverError> {
        let database = &self.database();
        let mut pipeline = bson::RawArrayBuf::new();
        pipeline.push(rawdoc! { "$match": id_filter });
        for stage in stages {
            pipeline.push(RawDocumentBuf::try_from(stage)?);
        }
        let command = rawdoc! {
            "aggregate": &*self.collection,
            "pipeline": pipeline,
            "cursor": {},
            // A raw command does not inherit the connection's read concern.
            "readConcern": { "level": "local" },
        };
        let request = database.run_raw_cursor_command(command);
        Ok(request.selection_criteria(primary()).await?.with_type())
    }

    /// Applies `update` to the row that an [`id_filter`] matches, instead of the ids in its filter.
    pub(crate) async fn update_opaque(
        &self,
        mut id_filter: RawDocumentBuf,
        update: RowUpdate,
    ) -> Result<u64> {
        let RowUpdate { mut filter, update } = update.exclude_toa_managed(self.options.takes_over);
        let database = &self.database();
        let request = async {
            // These two select the row by its stand-in id.
            filter.remove("_id");
            filter.remove("$and");
            let mut conditions = bson::RawArrayBuf::new();
            conditions.push(RawDocumentBuf::try_from(&filter)?);
            id_filter.append(cstr!("$and"), conditions);
            let statement = doc! { "u": bson::serialize_to_bson(&update)? };
            let mut statement = RawDocumentBuf::try_from(&statement)?;
            statement.append(cstr!("q"), id_filter);
            let command = rawdoc! {
                "update": &*self.collection,
                "updates": [statement],
                "writeConcern": { "w": "majority" },
            };
            let request = database.run_raw_command(command);
            let reply = request.selection_criteria(primary()).await?;
            match reply.get("writeErrors").or(reply.get("writeConcernError")) {
                Some(error) => Err(DriverError::custom(error.to_string())),
                None => Ok(reply.get_i32("n").map_or(0, |n| n.unsigned_abs().into())),
            }
        };
        timed(&self.rows(), "updating delivery state", request).await
    }
}
