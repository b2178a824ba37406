//! Summarizes samples and reports them as a table and in `target/bench/report.json`.

use std::{fs, path::Path, time::Duration};

use serde_json::{Value, json};

/// Target for the ratio of a result to its baseline, or for the result itself if it has none.
#[derive(Clone, Copy)]
pub enum Goal {
    AtLeast(f64),
    AtMost(f64),
}

/// Samples of one quantity, in the order they were taken.
#[derive(Clone, Default)]
pub struct Samples(Vec<f64>);

impl From<Vec<f64>> for Samples {
    fn from(samples: Vec<f64>) -> Self {
        Self(samples)
    }
}

impl Samples {
    fn sorted(&self) -> Vec<f64> {
        let mut sorted = self.0.clone();
        sorted.sort_by(f64::total_cmp);
        sorted
    }

    pub fn median(&self) -> f64 {
        let sorted = self.sorted();
        let middle = sorted.len() / 2;
        match sorted.len() {
            0 => f64::NAN,
            length if length % 2 == 1 => sorted[middle],
            _ => f64::midpoint(sorted[middle - 1], sorted[middle]),
        }
    }

    /// Returns a distribution-free confidence interval of about 95 % for the median.
    ///
    /// The number of samples below the true median is binomial, so the bounds are the k-th smallest
    /// and k-th largest samples. For nine samples they are the second and eighth (96.1 %), and for
    /// five the minimum and maximum (93.8 %). See W. J. Conover, Practical Nonparametric
    /// Statistics, section 3.2.
    pub fn interval(&self) -> (f64, f64) {
        let sorted = self.sorted();
        let count = sorted.len();
        let Some(last) = count.checked_sub(1) else {
            return (f64::NAN, f64::NAN);
        };
        // `outside` is the probability that at most `below` samples are below the true median.
        let (mut below, mut term) = (0, 0.5_f64.powi(count as i32));
        let mut outside = term;
        while below < last / 2 {
            term *= (count - below) as f64 / (below + 1) as f64;
            if outside + term > 0.025 {
                break;
            }
            outside += term;
            below += 1;
        }
        (sorted[below], sorted[last - below])
    }

    fn min(&self) -> f64 {
        self.0.iter().copied().fold(f64::NAN, f64::min)
    }

    pub fn max(&self) -> f64 {
        self.0.iter().copied().fold(f64::NAN, f64::max)
    }

    fn json(&self) -> Value {
        json!({ "median": self.median(), "min": self.min(), "max": self.max(), "samples": self.0 })
    }
}

/// One row of the table.
pub struct Metric {
    pub name: String,
    pub unit: &'static str,
    pub ours: Samples,
    pub baseline: Samples,
    /// `ours / baseline` for each pair.
    pub ratio: Samples,
    pub goal: Option<Goal>,
    /// Extra lines printed below the row.
    pub notes: Vec<String>,
}

impl Metric {
    /// Builds a metric from `(ours, baseline)` pairs.
    pub fn from_pairs(name: impl Into<String>, unit: &'static str, pairs: &[(f64, f64)]) -> Self {
        let column = |get: fn(&(f64, f64)) -> f64| pairs.iter().map(get).collect::<Vec<_>>().into();
        Self {
            name: name.into(),
            unit,
            ours: column(|pair| pair.0),
            baseline: column(|pair| pair.1),
            ratio: column(|pair| pair.0 / pair.1),
            goal: None,
            notes: Vec::new(),
        }
    }

    /// Builds a metric that has no baseline.
    pub fn from_samples(name: impl Into<String>, unit: &'static str, ours: Vec<f64>) -> Self {
        Self {
            ours: ours.into(),
            ..Self::from_pairs(name, unit, &[])
        }
    }

    pub fn goal(mut self, goal: impl Into<Option<Goal>>) -> Self {
        self.goal = goal.into();
        self
    }

    pub fn note(mut self, note: impl Into<String>) -> Self {
        self.notes.push(note.into());
        self
    }

    /// Formats this metric as a note. Its baseline must be the bare servers performing `work`.
    pub fn limit_note(&self, work: &str) -> String {
        let (rate, ratio) = (self.baseline.median(), self.ratio.median());
        let (low, high) = self.ratio.interval();
        format!(
            "machine limit for {work}: {rate:.0} {}; ratio to the limit {ratio:.2} ({low:.2}–{high:.2})",
            self.unit
        )
    }

    /// Returns whether the median satisfies the goal, if there is one.
    fn meets_goal(&self) -> Option<bool> {
        let value = if self.ratio.0.is_empty() {
            self.ours.median()
        } else {
            self.ratio.median()
        };
        self.goal.map(|goal| match goal {
            Goal::AtLeast(goal) => value >= goal,
            Goal::AtMost(goal) => value <= goal,
        })
    }

    pub fn print(&self) {
        let format_number = |value: f64| match value {
            value if value.is_nan() => "–".to_owned(),
            value if value < 100.0 => format!("{value:.2}"),
            value => format!("{value:.0}"),
        };
        let ratio = self.ratio.median();
        let (low, high) = self.ratio.interval();
        let spread = if ratio.is_nan() {
            String::new()
        } else {
            format!("{low:.2}–{high:.2}")
        };
        let goal = self.goal.map_or_else(String::new, |goal| match goal {
            Goal::AtLeast(goal) => format!("≥ {goal}"),
            Goal::AtMost(goal) => format!("≤ {goal}"),
        });
        let reached = match self.meets_goal() {
            None => "",
            Some(true) => "yes",
            Some(false) => "no",
        };
        println!(
            "{:<32} {:>9} {:>9} {:>7} {:>12} {:>7} {:<4} {}",
            self.name,
            format_number(self.ours.median()),
            format_number(self.baseline.median()),
            format_number(ratio),
            spread,
            goal,
            reached,
            self.unit,
        );
        for note in &self.notes {
            println!("    {note}");
        }
    }

    fn json(&self) -> Value {
        let (low, high) = self.ratio.interval();
        json!({
            "name": self.name,
            "unit": self.unit,
            "ours": self.ours.json(),
            "baseline": self.baseline.json(),
            "ratio": self.ratio.median(),
            "spread": [low, high],
            "goal": self.goal.map(|goal| match goal {
                Goal::AtLeast(goal) => json!({ "min": goal }),
                Goal::AtMost(goal) => json!({ "max": goal }),
            }),
            "meets_goal": self.meets_goal(),
            "notes": self.notes,
        })
    }
}

pub fn print_header() {
    println!(
        "{:<32} {:>9} {:>9} {:>7} {:>12} {:>7} {:<4} unit",
        "name", "ours", "baseline", "ratio", "interval", "goal", "met"
    );
}

/// Writes `metrics` to `target/bench/report.json` and returns the path.
pub fn write(metrics: &[Metric]) -> String {
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("bench");
    fs::create_dir_all(&dir).expect("failed to create the report directory");
    let path = dir.join("report.json");
    let metrics: Vec<Value> = metrics.iter().map(Metric::json).collect();
    let text = serde_json::to_string_pretty(&metrics).expect("metrics are serializable");
    fs::write(&path, text).expect("failed to write the report");
    path.display().to_string()
}

/// Returns the median CPU time of each of `N` processes, in microseconds per row.
pub fn micros_per_row<const N: usize>(cpu: &[[Duration; N]], rows: usize) -> [f64; N] {
    std::array::from_fn(|index| {
        let samples = cpu.iter().map(|cpu| cpu[index].as_secs_f64() * 1e6);
        Samples(samples.map(|micros| micros / rows as f64).collect()).median()
    })
}
