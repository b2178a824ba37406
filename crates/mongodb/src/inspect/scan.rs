//! The index ranges that a query reads.

use bson::{Bson, DateTime, Document, doc};
use toa_outbox_core::{
    model::lane::LANES,
    store::{
        backlog::RowFilter,
        evidence::FINISHED_ELSEWHERE_AT,
        inspect::{Place, RowQuery},
        state::NEVER,
    },
};

use super::malformed::SuspectScope;
use crate::{
    collection::MongoStore,
    rows::{
        backlog::{class_filter, class_index},
        scan::list_lanes,
    },
    schema::ddl::{DUE_INDEX, ID_INDEX, TTL_INDEX, UNCONFIRMED_INDEX, finished_elsewhere},
};

/// What orders the rows of a scan, before their `_id`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SortField {
    Pending,
    PublishedAt,
    DeadAt,
    Id,
}

impl SortField {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Pending => "pending",
            Self::PublishedAt => "publishedAt",
            Self::DeadAt => "dead.at",
            Self::Id => "_id",
        }
    }

    /// Returns the stages that turn a row into the `time` and `_id` of each of its places.
    pub(super) fn time_stages(self) -> Vec<Document> {
        let time = if self == Self::Id {
            doc! { "$literal": 0_i64 }
        } else {
            doc! { "$convert": {
                "input": format!("${}", self.name()),
                "to": "long",
                "onError": Place::UNDATED,
                "onNull": Place::UNDATED,
            } }
        };

        let mut stages = Vec::new();
        if self == Self::DeadAt {
            let letters = doc! { "path": "$dead", "preserveNullAndEmptyArrays": true };
            stages.push(doc! { "$unwind": letters });
        }
        stages.push(doc! { "$project": { "time": time } });
        stages
    }
}

/// The rows of a query that one index covers.
#[derive(Clone)]
pub(super) struct Scan {
    /// The condition that the index answers.
    pub(super) base: Document,
    pub(super) index: &'static str,
    /// The remaining conditions, including the time range.
    pub(super) residual: Document,
    pub(super) field: SortField,
    /// Whether the index has bounds on `field`, so that the scan can be read in slices.
    pub(super) is_sorted: bool,
}

impl Scan {
    pub(super) fn new(base: Document, index: &'static str, residual: Document) -> Self {
        Self {
            base,
            index,
            residual,
            field: SortField::Pending,
            is_sorted: false,
        }
    }

    pub(super) fn of(class: RowFilter<'_>, residual: Document) -> Self {
        Self::new(class_filter(class), class_index(class), residual)
    }

    pub(super) fn sorted_by(self, field: SortField) -> Self {
        Self {
            field,
            is_sorted: true,
            ..self
        }
    }

    /// Scans the rows without `deliveries`. The server merges the listed lanes by `pending`.
    pub(super) fn new_rows() -> Self {
        let mut scan = Self::of(RowFilter::New, doc! {});
        scan.base.insert("lane", list_lanes(0..LANES));
        scan.sorted_by(SortField::Pending)
    }

    /// Scans the rows that have outstanding deliveries, and those that have only dead letters.
    pub(super) fn unfinished(residual: Document) -> [Self; 2] {
        [RowFilter::Partial, RowFilter::Dead].map(|class| Self::of(class, residual.clone()))
    }

    pub(super) fn finished(residual: Document) -> Self {
        let times = doc! { "$gte": DateTime::MIN, "$lt": NEVER };
        let base = doc! { "published": true, "publishedAt": times };
        Self::new(base, TTL_INDEX, residual).sorted_by(SortField::PublishedAt)
    }

    /// Scans the rows that would be finished, but for messages that wait for a consumer.
    pub(super) fn waiting(residual: Document) -> Self {
        let base = doc! { "published": true, "publishedAt": NEVER };
        Self::new(base, TTL_INDEX, residual)
    }

    /// Scans the rows with nothing outstanding or dead, including those that someone else finished
    /// without `publishedAt`.
    pub(super) fn settled(residual: Document) -> [Self; 3] {
        let lacks = doc! { FINISHED_ELSEWHERE_AT: null, "publishedAt": null, "dead": null };
        [
            Self::new(
                finished_elsewhere(&lacks),
                UNCONFIRMED_INDEX,
                residual.clone(),
            ),
            Self::waiting(residual.clone()),
            Self::finished(residual),
        ]
    }

    /// Scans the rows that may be unreadable.
    pub(super) fn suspects() -> Vec<Self> {
        let mut scans = Vec::new();
        for (mut base, index) in MongoStore::suspect_filters(SuspectScope::All) {
            if index == Some(DUE_INDEX) {
                scans.push(Self::new_rows());
                base.insert("lane", doc! { "$not": list_lanes(0..LANES) });
            }
            scans.push(Self::new(base, index.unwrap_or(ID_INDEX), doc! {}));
        }
        scans
    }

    /// Scans the malformed rows that no slice of this scan has, because they lack a valid time.
    pub(super) fn without_time(&self) -> Vec<Self> {
        let bases = match (self.is_sorted, self.field) {
            // Slices cover the 64-bit integers. Each side of those is a range of the index.
            (true, SortField::Pending) => [
                doc! { "$not": { "$gte": i64::MIN } },
                doc! { "$gte": i64::MAX },
            ]
            .map(|outside| doc! { "$and": [&self.base], "pending": outside })
            .into(),
            // A negation gets no bounds within an array, so name what the time may be instead.
            (true, SortField::DeadAt) => {
                let branches = [
                    doc! { "dead.sink": null },
                    has_dead_letter(None, Bson::Null),
                    has_dead_letter(None, doc! { "$type": ["string", "number"] }.into()),
                ];
                let branches = branches.map(|branch| doc! { "$and": [&self.base, branch] });
                vec![doc! { "$or": branches.to_vec() }]
            }
            _ => Vec::new(),
        };

        let to_scan = |base| Self {
            base,
            is_sorted: false,
            ..self.clone()
        };
        bases.into_iter().map(to_scan).collect()
    }

    /// Returns the condition for the index range, within the time range of `filter` if possible.
    pub(super) fn index_range(&self, filter: &RowQuery) -> Document {
        if self.is_sorted && matches!(self.field, SortField::Pending | SortField::PublishedAt) {
            doc! { "$and": [&self.base, time_range(filter, self.field.name())] }
        } else {
            self.base.clone()
        }
    }
}

/// Matches the rows with a dead letter whose `at` meets `time`. The index starts with the sink, and
/// the server derives bounds for the time only if it has some for that.
pub(super) fn has_dead_letter(sink: Option<&str>, time: Bson) -> Document {
    let sink = sink.map_or_else(|| doc! { "$gte": Bson::MinKey }.into(), Bson::from);
    doc! { "dead": { "$elemMatch": { "sink": sink, "at": time } } }
}

/// Returns the condition that `field` is between `since` and `until`.
pub(super) fn time_range(filter: &RowQuery, field: &str) -> Document {
    let mut bounds = Document::new();
    for (operator, time) in [("$gte", filter.since), ("$lt", filter.until)] {
        let Some(time) = time else { continue };
        // `pending` is a number, and the other times are dates.
        if field == "pending" {
            bounds.insert(operator, time.0);
        } else {
            bounds.insert(operator, time);
        }
    }

    if bounds.is_empty() {
        bounds
    } else {
        doc! { field: bounds }
    }
}
