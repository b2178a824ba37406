//! Summarizes samples and reports them as a table and in `target/bench/report.json`.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use serde_json::{Value, json};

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
    /// Other quantities from the same runs. Each name ends with its unit.
    pub figures: BTreeMap<&'static str, f64>,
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
            figures: BTreeMap::new(),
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

    /// Builds a metric from the samples of the binary under test, and those of `BASELINE` if set.
    pub fn from_sides(name: impl Into<String>, unit: &'static str, sides: &[Vec<f64>]) -> Self {
        let [ours, baseline] = sides else {
            return Self::from_samples(name, unit, sides[0].clone());
        };
        let pairs: Vec<_> = ours.iter().copied().zip(baseline.iter().copied()).collect();
        Self::from_pairs(name, unit, &pairs)
    }

    pub fn figures(mut self, figures: impl IntoIterator<Item = (&'static str, f64)>) -> Self {
        self.figures.extend(figures);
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
        println!(
            "{:<32} {:>9} {:>9} {:>7} {:>12} {}",
            self.name,
            format_number(self.ours.median()),
            format_number(self.baseline.median()),
            format_number(ratio),
            spread,
            self.unit,
        );
        let figures: Vec<String> = self
            .figures
            .iter()
            .map(|(name, &value)| format!("{name} {}", format_number(value)))
            .collect();
        if !figures.is_empty() {
            println!("    {}", figures.join(", "));
        }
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
            "figures": self.figures,
            "notes": self.notes,
        })
    }
}

pub fn print_header() {
    println!(
        "{:<32} {:>9} {:>9} {:>7} {:>12} unit",
        "name", "ours", "baseline", "ratio", "interval"
    );
}

/// Returns the path of a file in `target/bench`, and creates that directory.
pub fn output_path(name: &str) -> PathBuf {
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("bench");
    fs::create_dir_all(&dir).expect("failed to create the report directory");
    dir.join(name)
}

/// Writes `metrics` to `path` as JSON.
pub fn write(path: &Path, metrics: &[Metric]) {
    let metrics: Vec<Value> = metrics.iter().map(Metric::json).collect();
    let text = serde_json::to_string_pretty(&metrics).expect("metrics are serializable");
    fs::write(path, text).expect("failed to write the report");
}

/// Returns the median CPU time of each of `N` processes, in microseconds per row.
pub fn micros_per_row<const N: usize>(cpu: &[[Duration; N]], rows: usize) -> [f64; N] {
    std::array::from_fn(|index| {
        let samples = cpu.iter().map(|cpu| cpu[index].as_secs_f64() * 1e6);
        Samples(samples.map(|micros| micros / rows as f64).collect()).median()
    })
}
