//! Standard output: lines for people, or JSON, one document a line. Nobody reading on is an error, not a panic.

use std::{
    fmt::Display,
    io::{self, IsTerminal, StdoutLock, Write},
    time::Duration,
};

use anstream::AutoStream;
use clap::builder::styling::{AnsiColor, Style};
use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;

/// A column of a table: its name, and what one thing has there.
pub(super) type Column<T> = (&'static str, fn(&T) -> String);

/// Colours are taken out where there is no terminal, or it does not want them.
pub(super) struct Output {
    stream: AutoStream<StdoutLock<'static>>,
    pub(super) is_json: bool,
    /// Whether the command has more to do than to print, so that it goes on when nobody reads any more.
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

    /// Of a command that works or judges, whoever reads it.
    pub(super) fn best_effort(is_json: bool) -> Self {
        Self {
            ignore_broken_pipe: true,
            ..Self::new(is_json)
        }
    }

    pub(super) fn line(&mut self, text: impl Display) -> io::Result<()> {
        // Standard output is written line by line, so nothing is left to be flushed.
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

    /// One thing, as a document for programs or as text for people.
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

    /// The names of columns that [`row`](Self::row) fills, for people only.
    pub(super) fn header<T>(&mut self, columns: &[Column<T>], widths: &[usize]) -> io::Result<()> {
        if self.is_json || !is_terminal() {
            Ok(())
        } else {
            self.line(align(&names(columns), widths))
        }
    }

    /// One of many that are printed as they come: as a document, or in columns for people and between tabs for programs.
    pub(super) fn row<T: Serialize>(
        &mut self,
        item: &T,
        columns: &[Column<T>],
        widths: &[usize],
    ) -> io::Result<()> {
        match (self.is_json, is_terminal()) {
            (true, _) => self.json(item),
            (_, true) => self.line(align(&cells(item, columns), widths)),
            (_, false) => self.line(cells(item, columns).join("\t")),
        }
    }

    pub(super) fn table<'a, T: 'a>(
        &mut self,
        columns: &[Column<T>],
        items: impl IntoIterator<Item = &'a T>,
    ) -> io::Result<()> {
        let rows = items.into_iter().map(|item| cells(item, columns));
        let lines: Vec<Vec<String>> = [names(columns)].into_iter().chain(rows).collect();
        let width = |column: usize| {
            let cells = lines.iter().map(|line| line[column].chars().count());
            cells.max().unwrap_or_default()
        };
        let widths: Vec<usize> = (0..columns.len()).map(width).collect();
        let mut lines = lines.iter();
        lines.try_for_each(|line| self.line(align(line, &widths)))
    }
}

fn names<T>(columns: &[Column<T>]) -> Vec<String> {
    columns.iter().map(|(name, _)| (*name).to_owned()).collect()
}

fn cells<T>(item: &T, columns: &[Column<T>]) -> Vec<String> {
    columns.iter().map(|(_, cell)| cell(item)).collect()
}

/// How often a bar is drawn while nothing happens.
const TICK_INTERVAL: Duration = Duration::from_millis(200);

/// A bar over so many of something, drawn on a terminal only; zero: nobody knows how many.
pub(super) fn progress_bar(total: u64, unit: &str) -> ProgressBar {
    let total_suffix = if total > 0 { " of {len}" } else { "" };
    let style =
        format!("{{spinner}} {{pos}}{total_suffix} {unit}, {{per_sec}}, {{elapsed}} {{msg}}");
    let style = ProgressStyle::with_template(&style);
    let bar = ProgressBar::new(total);
    let bar = bar.with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
    bar.enable_steady_tick(TICK_INTERVAL);
    bar
}

/// Cells side by side, each at least as wide as its column.
fn align(cells: &[String], widths: &[usize]) -> String {
    let cells = cells.iter().zip(widths);
    let cells: Vec<String> = cells
        .map(|(cell, &width)| format!("{cell:<width$}"))
        .collect();
    cells.join("  ").trim_end().to_owned()
}

fn is_terminal() -> bool {
    io::stdout().is_terminal()
}

/// A value, or a dash where there is none.
pub(super) fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".into(), |value| value.to_string())
}

/// Text in a colour that means something.
pub(super) fn colored(color: AnsiColor, text: &str) -> String {
    let style = Style::new().fg_color(Some(color.into()));
    format!("{style}{text}{style:#}")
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
