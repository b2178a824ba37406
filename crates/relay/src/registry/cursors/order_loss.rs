//! The record that an ordered sink had to fall back to id order.

use bson::DateTime;
use toa_outbox_core::{model::row::Date, store::sanitize_error};

use super::REPORT_PERIOD;
use crate::registry::records::OrderLoss;

impl OrderLoss {
    pub(super) fn new(reason: &str) -> Self {
        Self {
            at: DateTime::now(),
            reason: Some(sanitize_error(reason).to_string()),
            recovered_at: None,
        }
    }

    /// Returns the text for operators, or `None` once the loss is no longer reported.
    pub(super) fn describe(&self, now: Date) -> Option<String> {
        let state = match self.recovered_at.map(Date::from) {
            None => "the backlog follows in id order".to_owned(),
            Some(at) if now.duration_since(at) < REPORT_PERIOD => {
                format!("rows were delivered in id order until {at}")
            }
            Some(_) => return None,
        };
        let reason = self.reason.as_deref().unwrap_or_default();
        Some(format!("commit order was lost, {state}: {reason}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loss_is_reported_until_one_day_after_recovery() {
        let hours = |hours: i64| DateTime::from_millis(hours * 3_600_000);
        let mut loss = OrderLoss::new("history lost");
        loss.at = hours(0);
        assert!(loss.describe(hours(100).into()).is_some());

        loss.recovered_at = Some(hours(100));
        assert!(loss.describe(hours(123).into()).is_some());
        assert!(loss.describe(hours(124).into()).is_none());
    }
}
