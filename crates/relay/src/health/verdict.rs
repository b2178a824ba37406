//! The one-sentence summary of a [`Report`].

use std::collections::BTreeMap;

use toa_outbox_core::{
    model::issue::{IssueKind, Severity, SinkState},
    util::text::counted,
};

use super::Report;

/// Whether events are being delivered and, if not, what is worst.
pub struct Verdict {
    /// `None` if nothing needs attention. An error if a sink is down, too.
    pub severity: Option<Severity>,
    pub text: String,
}

impl Report {
    pub fn verdict(&self) -> Verdict {
        let worst = self.issues.iter().map(|issue| issue.urgency().0).max();
        let severity = worst.filter(|&severity| severity > Severity::Note);

        let sinks = self.sink_states().len();
        let text = if severity.is_some() {
            self.describe_worst()
        } else if self.sinks.is_empty() {
            "No issues found. No outbox has a sink yet.".into()
        } else if sinks == 1 {
            "No issues found. The sink is healthy.".into()
        } else if self.unbound.is_empty() {
            format!("No issues found. All {sinks} sinks are healthy.")
        } else {
            "No issues found.".into()
        };
        Verdict { severity, text }
    }

    /// Returns the state of each sink in the outbox where it is worst.
    pub fn sink_states(&self) -> BTreeMap<&str, SinkState> {
        let mut states: BTreeMap<_, _> = self
            .unbound
            .iter()
            .map(|unbound| (&*unbound.sink, unbound.state))
            .collect();
        for sink in &self.sinks {
            let state = states.entry(&*sink.status.sink).or_insert(sink.state);
            *state = sink.state.max(*state);
        }
        states
    }

    /// Returns `true` if no sink is served, because there is no relay that could.
    pub(crate) fn is_stopped(&self) -> bool {
        self.issues
            .iter()
            .any(|issue| issue.kind == IssueKind::NoRelay)
            && self.sinks.iter().all(|sink| !sink.status.is_served)
    }

    /// Summarizes a report that has a warning or an error.
    fn describe_worst(&self) -> String {
        let lacks_only_outbox = self
            .issues
            .iter()
            .all(|issue| issue.severity == Severity::Note || issue.kind == IssueKind::NoOutbox);

        if self.is_stopped() {
            "Nothing is being delivered.".into()
        } else if lacks_only_outbox {
            "There is no outbox yet.".into()
        } else {
            self.describe_worst_sinks()
        }
    }

    /// Names the sinks in the worst state, or the subject of the worst issue if all are healthy.
    fn describe_worst_sinks(&self) -> String {
        let mut states = self.sink_states();
        states.retain(|_, state| *state != SinkState::Healthy);

        // `Paused` is the greatest `SinkState`, but a sink that is down is more urgent.
        let worst = states
            .values()
            .copied()
            .max_by_key(|&state| (state == SinkState::Down, state));
        let Some(worst) = worst else {
            let subject = self.issues.first().map_or("", |issue| &issue.subject);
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
