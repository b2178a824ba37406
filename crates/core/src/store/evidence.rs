//! Decides whether a row proves that it was delivered on a route.
//!
//! A delivered route has no entry, but neither has any route of a row that another pump or a person
//! has finished. Only `routed` and `reopened`, which nobody else writes, show that a relay took the
//! route on. The [`state`] module describes the fields.

use bson::RawDocument;

use super::state;
use crate::model::{route::RouteId, row::Date, transition::SkipCause};

/// When someone else finished the row. Our first update stores it, because that changes
/// `publishedAt`.
pub const FINISHED_ELSEWHERE_AT: &str = "finishedElsewhereAt";

/// What a row records about the routes that were taken on.
#[derive(Debug)]
pub struct Evidence {
    /// The fingerprints of the routes that were registered when a relay routed the row.
    pub routed: Option<Vec<i32>>,
    /// Whether the row is still outstanding on every registered route.
    is_new: bool,
    /// The routes that have an entry in any list.
    pub(crate) listed: Vec<RouteId>,
    /// The routes that were still outstanding when someone else finished the row.
    pub(crate) abandoned: Vec<RouteId>,
    /// When the row was first finished or, if that was not recorded, when it was due.
    pub finished_at: Date,
    /// Whether Toa manages the row, which then records no delivery.
    pub is_toa_managed: bool,
}

impl Evidence {
    /// `lists` holds the delivery state, and `time` is the row's `publishedAt`, or else `pending`.
    pub fn parse(lists: &RawDocument, is_published: bool, time: Option<Date>) -> Self {
        let routes = |list| state::routes(lists, list);
        let first = lists.get_datetime(FINISHED_ELSEWHERE_AT).ok();
        Self {
            routed: state::parse_routed(lists),
            is_new: !is_published && routes("deliveries").next().is_none(),
            listed: state::LISTS.into_iter().flat_map(routes).collect(),
            abandoned: routes("deliveries").filter(|_| is_published).collect(),
            finished_at: first.map(Date::from).or(time).unwrap_or(Date(0)),
            is_toa_managed: false,
        }
    }

    /// Returns why `route`, registered at `since`, has not had the row although no list says so.
    pub fn skip_cause(&self, route: &RouteId, since: Date) -> Option<SkipCause> {
        if self.is_toa_managed && !self.is_new {
            return Some(SkipCause::ToaManaged);
        }
        if self.abandoned.contains(route) {
            return Some(SkipCause::Unconfirmed);
        }
        if self.is_new || self.listed.contains(route) {
            return None;
        }

        match &self.routed {
            Some(routed) if routed.contains(&route.fingerprint()) => None,
            None if self.finished_at >= since => Some(SkipCause::Unconfirmed),
            Some(_) | None => Some(SkipCause::BeforeStart),
        }
    }
}

/// A row that someone else has finished.
pub struct UnconfirmedRow {
    /// `None` for an entity change.
    pub name: Option<String>,
    pub evidence: Evidence,
}
