//! Enforces `console_payloads = false` on everything that the console serves.
//!
//! Any error text can quote an event: CEL and serialization errors print values, destinations echo
//! requests, and health issues name keys. Such text cannot be cleaned reliably, so it is replaced
//! with a mask. Errors with one cause have one mask, so they can still be grouped and selected.

mod key;

use aws_lc_rs::hmac;
use serde_json::Value;
use toa_outbox_core::{
    error::Result,
    model::{failure::Reason, transition::history::TimelineKind},
    store::{
        DatabaseRef,
        inspect::{
            RowQuery, StateFilter,
            cause::{self, HTTP_STATUS_PREFIX},
        },
    },
};
use toa_outbox_relay::{
    admin::{
        OutboxHandle, audit_log::AuditEntry, details::RowDetails, failures::failure_groups,
        preview::Rendered, replay::SelectedDeadLetter, rows::Page,
    },
    health::{Observations, probe::Probe},
    tenants::overview::Overview,
};

/// The bytes of the HMAC that a mask shows.
const MASK_BYTES: usize = 6;

/// The fields of a stored row that reveal nothing about its event.
const ROW_METADATA: [&str; 7] = [
    "_id",
    "lane",
    "seq",
    "pending",
    "notBefore",
    "published",
    "publishedAt",
];

/// The first words of the parts of an audit log subject that reveal nothing about an event.
const SUBJECT_METADATA: [&str; 12] = [
    "the", "at", "all", "row", "rows", "state", "sink", "event", "label", "outbox", "since",
    "until",
];

/// Whether event data may be served.
#[derive(Clone, Copy)]
pub(crate) struct Privacy {
    pub(crate) show_payloads: bool,
}

impl Privacy {
    pub(crate) fn new(show_payloads: bool) -> Self {
        Self { show_payloads }
    }

    /// Makes masks equal to those of every other console of `database`, past and future.
    pub(crate) async fn share_masks(self, database: &DatabaseRef) {
        if !self.show_payloads {
            key::load(database).await;
        }
    }

    /// Returns `value` without event data, unless payloads may be shown.
    pub(crate) fn apply<T: Conceal>(self, mut value: T) -> T {
        if !self.show_payloads {
            value.conceal();
        }
        value
    }

    /// Returns the function that masks errors, unless they may be shown.
    pub(crate) fn error_mask(self) -> Option<fn(&str) -> String> {
        if self.show_payloads {
            None
        } else {
            Some(mask_error)
        }
    }

    /// Like [`apply`](Self::apply), for a message that the relay composed as `summary: cause` or
    /// `summary (cause)`. Keeps the summary.
    pub(crate) fn message(self, message: String) -> String {
        if self.show_payloads {
            return message;
        }
        mask_cause(&message)
    }

    /// Returns the filter to query with, in which a masked reason is replaced by its cause. The
    /// result must not be displayed.
    ///
    /// A search must not confirm a guessed value. A reason that is not a mask therefore matches
    /// nothing. Filters on keys and event fields are rejected when the search is parsed.
    pub(crate) async fn resolve(
        self,
        outboxes: &[OutboxHandle],
        filter: &RowQuery,
    ) -> Result<RowQuery> {
        let mut resolved = filter.clone();
        // The reason of a skipped delivery is a fixed word, which is not masked.
        if self.show_payloads || filter.state() == StateFilter::Skipped {
            return Ok(resolved);
        }
        let Some(reason) = &filter.reason else {
            return Ok(resolved);
        };

        let group = failure_groups(outboxes, &Observations::default(), None)
            .await?
            .into_iter()
            .map(|group| group.reason)
            .find(|group| {
                mask_error(&group.cause) == *reason || mask_error(&group.error) == *reason
            });

        resolved.reason = Some(group.map_or_else(|| mask(reason), |group| group.cause));
        Ok(resolved)
    }
}

/// Data that may contain parts of an event.
pub(crate) trait Conceal {
    /// Removes keys, headers and payloads, and masks error texts.
    fn conceal(&mut self);
}

fn mask(text: &str) -> String {
    let tag = hmac::sign(key::get(), text.as_bytes());
    format!("[hidden {}]", hex::encode(&tag.as_ref()[..MASK_BYTES]))
}

/// Masks an error, except for the status code of a webhook response.
fn mask_error(error: &str) -> String {
    let masked = mask(&cause::of(error));
    let status = error.strip_prefix(HTTP_STATUS_PREFIX);
    match status.and_then(|rest| rest.get(..3)?.parse::<u16>().ok()) {
        Some(status) => format!("{HTTP_STATUS_PREFIX}{status} {masked}"),
        None => masked,
    }
}

fn mask_cause(message: &str) -> String {
    match message.split_once([':', '(']) {
        Some((summary, cause)) => format!("{}: {}", summary.trim_end(), mask(cause)),
        None => message.to_owned(),
    }
}

/// Masks a comma-separated description of a filter, from the first part that is not metadata.
fn mask_subject(subject: &str) -> String {
    let is_metadata = |part: &&str| {
        let word = part.split(' ').next().unwrap_or_default();
        SUBJECT_METADATA.contains(&word) || word.parse::<u64>().is_ok()
    };

    let parts: Vec<&str> = subject.split(", ").take_while(is_metadata).collect();
    let visible = parts.join(", ");
    if visible == subject {
        return visible;
    }
    format!("{visible} {}", mask(subject)).trim().to_owned()
}

/// A string is treated as an error text.
impl Conceal for String {
    fn conceal(&mut self) {
        *self = mask_error(self);
    }
}

impl Conceal for Reason {
    fn conceal(&mut self) {
        *self = self.with_text(mask_error(self));
    }
}

impl<T: Conceal> Conceal for Option<T> {
    fn conceal(&mut self) {
        self.iter_mut().for_each(T::conceal);
    }
}

impl<T: Conceal> Conceal for Vec<T> {
    fn conceal(&mut self) {
        self.iter_mut().for_each(T::conceal);
    }
}

impl Conceal for SelectedDeadLetter {
    fn conceal(&mut self) {
        self.key = None;
        self.dead.error.conceal();
    }
}

impl Conceal for Observations {
    fn conceal(&mut self) {
        for outbox in &mut self.outboxes {
            outbox.error.conceal();
        }
        for probe in &mut self.probes {
            if let Probe::Unreadable(probe) = probe {
                probe.report.examples_mut().for_each(Conceal::conceal);
            }
        }

        for sink in &mut self.sinks {
            sink.error.conceal();
            for issue in &mut sink.reported {
                issue.reason.conceal();
            }
        }

        let bound = self.sinks.iter_mut().map(|sink| &mut sink.paused);
        let configured = self.configured.iter_mut().map(|sink| &mut sink.paused);
        for pause in bound.chain(configured).flatten() {
            pause.reason.conceal();
        }
    }
}

impl Conceal for Overview {
    fn conceal(&mut self) {
        for tenant in &mut self.tenants {
            tenant.problem.conceal();
        }
        for issue in &mut self.issues {
            issue.cause = mask_cause(&issue.cause);
        }
        for pause in self.sinks.iter_mut().filter_map(|it| it.paused.as_mut()) {
            pause.reason.conceal();
        }
    }
}

impl Conceal for Page {
    fn conceal(&mut self) {
        for item in &mut self.rows {
            item.problem.conceal();
            item.row.key = None;
            for delivery in item.row.outstanding.iter_mut().flatten() {
                delivery.error.conceal();
            }
            for dead in &mut item.row.dead {
                dead.error.conceal();
            }
        }
    }
}

impl Conceal for RowDetails {
    fn conceal(&mut self) {
        match &mut self.fields {
            Value::Object(row) => row.retain(|name, _| ROW_METADATA.contains(&name.as_str())),
            unreadable => *unreadable = Value::Null,
        }
        self.row = self.fields.clone().into();

        self.problem.conceal();
        for (delivery, rendered) in &mut self.routes {
            delivery.issue.conceal();
            if delivery.skip_reason.is_none() {
                delivery.error.conceal();
            }
            for entry in &mut delivery.timeline {
                if entry.kind != TimelineKind::Skipped {
                    entry.error.conceal();
                }
            }
            if matches!(rendered, Rendered::Message(_) | Rendered::Failed(_)) {
                *rendered = Rendered::Hidden;
            }
        }
    }
}

/// Entries are stored in full, and may come from a console that shows payloads.
impl Conceal for AuditEntry {
    fn conceal(&mut self) {
        // The reason in the subject of a pause is the operator's own text.
        if self.action != "pause" {
            self.subject = mask_subject(&self.subject);
        }
        if let Some(result) = &mut self.result {
            result.outcome = mask_cause(&result.outcome);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mask_identifies_error_and_keeps_only_http_status() {
        let error = "the destination returned HTTP 400; response: anna";
        let masked = mask_error(error);
        assert!(masked.starts_with("the destination returned HTTP 400 [hidden "));
        assert!(!masked.contains("anna"));
        assert_eq!(masked, mask_error(error));
        assert_eq!(mask_error("no order 17"), mask_error("no order 18"));
        assert_ne!(masked, mask_error(&error.replace("anna", "bert")));
        assert!(mask_error("when: anna is not a number").starts_with("[hidden "));
        assert_eq!(Privacy::new(true).apply(error.to_owned()), error);
    }

    #[test]
    fn audit_texts_keep_only_metadata() {
        for subject in ["all dead letters", "3 rows, sink shop, label created"] {
            assert_eq!(mask_subject(subject), subject);
        }

        let masked = mask_subject("sink shop, reason no user anna, row anna");
        assert!(masked.starts_with("sink shop [hidden ") && !masked.contains("anna"));
        assert!(mask_subject("key anna").starts_with("[hidden "));

        assert_eq!(mask_cause("3 delivered"), "3 delivered");
        for outcome in ["replay stopped: anna", "sink shop is paused (anna): wait"] {
            assert!(!mask_cause(outcome).contains("anna"), "{outcome}");
        }
    }
}
