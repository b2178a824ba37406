//! Counts finished rows over time.

use std::{
    sync::{Arc, Mutex},
    time::Instant,
};

/// Samples of a cumulative row count. Clones share the samples.
#[derive(Clone, Default)]
pub struct Progress(Arc<Mutex<Vec<(Instant, usize)>>>);

impl Progress {
    /// Records that `rows` more rows are done.
    pub fn add(&self, rows: usize) {
        let mut samples = self.0.lock().unwrap();
        let total = samples.last().map_or(0, |(_, total)| *total) + rows;
        samples.push((Instant::now(), total));
    }

    pub fn total(&self) -> usize {
        self.0.lock().unwrap().last().map_or(0, |(_, total)| *total)
    }

    /// Returns when the total reached `rows`, and its value then.
    pub fn reached(&self, rows: usize) -> Option<(Instant, usize)> {
        let samples = self.0.lock().unwrap();
        samples.iter().copied().find(|(_, total)| *total >= rows)
    }

    /// Returns rows per second between 10 % and 90 % of `rows`, which excludes startup and the
    /// final batch. Returns NaN if one batch spans both.
    pub fn rate(&self, rows: usize) -> f64 {
        let at = |tenths: usize| self.reached(rows * tenths / 10).expect("a finished drain");
        let ((start, first), (end, last)) = (at(1), at(9));
        (last - first) as f64 / (end - start).as_secs_f64()
    }
}
