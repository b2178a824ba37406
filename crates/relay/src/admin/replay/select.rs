//! Fills a [`Plan`] with the deliveries that its filter selects, a page at a time.

use std::{
    collections::{HashMap, HashSet},
    mem,
    sync::Arc,
};

use toa_outbox_core::{
    error::Result,
    lease::group::snapshot::MembershipSnapshot,
    model::{route::RouteId, sink::Order},
    store::{
        BATCH_SIZE,
        inspect::{RouteState, RowMatch, RowQuery, StateFilter},
    },
};

use super::{
    Plan, RowAction, SelectedDeadLetter,
    item::{PlanItem, Usage},
    overtaken::{Overtaken, ReplayedEvents},
    steps::{SkipReason, Step, drop_empty_resends, select_steps},
};
use crate::admin::{outbox_names, rows::search};
use crate::registry::Registry;

/// A page ends before its stored rows exceed this many bytes, because changing it is one request.
const MAX_PAGE_BYTES: u64 = 8 << 20;

const MAX_EXAMPLES: usize = 10;

/// Rows of one outbox, each with its steps.
#[derive(Default)]
struct Page {
    rows: Vec<(RowMatch, Vec<(RouteId, Step)>)>,
    bytes: u64,
}

impl Page {
    fn has_room(&self, row: &RowMatch) -> bool {
        self.rows.len() < BATCH_SIZE as usize && self.bytes + row.bytes <= MAX_PAGE_BYTES
    }
}

pub(super) struct Selection<'p, 'a> {
    plan: &'p mut Plan<'a>,
    filter: RowQuery,
    membership: MembershipSnapshot,
    /// The outboxes and sinks that have a warning because no relay serves them.
    unserved: HashSet<(String, Arc<str>)>,
    usage: Usage,
    /// By outbox.
    replayed: Vec<ReplayedEvents>,
}

impl<'p, 'a> Selection<'p, 'a> {
    pub(super) async fn fill(plan: &'p mut Plan<'a>) -> Result<()> {
        // A discard retries no sink, so it need not know which of them are running.
        let membership = match plan.operation {
            RowAction::Replay => {
                Registry::new(plan.operator.database)
                    .load_membership()
                    .await?
            }
            RowAction::Discard => MembershipSnapshot::default(),
        };

        let mut filter = plan.requested.clone().with_action_state();
        // One extra row shows whether the selection is truncated.
        filter.limit = filter.max_rows().map_or(0, |max| max.saturating_add(1));
        // A search for delivered rows normally omits those that also have a skipped delivery. Keep
        // them, because `select_steps` judges each delivery by its own state.
        filter.allows_skipped = true;

        let outboxes = plan.operator.outboxes;
        let mut selection = Self {
            plan,
            filter,
            membership,
            unserved: HashSet::new(),
            usage: Usage::default(),
            replayed: outboxes.iter().map(|_| Default::default()).collect(),
        };
        selection.select_sinks();
        selection.select_rows().await?;

        let mut overtaken = Overtaken::default();
        for (outbox, events) in outboxes.iter().zip(&selection.replayed) {
            overtaken
                .add(outbox, &selection.plan.registry, events)
                .await;
        }
        selection.plan.order_warning = overtaken.warning();
        Ok(())
    }

    /// Retries the running sinks whose whole backlog the filter selects. The backoff of a sink
    /// leaves no trace in its rows, so the filter may match none of them.
    fn select_sinks(&mut self) {
        let filter = &self.plan.requested;
        let is_backlog = filter.state.is_none_or(StateFilter::is_backlog);
        if !is_backlog || !filter.ids.is_empty() {
            return;
        }

        for outbox in self.plan.operator.outboxes {
            for route in self.plan.registry.route_ids(outbox.name()) {
                let is_selected = filter
                    .sink
                    .as_ref()
                    .is_none_or(|sink| **sink == *route.sink);
                if is_selected && self.is_running(outbox.name(), route) {
                    self.plan.retried_sinks.insert(route.sink.to_string());
                }
            }
        }
    }

    /// Adds an item for each matching row that has a selected delivery, up to the filter's limit.
    async fn select_rows(&mut self) -> Result<()> {
        let operator = self.plan.operator;
        let filter = self.filter.clone();
        let mut room = self.plan.requested.max_rows().map_or(u64::MAX, u64::from);
        let indexes: HashMap<_, _> = (0..)
            .zip(operator.outboxes)
            .map(|(index, outbox)| (outbox.name(), index))
            .collect();

        let mut pages: Vec<Page> = operator.outboxes.iter().map(|_| Page::default()).collect();
        let mut rows = search(operator.outboxes, &self.plan.registry, &filter).await?;
        while let Some((outbox, row)) = rows.next().await? {
            if room == 0 {
                self.plan.summary.truncated = true;
                break;
            }
            room -= 1;

            let index: usize = indexes[outbox.name()];
            if !pages[index].has_room(&row) {
                self.add_page(index, mem::take(&mut pages[index])).await?;
            }

            let registry = &self.plan.registry;
            let operation = self.plan.operation;
            let steps = select_steps(operation, &filter, outbox, &row, registry, operator.terms);
            pages[index].bytes += row.bytes;
            pages[index].rows.push((row, steps));
        }

        for (index, page) in pages.into_iter().enumerate() {
            self.add_page(index, page).await?;
        }
        // The number of matches beyond the limit is unknown.
        let summary = &mut self.plan.summary;
        summary.remaining = (!summary.truncated).then_some(self.plan.selected);
        Ok(())
    }

    /// Adds the rows of `page` that have a step. `index` is that of their outbox.
    async fn add_page(&mut self, index: usize, page: Page) -> Result<()> {
        let outbox = &self.plan.operator.outboxes[index];
        let resent: Vec<_> = page
            .rows
            .iter()
            .filter(|(_, steps)| steps.iter().any(|(_, step)| step.is_resend()))
            .map(|(row, _)| row.stored.id.clone())
            .collect();
        let mut events = HashMap::new();
        if !resent.is_empty() {
            for described in outbox.store.describe(&resent).await? {
                if let Ok((event, _)) = described.fetched {
                    events.insert(described.summary.id, event);
                }
            }
        }

        let mut items = Vec::new();
        for (row, mut steps) in page.rows {
            let event = events.get(&row.row.id);
            drop_empty_resends(&mut steps, &self.filter, outbox, &row, event);
            if steps.is_empty() {
                continue;
            }

            for (route, step) in &mut steps {
                match self.plan.operation {
                    RowAction::Replay => self.note_replay(&row, route, step),
                    RowAction::Discard => self.note_discard(route, step),
                }
                self.note_example(&row, route, step);
            }

            let item = PlanItem::new(index, &row, steps);
            let is_reached = self.usage.add(&item, &self.plan.limits);
            let is_replay = self.plan.operation == RowAction::Replay;
            if is_replay && is_reached && item.has_step(Step::sends_again) {
                self.plan.resent_rows += 1;
                self.replayed[index].add(&row.row, &item.steps);
            }
            self.plan.selected += item.deliveries().count() as u64;
            self.plan.note_named(&item);
            items.push(item);
        }
        self.plan.items.push(&items)
    }

    /// Retries the sink that `step` replays to if it is running, and otherwise warns. A retry also
    /// helps a delivery which is already due, so its step becomes [`Step::RetrySink`].
    fn note_replay(&mut self, row: &RowMatch, route: &RouteId, step: &mut Step) {
        let sink = &*route.sink;
        if !self.plan.sinks.contains(sink) {
            self.plan.sinks.insert(sink.to_owned());
        }
        // An orphaned delivery is not replayed, so it will not wait for its sink.
        if matches!(step, Step::Skip(SkipReason::Orphaned)) {
            return;
        }

        let registry = &self.plan.registry;
        let carriers = registry.carriers(&row.outbox, route, row.row.name.as_deref());
        let is_covered = |carrier| self.membership.is_covered(&row.outbox, carrier);
        if let Some(pause) = registry.paused.get(sink) {
            self.plan.paused_sink.get_or_insert_with(|| sink.to_owned());
            self.plan.warnings.insert(format!(
                "sink {sink} is paused ({}); its deliveries wait until it is resumed",
                pause.reason
            ));
        } else if !carriers.iter().any(is_covered)
            && self
                .unserved
                .insert((row.outbox.clone(), route.sink.clone()))
        {
            let names = outbox_names(self.plan.operator.outboxes, registry);
            self.plan.warnings.insert(format!(
                "no relay is running for sink {sink} of {}; its deliveries wait until one starts",
                names.get(&row.outbox)
            ));
        }

        let is_running = |route| self.is_running(&row.outbox, route);
        if !is_running(route) && !carriers.iter().any(is_running) {
            return;
        }
        if matches!(step, Step::Skip(SkipReason::Outstanding)) && row.row.scheduled_for().is_none()
        {
            *step = Step::RetrySink;
        }
        if !matches!(step, Step::Skip(_)) {
            self.plan.retried_sinks.insert(sink.to_owned());
        }
    }

    fn note_discard(&mut self, route: &RouteId, step: &Step) {
        let plan = &mut *self.plan;
        let sink = &*route.sink;
        if !step.discards_outstanding() {
            return;
        }

        plan.drops_events = true;
        plan.unblocks_key |= plan
            .registry
            .sinks_named(sink)
            .any(|record| record.order == Order::Key);
        // The hold cannot recall a request that is in flight.
        if matches!(step, Step::DiscardOutstanding { .. }) && plan.sinks.insert(sink.to_owned()) {
            plan.warnings.insert(format!(
                "a message that sink {sink} is already sending may still arrive"
            ));
        }
    }

    fn note_example(&mut self, matched: &RowMatch, route: &RouteId, step: &Step) {
        let row = &matched.row;
        let examples = &mut self.plan.examples;
        let (Step::Dead { .. }, RouteState::Dead(dead)) = (step, row.state(route)) else {
            return;
        };
        if examples.len() == MAX_EXAMPLES {
            return;
        }

        let mut dead = dead.clone();
        dead.route = row.display_route(route);
        let is_listed =
            |last: &SelectedDeadLetter| last.id == row.id && last.dead.route == dead.route;
        if !examples.last().is_some_and(is_listed) {
            examples.push(SelectedDeadLetter {
                id: row.id.clone(),
                name: row.name.clone(),
                key: row.key.clone(),
                dead,
            });
        }
    }

    /// Returns `true` if an instance serves `route`, and its sink is not paused.
    fn is_running(&self, outbox: &str, route: &RouteId) -> bool {
        !self.plan.registry.paused.contains_key(&*route.sink)
            && !self.membership.served_by(outbox, route).is_empty()
    }
}
