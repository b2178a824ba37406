//! Pages through the groups of failed deliveries, largest first.
//!
//! A page continues after the last group shown, so resolving a cause moves no other one past the
//! reader. A group whose count changes in between can move to another page.

use std::{cmp::Reverse, fmt, str::FromStr};

use serde::Serialize;

use super::FailureSummary;

const PAGE_SIZE: usize = 100;

/// The place of a group in the list.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FailureCursor {
    deliveries: Reverse<u64>,
    /// Orders groups of the same size.
    name: String,
}

impl FailureCursor {
    fn at(group: &FailureSummary) -> Self {
        let stats = &group.reason;
        let name = format!("{} {} {}", group.state.as_str(), stats.sink, stats.cause);
        Self {
            deliveries: Reverse(stats.deliveries),
            // Parameters are trimmed.
            name: name.trim().to_owned(),
        }
    }
}

impl fmt::Display for FailureCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.deliveries.0, self.name)
    }
}

impl FromStr for FailureCursor {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let cursor = text.split_once(' ').and_then(|(deliveries, name)| {
            Some(Self {
                deliveries: Reverse(deliveries.parse().ok()?),
                name: name.to_owned(),
            })
        });
        cursor.ok_or_else(|| "expected the `next` of the previous page".to_owned())
    }
}

#[derive(Serialize)]
pub struct FailurePage<'a> {
    pub failures: Vec<&'a FailureSummary>,
    /// The number of groups on earlier pages.
    #[serde(skip)]
    pub offset: usize,
    /// The number of groups on all pages.
    pub total: usize,
    /// The [cursor](FailureCursor) of the next page, if there is one.
    pub next: Option<String>,
}

impl<'a> FailurePage<'a> {
    pub fn new(groups: &'a [FailureSummary], after: Option<&FailureCursor>) -> Self {
        let mut remaining: Vec<_> = groups
            .iter()
            .map(|group| (FailureCursor::at(group), group))
            .filter(|(cursor, _)| after.is_none_or(|after| cursor > after))
            .collect();
        remaining.sort_by(|(a, _), (b, _)| a.cmp(b));

        let has_more = remaining.len() > PAGE_SIZE;
        Self {
            failures: remaining
                .iter()
                .take(PAGE_SIZE)
                .map(|(_, group)| *group)
                .collect(),
            offset: groups.len() - remaining.len(),
            total: groups.len(),
            next: has_more.then(|| remaining[PAGE_SIZE - 1].0.to_string()),
        }
    }
}
