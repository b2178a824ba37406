//! Writes text or JSON Lines to stdout. Unlike `println!`, does not panic on a closed pipe.
//!
//! Everything but [`Output::verbatim`] escapes control characters, because it may show row data.

use std::{
    fmt::Display,
    io::{self, IsTerminal, StdoutLock, Write},
    time::Duration,
};

use anstream::AutoStream;
use clap::builder::styling::{AnsiColor, Style};
use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;
use serde_json::Value;
use toa_outbox_core::{telemetry::log::Escaped, util::text::abbreviate};

/// Bounds the cells of [`Output::table`], which may show row data of any size. They set the width
/// of their column, and `format!` panics on one above 65,535.
const MAX_CELL_CHARS: usize = 4000;

/// A table column's heading and cell formatter.
pub(super) type Column<T> = (&'static str, fn(&T) -> String);

/// Locked stdout. Strips colors unless it is a terminal that supports them.
pub(super) struct Output {
    stream: AutoStream<StdoutLock<'static>>,
    pub(super) is_json: bool,
    ignore_broken_pipe: bool,
}

impl Output {
    pub(super) fn new(is_json: bool) -> Self {
        Self {
            stream: anstream::stdout().lock(),
            is_json,
            ignore_broken_pipe: false,
        }
    }

    /// Prints text, whatever `--json` says.
    pub(super) fn text() -> Self {
        let is_json = false;
        Self::new(is_json)
    }

    /// Ignores a closed pipe, for commands whose side effects or exit code still matter.
    pub(super) fn best_effort(is_json: bool) -> Self {
        Self {
            ignore_broken_pipe: true,
            ..Self::new(is_json)
        }
    }

    pub(super) fn line(&mut self, text: impl Display) -> io::Result<()> {
        self.verbatim(Escaped(text))
    }

    /// Prints a value as indented JSON, followed by `suffix`.
    pub(super) fn pretty(&mut self, value: &impl Display, suffix: &str) -> io::Result<()> {
        let text = format!("{value:#}{suffix}");
        text.lines().try_for_each(|line| self.line(line))
    }

    /// Prints tab-separated values.
    pub(super) fn fields(&mut self, fields: &[String]) -> io::Result<()> {
        let fields: Vec<_> = fields
            .iter()
            .map(|field| Escaped(field).to_string())
            .collect();
        self.verbatim(fields.join("\t"))
    }

    /// Like [`print`](Self::print), but the text starts with a colored label.
    pub(super) fn labeled(
        &mut self,
        document: &impl Serialize,
        (color, label): (AnsiColor, impl Display),
        text: impl Display,
    ) -> io::Result<()> {
        if self.is_json {
            return self.json(document);
        }

        let style = Style::new().fg_color(Some(color.into()));
        self.verbatim(format_args!("{style}{label}{style:#}: {}", Escaped(text)))
    }

    /// Prints text that this program has composed, such as a script. It may have several lines.
    pub(super) fn verbatim(&mut self, text: impl Display) -> io::Result<()> {
        // Stdout is line-buffered, so no flush is needed.
        match writeln!(self.stream, "{text}") {
            Err(error) if self.ignore_broken_pipe && error.kind() == io::ErrorKind::BrokenPipe => {
                Ok(())
            }
            result => result,
        }
    }

    pub(super) fn json(&mut self, value: &impl Serialize) -> io::Result<()> {
        let text = serde_json::to_string(value).map_err(io::Error::other)?;
        self.line(text)
    }

    pub(super) fn json_lines(&mut self, items: &[impl Serialize]) -> io::Result<()> {
        items.iter().try_for_each(|item| self.json(item))
    }

    /// Prints `document` in JSON mode, and `text` otherwise.
    pub(super) fn print(
        &mut self,
        document: &impl Serialize,
        text: impl Display,
    ) -> io::Result<()> {
        if self.is_json {
            self.json(document)
        } else {
            self.line(text)
        }
    }

    /// Prints the headings for [`row`](Self::row), but only in text mode on a terminal.
    pub(super) fn header<T>(&mut self, columns: &[Column<T>], widths: &[usize]) -> io::Result<()> {
        if self.is_json || !is_terminal() {
            Ok(())
        } else {
            self.line(align(&names(columns), widths))
        }
    }

    /// Prints a streamed row: as JSON, aligned on a terminal, or tab-separated otherwise.
    pub(super) fn row<T: Serialize>(
        &mut self,
        item: &T,
        columns: &[Column<T>],
        widths: &[usize],
    ) -> io::Result<()> {
        if self.is_json {
            self.json(item)
        } else if is_terminal() {
            self.line(align(&cells(item, columns), widths))
        } else {
            self.fields(&cells(item, columns))
        }
    }

    /// Prints headings and `items`, with each column as wide as its widest cell.
    pub(super) fn table<'a, T: 'a>(
        &mut self,
        columns: &[Column<T>],
        items: impl IntoIterator<Item = &'a T>,
    ) -> io::Result<()> {
        let bound = |cell: &String| abbreviate(cell, MAX_CELL_CHARS).into_owned();
        let rows = items
            .into_iter()
            .map(|item| cells(item, columns).iter().map(bound).collect());
        let lines: Vec<Vec<String>> = [names(columns)].into_iter().chain(rows).collect();

        let width = |column: usize| {
            lines
                .iter()
                .map(|line| line[column].chars().count())
                .max()
                .unwrap_or_default()
        };
        let widths: Vec<usize> = (0..columns.len()).map(width).collect();

        for line in &lines {
            self.line(align(line, &widths))?;
        }
        Ok(())
    }
}

fn names<T>(columns: &[Column<T>]) -> Vec<String> {
    columns.iter().map(|(name, _)| (*name).to_owned()).collect()
}

fn cells<T>(item: &T, columns: &[Column<T>]) -> Vec<String> {
    columns
        .iter()
        .map(|(_, cell)| Escaped(cell(item)).to_string())
        .collect()
}

const TICK_INTERVAL: Duration = Duration::from_millis(200);

/// Creates a progress bar, drawn only on a terminal. A `total` of zero means unknown.
pub(super) fn progress_bar(total: u64, unit: &str) -> ProgressBar {
    let total_suffix = if total > 0 { " of {len}" } else { "" };
    let template =
        format!("{{spinner}} {{pos}}{total_suffix} {unit}, {{per_sec:0}}, {{elapsed}} {{msg}}");
    let style =
        ProgressStyle::with_template(&template).unwrap_or_else(|_| ProgressStyle::default_bar());

    let bar = ProgressBar::new(total).with_style(style);

    bar.enable_steady_tick(TICK_INTERVAL);
    bar
}

fn align(cells: &[String], widths: &[usize]) -> String {
    let cells: Vec<String> = cells
        .iter()
        .zip(widths)
        .map(|(cell, &width)| format!("{cell:<width$}"))
        .collect();
    cells.join("  ").trim_end().to_owned()
}

fn is_terminal() -> bool {
    io::stdout().is_terminal()
}

pub(super) fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".into(), |value| value.to_string())
}

/// Formats a count, with a `+` suffix if it is a lower bound.
pub(super) fn format_count(count: u64, truncated: bool) -> String {
    let suffix = if truncated { "+" } else { "" };
    format!("{count}{suffix}")
}

/// Formats a value without quotes or brackets. Null and empty values become a dash.
pub(super) fn format_plain(value: &Value) -> String {
    match value {
        Value::Null => "-".to_owned(),
        Value::String(text) => text.clone(),
        Value::Array(values) if values.is_empty() => "-".to_owned(),
        Value::Array(values) => values
            .iter()
            .map(format_plain)
            .collect::<Vec<_>>()
            .join(" "),
        Value::Object(fields) if fields.is_empty() => "-".to_owned(),
        Value::Object(fields) => fields
            .iter()
            .map(|(name, value)| (name, format_plain(value)))
            .filter(|(_, text)| text != "-")
            .map(|(name, text)| format!("{name}: {text}"))
            .collect::<Vec<_>>()
            .join(", "),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cells_are_padded_to_column_width() {
        let cells = ["ü", "5", ""].map(str::to_owned);
        assert_eq!(align(&cells, &[3, 2, 4]), "ü    5");
        assert_eq!(align(&cells, &[0, 0, 0]), "ü  5");
    }
}
