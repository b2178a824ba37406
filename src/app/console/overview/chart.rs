//! Bar charts of each sink's throughput, failures and lag.
//!
//! The bars are SVG that stretches to the available width. The axis labels are HTML, so that they
//! keep their size on any screen.

use std::sync::Arc;

use maud::{Markup, html};
use toa_outbox_core::{
    error::Result,
    model::stats::{Counts, MINUTE_MS},
    util::clock::format_millis,
};
use toa_outbox_relay::admin::stats::{LastHour, SinkStats};

use crate::app::console::view::{empty_state, format_number};

/// The width of one minute and the height of the plot, in SVG user units.
const STEP: usize = 10;
const HEIGHT: f64 = 100.0;

/// Keeps small nonzero values visible.
const MIN_BAR_HEIGHT: f64 = 2.0;

/// The shortest period that the charts show.
const MIN_MINUTES: usize = 5;

/// Renders the charts of all sinks, over the period that has data. An error replaces only the
/// charts, not the page.
pub(super) fn render_charts(hour: &Result<Arc<LastHour>>) -> Markup {
    let hour = match hour {
        Ok(hour) => hour,
        Err(error) => return html! { p.error { "The charts are unavailable: " (error) } },
    };
    let minutes = hour.active_minutes().max(MIN_MINUTES);

    html! {
        @if hour.sinks.is_empty() {
            (empty_state("No instance has reported a delivery in the last hour."))
        } @else {
            h2 { "Last " (minutes) " minutes" }
        }
        @for (sink, stats) in &hour.sinks {
            section.charts data-sink=(sink) {
                h3 { (sink) }
                @for series in [Series::Delivered, Series::Failed, Series::Lag] {
                    (chart(sink, stats, series, minutes))
                }
            }
        }
    }
}

#[derive(Clone, Copy)]
enum Series {
    Delivered,
    Failed,
    Lag,
}

impl Series {
    fn value(self, counts: &Counts) -> i64 {
        match self {
            Self::Delivered => counts.delivered,
            Self::Failed => counts.failed,
            Self::Lag => counts.lag_millis,
        }
    }

    fn format(self, value: i64) -> String {
        match (self, value) {
            (Self::Lag, ..1000) => format!("{value} ms"),
            (Self::Lag, ..60_000) => format!("{:.1} s", value as f64 / 1000.0),
            (Self::Lag, _) => format_millis(value),
            _ => format_number(value.unsigned_abs()),
        }
    }

    /// Returns the units of the vertical axis, as size and label suffix, smallest first.
    fn units(self) -> &'static [(i64, &'static str)] {
        match self {
            Self::Delivered | Self::Failed => &[(1, ""), (1000, "k"), (1_000_000, "M")],
            Self::Lag => &[
                (1, " ms"),
                (1000, " s"),
                (MINUTE_MS, " min"),
                (60 * MINUTE_MS, " h"),
                (24 * 60 * MINUTE_MS, " d"),
            ],
        }
    }
}

/// A vertical axis with ticks at zero, one step and two steps.
struct Axis {
    /// In multiples of `unit`.
    step: i64,
    unit: i64,
    suffix: &'static str,
}

impl Axis {
    /// Returns the shortest axis with a round step that reaches `peak`.
    fn new(series: Series, peak: i64) -> Self {
        let units = series.units();
        let largest = units.iter().rfind(|(unit, _)| peak > *unit);
        let (unit, suffix) = *largest.unwrap_or(&units[0]);

        let step = (0..16)
            .flat_map(|exponent| [1_i64, 2, 5].map(|digit| digit * 10_i64.pow(exponent)))
            .find(|step| step.saturating_mul(2 * unit) >= peak);

        Self {
            step: step.unwrap_or(i64::MAX / 2),
            unit,
            suffix,
        }
    }

    /// Returns the labels from top to bottom.
    fn labels(&self) -> [String; 3] {
        let label = |value: i64| format!("{value}{}", self.suffix);
        [label(2 * self.step), label(self.step), "0".to_owned()]
    }

    fn bar_height(&self, value: i64) -> f64 {
        let top = 2.0 * self.step as f64 * self.unit as f64;
        (value as f64 / top * HEIGHT).max(MIN_BAR_HEIGHT)
    }
}

/// Renders one `series` of a sink as a bar for each of the last `minutes`.
fn chart(sink: &str, stats: &SinkStats, series: Series, minutes: usize) -> Markup {
    let (class, title, total_name) = match series {
        Series::Delivered => ("delivered", "Deliveries per minute", "total"),
        Series::Failed => ("failed", "Failed attempts per minute", "total"),
        Series::Lag => ("lag", "Maximum lag", "peak"),
    };

    // `stats.minutes` has one entry per minute of the last hour, oldest first. The caller picks
    // `minutes` to leave out the period before there was any data.
    let shown = &stats.minutes[stats.minutes.len() - minutes..];
    let values: Vec<i64> = shown.iter().map(|counts| series.value(counts)).collect();
    let peak = values.iter().copied().max().unwrap_or(0);
    let axis = Axis::new(series, peak);
    let width = values.len() * STEP;

    let summary = format!(
        "{title} of {sink} in the last {minutes} minutes: at most {}, and {} in the current minute",
        series.format(peak),
        series.format(values.last().copied().unwrap_or(0)),
    );

    html! {
        figure class={ "chart " (class) } {
            figcaption {
                span { (title) }
                span { (total_name) " " strong { (series.format(series.value(&stats.total))) } }
            }
            div.y-axis aria-hidden="true" {
                @for text in axis.labels() { span { (text) } }
            }
            svg viewBox={ "0 0 " (width) " " (HEIGHT) } preserveAspectRatio="none" role="img" aria-label=(summary) {
                @for y in [0.0, HEIGHT / 2.0, HEIGHT] {
                    line x1="0" x2=(width) y1=(y) y2=(y) {}
                }
                (bars(series, &values, &axis))
            }
            div.x-axis aria-hidden="true" {
                span { (minutes) " min ago" }
                span { "now" }
            }
        }
    }
}

/// Renders a bar with a tooltip for each nonzero value. The last value is the current minute.
fn bars(series: Series, values: &[i64], axis: &Axis) -> Markup {
    html! {
        @for (index, &value) in values.iter().enumerate() {
            @if value > 0 {
                @let height = axis.bar_height(value);
                rect x=(index * STEP + 1) y=(format!("{:.1}", HEIGHT - height)) width=(STEP - 2) height=(format!("{height:.1}")) {
                    title { (series.format(value)) ", " (format_age(values.len() - 1 - index)) }
                }
            }
        }
    }
}

fn format_age(minutes: usize) -> String {
    match minutes {
        0 => "this minute so far".to_owned(),
        minutes => format!("{minutes} min ago"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn axis_has_round_labels_with_units() {
        let labels = |series, peak| Axis::new(series, peak).labels();
        assert_eq!(labels(Series::Failed, 0), ["2", "1", "0"]);
        assert_eq!(labels(Series::Delivered, 1000), ["1000", "500", "0"]);
        assert_eq!(labels(Series::Delivered, 61_000), ["100k", "50k", "0"]);
        assert_eq!(labels(Series::Lag, 35), ["40 ms", "20 ms", "0"]);
        assert_eq!(labels(Series::Lag, 7 * MINUTE_MS), ["10 min", "5 min", "0"]);
    }

    #[test]
    fn bars_are_visible_and_fit_the_plot() {
        for series in [Series::Delivered, Series::Lag] {
            for peak in [1, 3, 1001, 59_999, 86_400_001, 1 << 50] {
                let axis = Axis::new(series, peak);
                assert!((39.0..=HEIGHT).contains(&axis.bar_height(peak)), "{peak}");
                assert!(axis.bar_height(1) >= MIN_BAR_HEIGHT);
            }
        }
    }
}
