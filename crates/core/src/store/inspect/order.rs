//! The order of a list.
//!
//! A list is read in several requests while rows change. It has each row exactly once only if no
//! row changes its place while it matches, so [`RowQuery::order`] picks a value that stays put.

use std::cmp::Ordering;

use super::{RowQuery, RowSummary, StateFilter};

/// What the time of a [`Place`](super::Place) is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListOrder {
    /// When a finished row finished, and when any other row first became due.
    Time,
    /// When a delivery was dead-lettered. A row has a place for each of its dead letters.
    DeadLetter,
    /// Always 0, so the primary key decides. Only that is fixed and indexed in every state.
    PrimaryKey,
}

impl RowQuery {
    pub fn order(&self) -> ListOrder {
        if !self.ids.is_empty() {
            return ListOrder::Time;
        }
        // The ids of an endpoint's rows are its only index.
        if self.endpoint.is_some() {
            return ListOrder::PrimaryKey;
        }

        // Whether a row can finish, or be reopened, and match both before and after.
        let spans_finish = match self.state() {
            StateFilter::Dead => return ListOrder::DeadLetter,
            StateFilter::Delivered => self.restricts_routes() || self.allows_skipped,
            StateFilter::Skipped | StateFilter::All => true,
            _ => false,
        };
        // A sample is never continued, and is meant to cover a period.
        if spans_finish && !self.is_bounded {
            ListOrder::PrimaryKey
        } else {
            ListOrder::Time
        }
    }

    /// Compares two places in the direction of the list.
    pub fn compare<T: Ord>(&self, a: &T, b: &T) -> Ordering {
        if self.newest { b.cmp(a) } else { a.cmp(b) }
    }

    /// Returns the time by which the lists of several outboxes are interleaved.
    pub fn sort_key(&self, row: &RowSummary) -> Option<i64> {
        let sign = if self.newest { -1 } else { 1 };
        let finished_at = row.published_at.filter(|_| row.is_published);
        let time = match self.order() {
            ListOrder::DeadLetter => {
                let letters = row.dead.iter().filter(|dead| self.selects_dead(row, dead));
                return letters.map(|dead| dead.at.0.saturating_mul(sign)).min();
            }
            ListOrder::Time if self.ids.is_empty() => finished_at.or(row.pending),
            ListOrder::Time | ListOrder::PrimaryKey => row.pending,
        };
        Some(time?.0.saturating_mul(sign))
    }
}
