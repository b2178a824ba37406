//! Writes the steps of a batch of rows, with one request for all the rows that get the same change.

#![expect(
    clippy::disallowed_types,
    reason = "operators replay and discard deliveries"
)]

use std::{
    collections::HashMap,
    mem::{Discriminant, discriminant},
};

use toa_outbox_core::{
    error::Result,
    model::{
        route::RouteId,
        row::Date,
        transition::{SkipCause, Transition},
    },
    routing::routes::Routes,
    store::{
        StoreRef,
        inspect::{RouteState, RowSummary},
    },
};

use super::{RowAction, item::PlanItem, steps::Step};
use crate::registry::RegistrySnapshot;

/// What the rows of one request have in common.
#[derive(PartialEq, Eq, Hash)]
struct Change {
    route: RouteId,
    kind: Discriminant<Step>,
    /// For a whole row, all of its routes. For a replay, the registered routes that carry its
    /// event.
    routes: Vec<RouteId>,
}

/// Changes the rows of one outbox.
pub(super) struct Writer<'a> {
    pub(super) operation: RowAction,
    pub(super) store: &'a StoreRef,
    pub(super) registry: &'a RegistrySnapshot,
}

impl Writer<'_> {
    /// Applies the steps of each of `items` in order, and marks those that took effect.
    pub(super) async fn write(&self, items: &mut [PlanItem]) -> Result<()> {
        let rounds = items.iter().map(|item| item.steps.len()).max();
        for round in 0..rounds.unwrap_or(0) {
            let mut groups = HashMap::<Change, Vec<&mut PlanItem>>::new();
            for item in &mut *items {
                let is_changed = item.is_changed();
                let Some(planned) = item.steps.get_mut(round) else {
                    continue;
                };

                match planned.step {
                    Step::Skip(_) => {}
                    Step::RetrySink => planned.is_applied = true,
                    // The update of the row's first step has covered this one.
                    Step::DiscardRow if round > 0 => planned.is_applied = is_changed,
                    _ => groups
                        .entry(self.change(item, round))
                        .or_default()
                        .push(item),
                }
            }

            for (change, group) in groups {
                self.write_group(&change, group, round).await?;
            }
        }
        Ok(())
    }

    fn change(&self, item: &PlanItem, round: usize) -> Change {
        let planned = &item.steps[round];
        let routes = if matches!(planned.step, Step::DiscardRow) {
            item.steps.iter().map(|step| step.route.clone()).collect()
        } else if self.operation == RowAction::Replay && planned.step.sends_again() {
            let name = item.name.as_deref();
            self.registry
                .carriers(self.store.outbox(), &planned.route, name)
        } else {
            Vec::new()
        };

        Change {
            route: planned.route.clone(),
            kind: discriminant(&planned.step),
            routes,
        }
    }

    /// Applies the step number `round` of each item of `group`, which is not empty.
    async fn write_group(
        &self,
        change: &Change,
        mut group: Vec<&mut PlanItem>,
        round: usize,
    ) -> Result<()> {
        let rows: Vec<_> = group.iter().map(|item| item.stored.clone()).collect();
        let dead_at: Vec<_> = group
            .iter()
            .filter_map(|item| match item.steps[round].step {
                Step::Dead { at } => Some(Date(at)),
                _ => None,
            })
            .collect();
        // This process relays nothing here, so it adds no local routes of its own.
        let registered = self
            .registry
            .registered_routes(self.store.outbox(), &Routes::default());

        let route = &change.route;
        let step = group[0].steps[round].step.clone();
        let is_replay = self.operation == RowAction::Replay;
        let transition = match step {
            Step::Skip(_) | Step::RetrySink => return Ok(()),
            Step::Dead { .. } if is_replay => Transition::Replay(route, &dead_at),
            Step::Dead { .. } => Transition::Discard(route, &dead_at),
            Step::Resend | Step::Unskip => Transition::Reopen(route),
            Step::Unconfirmed if is_replay => Transition::ReopenUnconfirmed(route),
            Step::Unconfirmed => Transition::DiscardUnconfirmed(route),
            Step::ClearBackoff => Transition::ClearBackoff(route),
            Step::DiscardOutstanding { .. } => Transition::SkipOutstanding {
                registry: &registered,
                route,
                cause: SkipCause::Discarded,
            },
            Step::DiscardDropped => Transition::DiscardDropped(route),
            Step::DiscardRow => Transition::DiscardRow(&change.routes),
        };

        let matched = match self.store.apply_stored(&rows, &transition).await {
            // A row that is too large has a page of its own.
            Err(error) if error.is_too_large() && group[0].problem.is_some() => 0,
            result => result? as usize,
        };
        if 0 < matched && matched < group.len() {
            self.sort_changed_first(&mut group, route, &step).await?;
        }
        group.truncate(matched);
        for item in &mut group {
            item.steps[round].is_applied = true;
        }

        // The sink's patterns may have changed since the rows were routed.
        let to = &change.routes;
        if is_replay && matched > 0 && to.iter().any(|carrier| carrier != route) {
            let reassign = Transition::Reassign { from: route, to };
            self.store.apply_stored(&rows, &reassign).await?;
            for item in group {
                item.steps[round].route = to[0].clone();
            }
        }
        Ok(())
    }

    /// A store reports only how many rows it has changed, so this reads which of them show `step`.
    /// If a concurrent action made the same change, it does not matter whose each row was.
    async fn sort_changed_first(
        &self,
        group: &mut [&mut PlanItem],
        route: &RouteId,
        step: &Step,
    ) -> Result<()> {
        let ids: Vec<_> = group.iter().map(|item| item.stored.id.clone()).collect();
        let rows = self.store.summaries(&ids).await?;
        let shows_step: HashMap<_, _> = rows
            .iter()
            .map(|row| (&row.id, self.shows(row, route, step)))
            .collect();

        group.sort_by_key(|item| shows_step.get(&item.id) != Some(&true));
        Ok(())
    }

    fn shows(&self, row: &RowSummary, route: &RouteId, step: &Step) -> bool {
        let state = row.state(route);
        let is_discarded =
            matches!(state, RouteState::Skipped(entry) if entry.cause == SkipCause::Discarded);

        match (self.operation, step) {
            (RowAction::Discard, _) => is_discarded,
            (RowAction::Replay, Step::ClearBackoff) => matches!(state, RouteState::Outstanding(_)),
            (RowAction::Replay, _) => !is_discarded && row.replays(route).is_some(),
        }
    }
}
