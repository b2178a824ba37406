//! Runs operator commands without a configuration file, and parses their JSON output.

use std::process::Stdio;

use serde_json::Value;
use tokio::{process::Command, time::timeout};

use crate::lifecycle::{config::is_copy, instance::TIMEOUT};

pub struct Cli {
    pub store: String,
}

impl Cli {
    /// Runs a command with space-separated arguments, which may be in single quotes. Returns its
    /// documents, or why it failed.
    pub async fn try_run(&self, args: &str) -> Result<Vec<Value>, String> {
        let mut command = Command::new(env!("CARGO_BIN_EXE_toa-outbox"));
        for (index, part) in args.split('\'').enumerate() {
            if index % 2 == 0 {
                command.args(part.split_whitespace());
            } else {
                command.arg(part);
            }
        }
        command.args(["--json", "--store", &self.store]);
        command.stdin(Stdio::null()).kill_on_drop(true);
        let Ok(output) = timeout(TIMEOUT, command.output()).await else {
            return Err(format!("`toa-outbox {args}` timed out"));
        };
        let output = output.unwrap();
        if !output.status.success() {
            let error = String::from_utf8_lossy(&output.stderr);
            return Err(format!("`toa-outbox {args}` failed: {}", error.trim()));
        }
        let documents = serde_json::Deserializer::from_slice(&output.stdout).into_iter();
        Ok(documents.map(Result::unwrap).collect())
    }

    pub async fn run(&self, args: &str) -> Vec<Value> {
        let result = self.try_run(args).await;
        result.unwrap_or_else(|error| panic!("{error}"))
    }

    /// Returns the lines of `status` that describe one sink of one outbox, except for copies.
    pub async fn sinks(&self) -> Vec<Value> {
        let mut lines = self.run("status").await;
        lines.retain(|line| line["isServed"].is_boolean() && !is_copy(text(line, "outbox")));
        lines
    }

    /// Returns the issues that `status` reports.
    pub async fn issues(&self) -> Vec<Value> {
        let lines = self.run("status").await.into_iter();
        lines
            .filter_map(|line| line.get("issue").cloned())
            .collect()
    }

    /// Returns the rows that match a filter of `list`, except for those of copies.
    pub async fn rows(&self, filter: &str) -> Vec<Value> {
        let mut rows = self.run(&format!("list {filter} --limit 0")).await;
        rows.retain(|row| !is_copy(text(row, "outbox")));
        rows
    }
}

pub fn text<'a>(document: &'a Value, field: &str) -> &'a str {
    let text = document[field].as_str();
    text.unwrap_or_else(|| panic!("the CLI printed no `{field}` in {document}"))
}

/// Returns the elements of an array field, or none if it is null.
pub fn entries<'a>(document: &'a Value, field: &str) -> impl Iterator<Item = &'a Value> + use<'a> {
    document[field].as_array().into_iter().flatten()
}
