//! A selected row, reduced to what changing it takes.

use serde::{Deserialize, Serialize};
use toa_outbox_core::{
    model::{route::RouteId, row::RowRef},
    store::{StoredId, inspect::RowMatch},
};

use super::steps::Step;
use crate::admin::ActionLimits;

/// A row and the steps for its selected deliveries.
#[derive(Deserialize, Serialize)]
pub(super) struct PlanItem {
    /// The index of the row's outbox among those of the operator.
    pub(super) outbox: usize,
    pub(super) id: String,
    /// The name of a named event.
    pub(super) name: Option<String>,
    pub(super) stored: RowRef<StoredId>,
    pub(super) bytes: u64,
    /// Why the row is unreadable, if it is.
    pub(super) problem: Option<String>,
    pub(super) steps: Vec<RouteStep>,
}

#[derive(Deserialize, Serialize)]
pub(super) struct RouteStep {
    #[serde(with = "route_id")]
    pub(super) route: RouteId,
    pub(super) step: Step,
    /// Whether the step took effect, or would in a dry run.
    pub(super) is_applied: bool,
}

impl PlanItem {
    pub(super) fn new(outbox: usize, row: &RowMatch, steps: Vec<(RouteId, Step)>) -> Self {
        let steps = steps.into_iter().map(|(route, step)| RouteStep {
            route,
            step,
            is_applied: false,
        });
        Self {
            outbox,
            id: row.row.id.clone(),
            name: row.row.name.clone(),
            stored: row.stored.clone(),
            bytes: row.bytes,
            problem: row.problem.clone(),
            steps: steps.collect(),
        }
    }

    /// Splits the steps by delivery. A named event has a step for each pattern of a sink that it is
    /// listed under.
    pub(super) fn deliveries(&self) -> impl Iterator<Item = &[RouteStep]> {
        let name = self.name.as_deref();
        self.steps
            .chunk_by(move |a, b| a.route.for_event(name) == b.route.for_event(name))
    }

    /// Returns one step for each delivery that was changed.
    pub(super) fn applied_steps(&self) -> impl Iterator<Item = &RouteStep> {
        self.deliveries()
            .filter_map(|steps| steps.iter().rfind(|step| step.is_applied))
    }

    pub(super) fn has_step(&self, predicate: impl Fn(&Step) -> bool) -> bool {
        self.steps.iter().any(|planned| predicate(&planned.step))
    }

    pub(super) fn may_change(&self) -> bool {
        self.has_step(|step| !matches!(step, Step::Skip(_)))
    }

    pub(super) fn is_changed(&self) -> bool {
        self.steps.iter().any(|step| step.is_applied)
    }
}

/// How much of an action's limits some rows use.
#[derive(Default)]
pub(super) struct Usage {
    pub(super) rows: u64,
    pub(super) bytes: u64,
}

impl Usage {
    /// Adds `item` as if all its steps took effect. Returns `true` if `limits` have room for it.
    pub(super) fn add(&mut self, item: &PlanItem, limits: &ActionLimits) -> bool {
        let has_room = limits.max_rows.is_none_or(|max| self.rows < max)
            && limits
                .max_bytes
                .is_none_or(|max| self.bytes + item.bytes <= max);
        if item.may_change() {
            self.rows += 1;
            self.bytes += item.bytes;
        }
        has_room
    }
}

mod route_id {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};
    use toa_outbox_core::model::route::RouteId;

    pub(super) fn serialize<S: Serializer>(route: &RouteId, output: S) -> Result<S::Ok, S::Error> {
        (&*route.sink, &*route.matcher).serialize(output)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<RouteId, D::Error> {
        let (sink, matcher) = <(String, String)>::deserialize(input)?;
        Ok(RouteId::new(&sink, &matcher))
    }
}
