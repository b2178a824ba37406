//! Checks a receiver's log against the commit order. It never sees a sequence number.

use std::collections::{HashMap, HashSet};

/// A committed row.
pub struct Commit {
    pub row: String,
    pub key: String,
}

/// Which repeated deliveries are acceptable.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Repeats {
    /// Only the latest row of a key: 1, 2, 2, 3, but not 1, 2, 1.
    Latest,
    /// Only this many of the latest rows of a key: with 2, also 1, 2, 1, but not 1, 2, 3, 1.
    Run(usize),
    /// Any row. A request that outlives its sender's lease or timeout can arrive late.
    Any,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Violation {
    /// Committed, but never delivered.
    Missing(String),
    /// Delivered, but never committed.
    Phantom(String),
    /// First delivered before `earlier`, a row of the same key that was committed before it.
    Overtake { row: String, earlier: String },
    /// Delivered again after more later rows of its key than [`Repeats`] allows.
    LateRepeat(String),
}

/// The progress of one key.
#[derive(Default)]
struct Key<'a> {
    /// In commit order.
    rows: Vec<&'a str>,
    /// The highest position in `rows` that has been delivered.
    latest: usize,
    /// The lowest position in `rows` that may be undelivered.
    head: usize,
}

/// Returns the violations in `log`, which lists row ids in arrival order.
pub fn check(commits: &[Commit], log: &[String], repeats: Repeats) -> Vec<Violation> {
    let mut keys: HashMap<&str, Key> = HashMap::new();
    let mut positions = HashMap::new();
    for commit in commits {
        let rows = &mut keys.entry(&commit.key).or_default().rows;
        positions.insert(commit.row.as_str(), (commit.key.as_str(), rows.len()));
        rows.push(&commit.row);
    }

    let repeatable = match repeats {
        Repeats::Latest => 1,
        Repeats::Run(limit) => limit,
        Repeats::Any => usize::MAX,
    };
    let mut delivered: HashSet<&str> = HashSet::new();
    let mut violations = Vec::new();
    for row in log {
        let Some(&(key, position)) = positions.get(row.as_str()) else {
            violations.push(Violation::Phantom(row.clone()));
            continue;
        };
        let key = keys.entry(key).or_default();
        if delivered.insert(row) {
            while key.head < position && delivered.contains(key.rows[key.head]) {
                key.head += 1;
            }
            if key.head < position {
                let (row, earlier) = (row.clone(), key.rows[key.head].to_owned());
                violations.push(Violation::Overtake { row, earlier });
            }
        } else if key.latest - position >= repeatable {
            violations.push(Violation::LateRepeat(row.clone()));
        }
        key.latest = key.latest.max(position);
    }

    let rows = commits.iter().map(|commit| &commit.row);
    let missing = rows.filter(|row| !delivered.contains(row.as_str()));
    violations.extend(missing.cloned().map(Violation::Missing));
    violations
}

mod tests {
    use super::*;

    /// Checks `log` against the commits `a1 b1 a2 a3`, whose key is their letter.
    fn judge(log: &str, repeats: Repeats) -> Vec<Violation> {
        let commits = ["a1", "b1", "a2", "a3"].map(|row| Commit {
            row: row.to_owned(),
            key: row[..1].to_owned(),
        });
        let log: Vec<String> = log.split(' ').map(str::to_owned).collect();
        check(&commits, &log, repeats)
    }

    #[test]
    fn accepts_interleaved_keys_and_repeats_of_the_latest_row() {
        assert_eq!(judge("a1 a2 b1 a2 a3 b1", Repeats::Latest), []);
    }

    #[test]
    fn detects_overtake() {
        let (row, earlier) = ("a3".to_owned(), "a2".to_owned());
        let expected = [Violation::Overtake { row, earlier }];
        assert_eq!(judge("b1 a1 a3 a2 a3", Repeats::Any), expected);
    }

    #[test]
    fn detects_late_repeat_only_if_forbidden() {
        let log = "b1 a1 a2 a1 a3";
        let expected = [Violation::LateRepeat("a1".into())];
        assert_eq!(judge(log, Repeats::Latest), expected);
        assert_eq!(judge(log, Repeats::Any), []);
    }

    #[test]
    fn detects_repeat_of_more_than_a_run() {
        let log = "b1 a1 a2 a3 a1 a2 a3";
        let expected = [Violation::LateRepeat("a1".into())];
        assert_eq!(judge(log, Repeats::Run(2)), expected);
        assert_eq!(judge(log, Repeats::Run(3)), []);
    }

    #[test]
    fn detects_stranded_row() {
        let expected = [Violation::Missing("a3".into())];
        assert_eq!(judge("a1 a2 b1", Repeats::Any), expected);
    }

    #[test]
    fn detects_uncommitted_row() {
        let expected = [Violation::Phantom("c1".into())];
        assert_eq!(judge("a1 a2 c1 a3 b1", Repeats::Any), expected);
    }
}
