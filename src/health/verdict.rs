//! The one-sentence summary of a [`Report`].

use std::collections::BTreeMap;

use super::Report;
use crate::{
    model::issue::{IssueKind, Severity, SinkState},
    util::text::{counted, plural},
};

/// Whether events are being delivered and, if not, what is worst.
pub(crate) struct Verdict {
    /// `None` if nothing needs attention. An error if a sink is down, too.
    pub(crate) severity: Option<Severity>,
    pub(crate) text: String,
}

impl Report {
    pub(crate) fn verdict(&self) -> Verdict {
        let worst = self.issues.iter().map(|it| it.urgency().0).max();
        let severity = worst.filter(|it| *it > Severity::Note);
        let text = match (severity, self.sink_states().len()) {
            (Some(_), _) => self.describe_worst(),
            _ if self.sinks.is_empty() => "No issues found. No outbox has a sink yet.".into(),
            (None, 1) => "No issues found. The sink is healthy.".into(),
            (None, _) if !self.unbound.is_empty() => "No issues found.".into(),
            (None, count) => format!("No issues found. All {count} sinks are healthy."),
        };
        Verdict { severity, text }
    }

    /// Returns the state of each sink in the outbox where it is worst.
    pub(crate) fn sink_states(&self) -> BTreeMap<&str, SinkState> {
        let mut states = BTreeMap::from_iter(self.unbound.iter().map(|it| (&*it.sink, it.state)));
        for sink in &self.sinks {
            let state = states.entry(&*sink.status.sink).or_insert(sink.state);
            *state = sink.state.max(*state);
        }
        states
    }

    /// Returns `true` if no sink is served, because there is no relay that could.
    pub(crate) fn is_stopped(&self) -> bool {
        self.issues.iter().any(|it| it.kind == IssueKind::NoRelay)
            && self.sinks.iter().all(|it| !it.status.is_served)
    }

    /// Counts the errors and warnings: `1 error and 2 warnings`. Empty if there are none.
    pub(crate) fn tally(&self) -> String {
        let counts = [Severity::Error, Severity::Warning].map(|severity| {
            let issues = self.issues.iter().filter(|it| it.severity == severity);
            let count = issues.count();
            (count > 0).then(|| plural(count, &severity.to_string()))
        });
        Vec::from_iter(counts.into_iter().flatten()).join(" and ")
    }

    fn describe_worst(&self) -> String {
        if self.is_stopped() {
            return "Nothing is being delivered.".into();
        }
        let is_all = |kinds: &[IssueKind]| {
            let mut issues = self.issues.iter();
            issues.all(|it| it.severity == Severity::Note || kinds.contains(&it.kind))
        };
        if is_all(&[IssueKind::Rebalancing]) {
            return "Relays are starting or rebalancing.".into();
        }
        if is_all(&[IssueKind::NoOutbox, IssueKind::Rebalancing]) {
            return "There is no outbox yet.".into();
        }
        let mut states = self.sink_states();
        states.retain(|_, state| *state != SinkState::Healthy);
        let ranked = states
            .values()
            .max_by_key(|it| (**it == SinkState::Down, **it));
        let Some(&worst) = ranked else {
            // The issues are sorted, and there is one at least.
            let subject = self.issues.first().map_or("", |it| &it.subject);
            return format!("Attention is needed for {subject}.");
        };
        let names: Vec<_> = states
            .keys()
            .filter(|name| states[*name] == worst)
            .collect();
        let subject = match names[..] {
            [name] => format!("Sink {name} is"),
            _ => format!("{} sinks are", names.len()),
        };
        match states.len() - names.len() {
            0 => format!("{subject} {worst}."),
            others => {
                let others = counted(others, "more needs", "more need");
                format!("{subject} {worst}, and {others} attention.")
            }
        }
    }
}
