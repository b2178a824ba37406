//! Installs our validator, or finds out whether someone else's obstructs the relay.
//!
//! A validator is ours only if it equals [`ddl::validator`]. We never change any other.

use bson::{DateTime, Document, doc, oid::ObjectId};
use futures::TryStreamExt;
use mongodb::{error::Error as DriverError, options::ValidationLevel};
use toa_outbox_core::{
    error::{
        Result,
        mongo::{code, codes::NAMESPACE_EXISTS},
    },
    model::{row::now_millis, transition::SkipCause},
    store::{evidence::FINISHED_ELSEWHERE_AT, state::FIRST_PUBLISHED_AT},
};

use super::{catalog::CollectionInfo, ddl, drift::SchemaDrift};
use crate::{collection::MongoStore, connection::request::timed};

/// How many of the newest rows are searched for one that the validator accepts.
const SAMPLE_SIZE: i32 = 20;

impl CollectionInfo {
    fn has_option(&self, name: &str, value: &str) -> bool {
        self.options
            .get_str(name)
            .is_ok_and(|option| option == value)
    }

    fn is_validation_off(&self) -> bool {
        self.has_option("validationLevel", "off") || self.has_option("validationAction", "warn")
    }
}

impl MongoStore {
    /// Installs the validator, unless the collection has one or validation was turned off.
    ///
    /// The level `moderate` allows updates of existing invalid rows. Otherwise, one of them would
    /// fail a whole batch.
    pub(super) async fn install_validator(&self) -> Result<()> {
        let database = self.database();
        let name = &*self.collection;
        let to_error = |error| self.error("installing the validator", error);

        // Unlike `collMod`, this needs only the role `readWrite`.
        if self.collection_info().await.map_err(to_error)?.is_none() {
            let create = database.create_collection(name).validator(ddl::validator());
            match create.validation_level(ValidationLevel::Moderate).await {
                Err(error) if code(&error) == Some(NAMESPACE_EXISTS) => {}
                result => return result.map_err(to_error),
            }
        }

        let info = self.collection_info().await.map_err(to_error)?;
        if info.is_some_and(|info| info.validator().is_some() || info.is_validation_off()) {
            return Ok(());
        }

        let command =
            doc! { "collMod": name, "validator": ddl::validator(), "validationLevel": "moderate" };
        database
            .run_command(command)
            .await
            .map(drop)
            .map_err(to_error)
    }

    /// Only reads: the server evaluates the validator as a filter.
    pub(super) async fn validator_drift(&self, info: &CollectionInfo) -> Result<Vec<SchemaDrift>> {
        if info.is_validation_off() {
            return Ok(vec![SchemaDrift::ValidationOff]);
        }
        let Some(validator) = info.validator() else {
            return Ok(vec![SchemaDrift::Validator]);
        };
        if *validator == ddl::validator() {
            return Ok(Vec::new());
        }

        let operation = "trying the collection's validator";
        let rejected = match timed(&self.rows(), operation, self.rejected_states(validator)).await {
            Err(error) if error.is_refused() => None,
            result => result?,
        };

        let is_tried = rejected.is_some();
        let mut drift = Vec::new();
        if let Some(states) = rejected
            && !states.is_empty()
        {
            drift.push(SchemaDrift::Obstruction(states.join(", ")));
        }
        drift.push(SchemaDrift::ForeignValidator { is_tried });
        Ok(drift)
    }

    /// Tests `validator` on sample rows in each of the [`states`], and returns the names of those
    /// that it rejects. Returns `None` if it rejects every sample even as a new row.
    ///
    /// Tries real rows before made-up ones, as the validator may require the application's fields.
    async fn rejected_states(
        &self,
        validator: &Document,
    ) -> Result<Option<Vec<&'static str>>, DriverError> {
        let states = states();
        // These stages write nothing. They take a sample that the validator accepts as a new row,
        // and yield an array for `new` and for each state, which is empty if that is rejected.
        let stages = trial_stages(validator, &states);
        let newest = [
            doc! { "$sort": { "_id": -1 } },
            doc! { "$limit": SAMPLE_SIZE },
        ];
        let made_up = [doc! { "$documents": made_up_rows() }];

        for is_real in [true, false] {
            let mut results = if is_real {
                let stages = [&newest[..], &stages].concat();
                self.rows().aggregate(stages).await?
            } else {
                let stages = [&made_up[..], &stages].concat();
                self.database().aggregate(stages).await?
            };
            let counts = results.try_next().await?.unwrap_or_default();

            let is_accepted =
                |state: &str| counts.get_array(state).is_ok_and(|count| !count.is_empty());
            if is_accepted("new") {
                let rejected = states
                    .iter()
                    .map(|(state, _)| *state)
                    .filter(|state| !is_accepted(state));
                return Ok(Some(rejected.collect()));
            }
        }
        Ok(None)
    }
}

/// Returns the stages that find a row which `validator` accepts as new, and put it in each of
/// `states`. The result has an array for `new` and for each state, which is empty if rejected.
fn trial_stages(validator: &Document, states: &[(&str, Document)]) -> Vec<Document> {
    let accepted = |fields: &Document| {
        vec![
            doc! { "$set": fields },
            doc! { "$match": validator },
            doc! { "$limit": 1 },
        ]
    };

    let mut facets = doc! { "new": [{ "$count": "rows" }] };
    for (state, fields) in states {
        let mut stages = accepted(fields);
        stages.push(doc! { "$count": "rows" });
        facets.insert(*state, stages);
    }

    let mut stages = vec![doc! { "$unset": ddl::relay_fields() }];
    stages.extend(accepted(&doc! { "published": false }));
    stages.push(doc! { "$facet": facets });
    stages
}

/// Returns the name of each delivery state, with sample values for the fields that the relay sets
/// in it. They serve to test whether someone else's validator accepts the relay's updates.
fn states() -> [(&'static str, Document); 5] {
    let now = DateTime::now();
    let list = |mut entry: Document| {
        entry.extend(doc! { "sink": "amqp", "label": "created", "replays": 0_i64 });
        vec![entry]
    };
    let retry = list(
        doc! { "nextAttemptAt": now_millis(), "attempts": 1_i64, "error": "failed", "fault": "row" },
    );
    let dead = list(doc! { "attempts": 1_i64, "error": "failed", "fault": "row", "at": now });
    let skipped = list(doc! { "reason": SkipCause::Discarded.as_str(), "at": now });
    let history = list(doc! { "entries": [{ "kind": "failed", "at": now }] });

    let mut states = [
        ("delivered", doc! { "published": true, "publishedAt": now }),
        (
            "retrying",
            doc! { "deliveries": &retry, "history": history },
        ),
        ("dead", doc! { "published": true, "dead": dead }),
        (
            "skipped",
            doc! { "published": true, "publishedAt": now, "skipped": skipped },
        ),
        (
            "replayed",
            doc! {
                "deliveries": retry, "reopened": list(doc! {}),
                FINISHED_ELSEWHERE_AT: now, FIRST_PUBLISHED_AT: now,
            },
        ),
    ];
    // In every state, the relay has stored hashes of the registered routes. Any number will do.
    for (_, fields) in &mut states {
        fields.insert("routed", vec![1]);
    }
    states
}

/// Returns a row for each type of id and each kind of event.
fn made_up_rows() -> Vec<Document> {
    let ids: [bson::Bson; 3] = [
        bson::Uuid::new().into(),
        ObjectId::new().into(),
        "id".into(),
    ];
    let events = [
        doc! { "name": "placed", "payload": 1 },
        doc! { "state": { "_id": 1 } },
    ];

    let mut rows = Vec::new();
    for id in &ids {
        let row = |event| doc! { "_id": id, "lane": 0, "pending": now_millis(), "event": event };
        rows.extend(events.iter().map(row));
    }
    rows
}
