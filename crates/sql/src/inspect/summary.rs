//! Reads what operators see of a row, which may be malformed.

use bson::{Bson, Document, doc, spec::BinarySubtype};
use serde_json::Value;
use toa_outbox_core::{
    model::{event::EventKind, extended_json, row::Date},
    store::{
        Fetched,
        inspect::{DeliveryState, Diagnosis, RowDescription, RowMatch, RowSummary, state_problem},
    },
};

use crate::{
    connection::record::Record,
    rows::{
        codec::{self, column},
        table::Table,
    },
    schema::columns::MAYBE_JSON,
};

pub(crate) fn summarize(record: &Record) -> RowSummary {
    let state = codec::parse_state(record);
    let is_published = codec::is_published(record);

    RowSummary {
        id: codec::display_id(record),
        lane: record.int(column::LANE).ok(),
        is_published,
        pending: state.pending.map(Date),
        not_before: state.not_before,
        published_at: state.published_at,
        outstanding: if is_published {
            Some(Vec::new())
        } else {
            state.deliveries
        },
        dead: state.dead,
        skipped: state.skipped,
        reopened: state.reopened,
        history: state.history,
        first_published_at: state.first_published_at,
        evidence: codec::read_evidence(record),
        name: record.text(column::NAME).ok().map(str::to_owned),
        key: record.text(column::KEY).ok().map(str::to_owned),
        seq: record.int(column::SEQ).ok(),
    }
    .with_abandoned()
}

impl Table {
    /// Decodes a record, and returns why it cannot be delivered, if it cannot.
    pub(super) fn diagnose(&self, record: Record) -> (Fetched, Option<Diagnosis>) {
        let problem = state_problem(
            codec::is_published(&record),
            record.int(column::DONE_AT).is_ok(),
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
        let mut matched = RowMatch {
            component: component.to_owned(),
            outbox: self.name.clone(),
            row: summarize(&record),
            bytes: record.count(column::SIZE).unwrap_or(0),
            stored: codec::stored_ref(&record)?,
            is_toa_managed: false,
            kind: EventKind::Named,
            has_sink: false,
            ended_at: None,
            later_routes: Vec::new(),
            state: DeliveryState::Pending,
            problem: None,
        };

        if needs_validation && let (_, Some(diagnosis)) = self.diagnose(record) {
            matched.problem = Some(diagnosis.message);
        }
        Some(matched)
    }

    pub(super) fn to_description(&self, record: Record) -> RowDescription {
        let summary = summarize(&record);
        let fields = self.to_fields(record.clone());
        let (fetched, diagnosis) = self.diagnose(record);

        RowDescription {
            summary,
            fetched,
            fields,
            problem: diagnosis.map(|diagnosis| diagnosis.message),
        }
    }

    /// Returns the stored columns as relaxed Extended JSON, under the field names of a MongoDB row,
    /// so that the CLI and console show all databases alike. Unreadable values are null or omitted.
    pub(super) fn to_fields(&self, mut record: Record) -> Value {
        let bytes = record.take_bytes(column::BYTES, self.dialect());
        let text = |column| record.text(column).ok();
        let json = |column| serde_json::from_str::<Value>(text(column)?).ok();

        let mut fields = doc! {
            "_id": codec::stored_id(&record).map(|id| id.to_bson()),
            "lane": record.int(column::LANE).ok(),
            "published": codec::is_published(&record),
            "pending": record.int(column::PENDING).ok(),
        };
        // Only a row that is numbered for key order has a top-level `key` and `seq`.
        if let Ok(seq) = record.int(column::SEQ) {
            fields.extend(doc! { "key": text(column::KEY), "seq": seq });
        }
        if let Some(time) = codec::read_date(&record, column::NOT_BEFORE) {
            fields.insert("notBefore", time);
        }
        if let Some(time) = codec::read_date(&record, column::DONE_AT) {
            fields.insert("publishedAt", time);
        }
        // The `delivery` column holds further fields, such as the lists `deliveries` and `dead`.
        fields.extend(Document::try_from(codec::read_delivery(&record)).unwrap_or_default());

        // Headers and payloads are JSON already, so they are added after the conversion.
        let mut fields = extended_json::relaxed(fields.into());
        if let Some(headers) = json(column::HEADERS) {
            fields["headers"] = headers;
        }

        let event = &mut fields["event"];
        event["name"] = text(column::NAME).into();
        if let Ok(Some(bytes)) = &bytes
            && text(column::CONTENT_TYPE) == Some(MAYBE_JSON)
            && let Ok(payload) = serde_json::from_slice(bytes)
        {
            event["payload"] = payload;
        } else if let Ok(Some(bytes)) = bytes {
            let subtype = BinarySubtype::Generic;
            event["contentType"] = text(column::CONTENT_TYPE).into();
            event["payload"] = Bson::Binary(bson::Binary { subtype, bytes }).into_relaxed_extjson();
        } else if let Some(payload) = json(column::PAYLOAD) {
            event["payload"] = payload;
        }
        event["key"] = text(column::KEY).into();

        fields
    }
}
