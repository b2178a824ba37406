//! Reads what operators see of a row, which may be malformed.

use bson::{Bson, Document, doc, spec::BinarySubtype};
use serde_json::Value;

use crate::{
    model::{
        extended_json,
        row::{Date, EventKind},
    },
    store::{
        Fetched,
        inspect::{Diagnosis, RowDescription, RowMatch, RowSummary, state_problem},
        sql::{
            connection::driver::Record,
            rows::{
                codec::{self, column},
                table::Table,
            },
        },
    },
};

pub(crate) fn summarize(record: &Record) -> RowSummary {
    let state = codec::parse_state(record);
    let is_published = codec::is_published(record);

    RowSummary {
        id: codec::display_id(record),
        lane: record.int_opt(column::LANE),
        is_published,
        pending: state.pending.map(Date),
        not_before: state.not_before,
        published_at: state.published_at,
        outstanding: is_published.then(Vec::new).or(state.deliveries),
        dead: state.dead,
        skipped: state.skipped,
        reopened: state.reopened,
        evidence: codec::read_evidence(record),
        name: record.text(column::NAME).map(str::to_owned),
        key: record.text(column::KEY).map(str::to_owned),
        seq: record.int_opt(column::SEQ),
    }
    .with_abandoned()
}

impl Table {
    /// Decodes a record, and returns why it cannot be delivered, if it cannot.
    pub(super) fn diagnose(&self, record: Record) -> (Fetched, Option<Diagnosis>) {
        let problem = state_problem(
            codec::is_published(&record),
            record.int_opt(column::DONE_AT).is_some(),
            &codec::read_delivery(&record),
        );

        let id = codec::display_id(&record);
        let fetched = self.decode(record);
        let diagnosis = Diagnosis::new(&id, problem, &fetched);
        (fetched, diagnosis)
    }

    /// Returns `None` if the row has no id. With `needs_validation`, the record needs its payload.
    pub(super) fn to_match(
        &self,
        component: &str,
        record: Record,
        needs_validation: bool,
    ) -> Option<RowMatch> {
        Some(RowMatch {
            component: component.to_owned(),
            outbox: self.name.clone(),
            row: summarize(&record),
            bytes: record.count(column::SIZE),
            stored: codec::stored_ref(&record)?,
            is_toa_managed: false,
            kind: EventKind::Named,
            has_sink: false,
            problem: needs_validation
                .then(|| Some(self.diagnose(record).1?.message))
                .flatten(),
        })
    }

    pub(super) fn to_description(&self, record: Record) -> RowDescription {
        let summary = summarize(&record);
        let fields = self.to_fields(record.clone());
        let (fetched, diagnosis) = self.diagnose(record);

        RowDescription {
            summary,
            fetched,
            fields,
            problem: diagnosis.map(|it| it.message),
        }
    }

    /// See [`RowDescription::fields`].
    fn to_fields(&self, mut record: Record) -> Value {
        let bytes = record.take_bytes(column::BYTES, self.dialect());

        let mut fields = doc! {
            "_id": codec::stored_id(&record).map(|id| id.to_bson()),
            "lane": record.int(column::LANE),
            "published": codec::is_published(&record),
            "pending": record.int(column::PENDING),
        };
        if let Some(seq) = record.int_opt(column::SEQ) {
            fields.extend(doc! { "key": record.text(column::KEY), "seq": seq });
        }
        for (field, column) in [
            ("notBefore", column::NOT_BEFORE),
            ("publishedAt", column::DONE_AT),
        ] {
            fields.extend(
                record
                    .int_opt(column)
                    .map(|at| (field.into(), Date(at).into())),
            );
        }
        fields.extend(Document::try_from(codec::read_delivery(&record)).unwrap_or_default());

        let mut fields = extended_json::relaxed(fields.into());
        let json = |column| serde_json::from_str::<Value>(record.text(column)?).ok();
        if let Some(headers) = json(column::HEADERS) {
            fields["headers"] = headers;
        }

        let event = &mut fields["event"];
        event["name"] = record.text(column::NAME).into();
        if let Some(bytes) = bytes {
            let subtype = BinarySubtype::Generic;
            event["contentType"] = record.text(column::CONTENT_TYPE).into();
            event["payload"] = Bson::Binary(bson::Binary { subtype, bytes }).into_relaxed_extjson();
        } else if let Some(payload) = json(column::PAYLOAD) {
            event["payload"] = payload;
        }
        event["key"] = record.text(column::KEY).into();

        fields
    }
}
