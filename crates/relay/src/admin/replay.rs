//! Plans a replay or a discard. Either only changes stored state; relays do the sending.
//!
//! A replay has deliveries sent again, and a discard gives up on them. A plan has an *item* for
//! each selected row, with a [step](steps) for each selected route. To *retry a sink* is to end the
//! backoff of the sink as a whole.
//!
//! See the [glossary](toa_outbox_core::glossary) for *route* and *registry*.

mod apply;
mod hold;
mod item;
pub mod outcomes;
mod overtaken;
mod select;
mod spool;
mod steps;
pub mod subject;
mod write;

use std::collections::{BTreeSet, HashMap};

use serde::Serialize;
use toa_outbox_core::{
    error::Result,
    model::transition::DeadDelivery,
    settings::mask_uris,
    store::{
        StoredId,
        inspect::{RowQuery, StateFilter},
    },
    util::text::plural,
};

use self::{item::PlanItem, select::Selection, spool::Spool};
use super::{ActionLimits, Operator, Terms, invalid_arg, load_registry, sinks::require_sink};
use crate::registry::RegistrySnapshot;

pub use self::steps::SkipReason;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RowAction {
    Replay,
    Discard,
}

impl RowAction {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Replay => "replay",
            Self::Discard => "discard",
        }
    }

    /// Refuses a filter that would select deliveries by default alone, and the discarding of
    /// delivered ones.
    pub fn check(self, filter: &RowQuery, terms: &Terms) -> Result<()> {
        if filter.ids.is_empty()
            && filter.state.is_none()
            && filter.sink.is_none()
            && filter.endpoint.is_none()
        {
            let Terms {
                sink,
                state,
                all_dead,
                ..
            } = terms;
            let expected =
                format!("pass row ids, {sink} or {state}; `{all_dead}` selects all dead letters");
            return Err(invalid_arg(terms.ids, "", expected));
        }

        let has_delivered = matches!(
            filter.state,
            Some(StateFilter::Delivered | StateFilter::All)
        );
        if self == Self::Discard && has_delivered {
            let expected =
                "expected dead, backlog, pending, retrying, scheduled, skipped or unreadable";
            return Err(invalid_arg(terms.state, "", expected));
        }
        Ok(())
    }
}

/// A dead letter that a [`Plan`] selects, with its route as displayed.
#[derive(Serialize)]
pub struct SelectedDeadLetter {
    pub id: String,
    pub name: Option<String>,
    pub key: Option<String>,
    pub dead: DeadDelivery,
}

/// What a replay or a discard has changed or, in a dry run, would change.
#[derive(Clone, Debug, Default, Serialize)]
#[non_exhaustive]
pub struct Summary {
    /// The rows that were changed.
    pub rows: u64,
    /// The deliveries that were changed, including outstanding ones whose backoff was cleared.
    pub deliveries: u64,
    /// The stored size of the changed rows, in bytes.
    pub bytes: u64,
    /// The selected deliveries that could not be changed.
    pub skipped: u64,
    /// The matching deliveries that were not reached because of the
    /// [`ActionLimits`], or `None` if the selection was
    /// [`truncated`](Self::truncated): more remain than were counted.
    pub remaining: Option<u64>,
    /// Whether more rows match than the filter's [limit](super::Filter::limit) allowed.
    pub truncated: bool,
    /// Sentences for a person: which sinks are paused or not running, whether events will arrive
    /// out of order, and why deliveries or requested rows were left unchanged.
    // The binary reports these as they arise, and leaves this empty.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// The deliveries that an operation applies to.
///
/// All rows are selected before any is changed. The approval therefore covers exactly these rows,
/// and a replayed row cannot match the query a second time.
pub struct Plan<'a> {
    operation: RowAction,
    operator: Operator<'a>,
    /// The filter as it was given.
    requested: RowQuery,
    limits: ActionLimits,
    registry: RegistrySnapshot,
    /// The rows that remain to be changed. Those of a page are in one outbox.
    items: Spool,
    /// The rows that were changed, if their [outcomes](Self::track_outcomes) are tracked.
    changed: Option<Spool>,
    /// If the filter has ids, whether each selected row was changed, by its id.
    named: HashMap<String, bool>,
    /// The sinks that a replay sends to, or whose backlog a discard changes.
    sinks: BTreeSet<String>,
    /// The number of rows within the limits whose replay sends a delivery that had ended.
    resent_rows: u64,
    /// A paused sink that a replay sends to.
    paused_sink: Option<String>,
    /// Whether the plan discards an outstanding delivery.
    drops_events: bool,
    /// Whether the plan discards an outstanding delivery to a key-ordered sink.
    pub unblocks_key: bool,
    /// The number of selected deliveries.
    pub selected: u64,
    /// The first selected dead letters.
    pub examples: Vec<SelectedDeadLetter>,
    /// The sinks whose own backoff a replay ends, such as the delay of a `Retry-After`.
    pub retried_sinks: BTreeSet<String>,
    /// One for each selected sink that is paused or has no running relay, or that may be sending
    /// what is discarded.
    pub warnings: BTreeSet<String>,
    /// Set if replayed events arrive after later events of their keys.
    pub order_warning: Option<String>,
    pub summary: Summary,
}

impl<'a> Plan<'a> {
    /// Selects deliveries without changing anything. Without ids or a state, it selects dead
    /// letters. Fails if the filter does not pass [`RowAction::check`].
    pub async fn new(
        operator: Operator<'a>,
        operation: RowAction,
        requested: RowQuery,
        limits: &ActionLimits,
    ) -> Result<Self> {
        operation.check(&requested, operator.terms)?;
        let registry = load_registry(operator.database, operator.outboxes).await?;
        // Refuse an outbox whose stored format only a newer release understands.
        for outbox in operator.outboxes {
            registry.check_format(outbox.name())?;
        }

        let mut plan = Self {
            operation,
            operator,
            requested,
            limits: limits.clone(),
            registry,
            items: Spool::default(),
            changed: None,
            named: HashMap::new(),
            sinks: BTreeSet::new(),
            resent_rows: 0,
            paused_sink: None,
            drops_events: false,
            unblocks_key: false,
            selected: 0,
            examples: Vec::new(),
            retried_sinks: BTreeSet::new(),
            warnings: BTreeSet::new(),
            order_warning: None,
            summary: Summary::default(),
        };
        Selection::fill(&mut plan).await?;

        // A removed sink can still have dead letters, so its name is checked only if none matched.
        if plan.selected == 0
            && let Some(sink) = &plan.requested.sink
        {
            require_sink(sink, &plan.registry, operator.database)?;
        }
        Ok(plan)
    }

    /// Remembers whether `item` is changed, for [`unchanged`](Self::unchanged).
    fn note_named(&mut self, item: &PlanItem) {
        if self.requested.ids.is_empty() {
            return;
        }
        for id in [item.id.clone(), item.stored.id.to_string()] {
            *self.named.entry(id).or_default() |= item.is_changed();
        }
    }

    fn verbs(&self) -> Verbs {
        let is_retry = self.summary.rows > 0 && self.resent_rows == 0;
        let (done, planned) = match self.operation {
            RowAction::Replay if is_retry => {
                ("cleared any backoff of", "would clear any backoff of")
            }
            RowAction::Replay => ("replayed", "would replay"),
            RowAction::Discard => ("discarded", "would discard"),
        };
        Verbs { done, planned }
    }

    /// Returns the [`summary`](Self::summary) as a sentence.
    pub fn describe(&self) -> String {
        self.describe_with(self.verbs().done)
    }

    /// Like [`describe`](Self::describe), for a [dry run](Self::dry_run).
    pub fn describe_dry_run(&self) -> String {
        self.describe_with(self.verbs().planned)
    }

    fn describe_with(&self, verb: &str) -> String {
        let summary = &self.summary;
        format!(
            "{verb} {} ({}, {}); {}",
            plural(summary.rows, "row"),
            plural(summary.deliveries, "delivery"),
            plural(summary.bytes, "byte"),
            self.describe_rest(),
        )
    }

    /// Describes the result for the audit log, in which the console may mask a parenthesis.
    fn describe_outcome(&self) -> String {
        let rows = plural(self.summary.rows, "row");
        format!("{} {rows}; {}", self.verbs().done, self.describe_rest())
    }

    fn describe_rest(&self) -> String {
        let unchanged = plural(self.summary.skipped, "delivery");
        let remaining = self.summary.remaining;
        let remaining = remaining.map_or("more".into(), |count| count.to_string());
        format!("{unchanged} unchanged, {remaining} remaining")
    }

    /// Returns an error message for each id in the filter whose row was not changed.
    ///
    /// Call it after `run`, which records the changes.
    pub fn unchanged(&self) -> Vec<String> {
        // `Terms` has the names of options and commands, which differ between the CLI and the
        // library.
        let Terms {
            sink, state, show, ..
        } = self.operator.terms;
        let mismatch = match self.operation {
            RowAction::Replay => "none of its deliveries matches".to_owned(),
            RowAction::Discard => format!(
                "it is not a dead letter that matches the filter; one in the backlog needs \
                 {sink} or {state}"
            ),
        };

        let message = |text: &String| {
            // The text may denote ids of several types, such as a UUID or a string.
            let candidates = StoredId::candidates(text);
            let is_changed = candidates
                .iter()
                .filter_map(|id| self.named.get(&id.to_string()))
                .max();

            // The user may have passed a connection string by mistake, so hide its credentials.
            let id = mask_uris(text);
            match is_changed {
                Some(true) => None,
                Some(false) => Some(format!("{id}: nothing was changed")),
                None => Some(format!(
                    "{id}: no such row, or {mismatch}; pass the whole row id, which `{show}` \
                     finds for a message id"
                )),
            }
        };

        self.requested.ids.iter().filter_map(message).collect()
    }
}

/// The verb of an action, for what it has done and for what a dry run would do.
struct Verbs {
    done: &'static str,
    planned: &'static str,
}
