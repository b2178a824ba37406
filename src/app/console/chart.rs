//! Server-rendered SVG charts.

use maud::{Markup, html};

use super::view::relative_time;
use crate::admin::history::MinuteStats;

const WIDTH: usize = 600;
const HEIGHT: f64 = 80.0;

/// Renders one bar per minute, with a tooltip. Minutes without a value leave a gap.
pub(super) fn bars(
    title: &str,
    minutes: &[MinuteStats],
    value: impl Fn(&MinuteStats) -> Option<f64>,
    format_value: impl Fn(f64) -> String,
) -> Markup {
    let values = || minutes.iter().filter_map(&value);
    let max = values().fold(0.0, f64::max);
    let width = WIDTH as f64 / minutes.len().max(1) as f64;
    let height = |value: f64| {
        if value > 0.0 {
            // Keep small nonzero values visible.
            (value / max * HEIGHT).max(1.0)
        } else {
            0.0
        }
    };
    let last = values()
        .next_back()
        .map_or_else(|| "-".into(), &format_value);
    let summary = format!("{title}: latest {last}, peak {}", format_value(max));
    html! {
        figure.chart {
            figcaption { (title) strong { (last) } }
            svg viewBox={ "0 0 " (WIDTH) " " (HEIGHT) } preserveAspectRatio="none" role="img" aria-label=(summary) {
                @for (index, minute) in minutes.iter().enumerate() {
                    @if let Some(value) = value(minute) {
                        rect x={ (index as f64 * width) } y=(HEIGHT - height(value)) width=(width - 2.0) height=(height(value)) {
                            title { (format_value(value)) ", " (minute.at) }
                        }
                    }
                }
            }
            p.scale {
                @if let Some(first) = minutes.first() { span { (relative_time(first.at)) } }
                span { "peak " (format_value(max)) }
            }
        }
    }
}
