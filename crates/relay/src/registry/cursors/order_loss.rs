//! The record that an ordered sink had to fall back to id order.

use bson::{Document, doc};
use toa_outbox_core::{model::row::Date, store::sanitize_error};

use super::REPORT_PERIOD;
use crate::registry::get_date;

#[derive(Clone, Debug)]
pub(crate) struct OrderLoss {
    pub(crate) at: Date,
    reason: String,
    /// When the sink returned to commit order.
    pub(super) recovered_at: Option<Date>,
}

impl OrderLoss {
    pub(super) fn new(reason: &str) -> Self {
        Self {
            at: Date::now(),
            reason: sanitize_error(reason).to_string(),
            recovered_at: None,
        }
    }

    pub(super) fn parse(cursor: &Document) -> Option<Self> {
        let loss = cursor.get_document("orderLoss").ok()?;
        Some(Self {
            at: get_date(loss, "at")?,
            reason: loss.get_str("reason").unwrap_or_default().to_owned(),
            recovered_at: get_date(loss, "recoveredAt"),
        })
    }

    pub(super) fn encode(&self) -> Document {
        doc! { "at": self.at, "reason": &self.reason, "recoveredAt": self.recovered_at }
    }

    /// Returns the text for operators, or `None` once the loss is no longer reported.
    pub(super) fn describe(&self, now: Date) -> Option<String> {
        let state = match self.recovered_at {
            None => "the backlog follows in id order".to_owned(),
            Some(at) if now.duration_since(at) < REPORT_PERIOD => {
                format!("rows were delivered in id order until {at}")
            }
            Some(_) => return None,
        };
        let reason = &self.reason;
        Some(format!("commit order was lost, {state}: {reason}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loss_is_reported_until_one_day_after_recovery() {
        let hours = |hours: i64| Date(hours * 3_600_000);
        let mut loss = OrderLoss::new("history lost");
        loss.at = hours(0);
        assert!(loss.describe(hours(100)).is_some());

        loss.recovered_at = Some(hours(100));
        assert!(loss.describe(hours(123)).is_some());
        assert!(loss.describe(hours(124)).is_none());
    }
}
