//! The order that a store promises to commit and audit sinks.

use std::collections::HashMap;

use bson::DateTime;
use test_support::ledger::CommittedRow;

use crate::storm::receivers::Arrival;

/// A row must arrive after every row whose `Commit` precedes its `Insert`.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    Insert,
    Commit,
}

/// The committed rows and the constraints on their order.
pub struct Commits {
    pub rows: Vec<String>,
    /// In chronological order, with indexes into `rows`.
    steps: Vec<(Step, usize)>,
}

impl Commits {
    /// MongoDB's promise: all rows arrive in commit order.
    pub fn total(rows: Vec<String>) -> Self {
        let steps = (0..rows.len()).flat_map(|row| [(Step::Insert, row), (Step::Commit, row)]);
        Self {
            steps: steps.collect(),
            rows,
        }
    }

    /// The promise of SQL stores: a row committed before another was inserted arrives first.
    pub fn partial(rows: Vec<CommittedRow>) -> Self {
        let mut steps = Vec::new();
        for (index, row) in rows.iter().enumerate() {
            steps.push((row.started_at, (Step::Insert, index)));
            steps.extend(row.acked_at.map(|at| (at, (Step::Commit, index))));
        }
        steps.sort();
        Self {
            rows: rows.into_iter().map(|row| row.row).collect(),
            steps: steps.into_iter().map(|(_, step)| step).collect(),
        }
    }

    /// Returns the arrivals that came too early. `first` returns the line number and arrival of a
    /// row's first delivery, or `None` if the row is exempt.
    pub fn overtakes<'a>(
        &self,
        first: impl Fn(&str) -> Option<(usize, &'a Arrival)>,
    ) -> Vec<&'a Arrival> {
        // The last line seen in each file, and a lower bound on the next row's arrival time.
        let mut last: HashMap<Option<usize>, usize> = HashMap::new();
        let mut earliest = DateTime::MIN;
        let mut overtakes = Vec::new();
        for (step, row) in &self.steps {
            let Some((line, arrival)) = first(&self.rows[*row]) else {
                continue;
            };
            let last = last.entry(arrival.file).or_default();
            if *step == Step::Commit {
                *last = line.max(*last);
                earliest = earliest.max(arrival.earliest);
            } else if line < *last || arrival.latest < earliest {
                overtakes.push(arrival);
            }
        }
        overtakes
    }
}

mod tests {
    use std::time::Duration;

    use tokio::time::Instant;

    use super::*;
    use crate::storm::receivers::LOG;

    /// Checks a file in which each character is a row, and returns the rows that came too early.
    fn judge(commits: &Commits, file: &str) -> String {
        let arrival = |row: char| Arrival {
            message: (LOG, row.to_string(), String::new()),
            earliest: DateTime::MIN,
            latest: DateTime::MAX,
            file: Some(0),
        };
        let arrivals: Vec<Arrival> = file.chars().map(arrival).collect();
        let overtakes = commits.overtakes(|row| file.find(row).map(|line| (line, &arrivals[line])));
        overtakes.iter().map(|it| it.message.1.as_str()).collect()
    }

    #[test]
    fn total_order_forbids_any_swap() {
        let commits = Commits::total(["a", "b", "c"].map(String::from).into());
        assert_eq!(judge(&commits, "abc"), "");
        assert_eq!(judge(&commits, "bac"), "b");
    }

    #[test]
    fn partial_order_lets_only_overlapping_transactions_swap() {
        let now = Instant::now();
        let rows = [("a", 0, 2), ("b", 1, 4), ("c", 3, 5)].map(|(row, start, ack)| CommittedRow {
            row: row.to_owned(),
            key: None,
            started_at: now + Duration::from_secs(start),
            acked_at: Some(now + Duration::from_secs(ack)),
        });
        let commits = Commits::partial(rows.into());
        assert_eq!(judge(&commits, "bac"), "");
        assert_eq!(judge(&commits, "acb"), "");
        assert_eq!(judge(&commits, "bca"), "c");
    }
}
