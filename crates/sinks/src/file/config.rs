//! The keys of a `[[sink]]` table with `kind = "file"`.

use std::{
    fs::{self, OpenOptions},
    io,
    path::Path,
    sync::Arc,
};

use async_trait::async_trait;
use serde::Deserialize;
use serde_json::{Value, json};
use toa_outbox_core::{
    error::Result,
    model::issue::IssueKind,
    routing::format::Format,
    settings::de,
    sink::{DynSink, findings::Finding},
};

use super::{JsonLines, directory};
use crate::{
    common::content::Content,
    config::{Check, Context, Table, Target},
};

const DEFAULT_MAX_FILES: u32 = 5;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct FileTable {
    path: String,
    #[serde(rename = "<content>")]
    content: Content,
    #[serde(deserialize_with = "de::size")]
    max_size: Option<u64>,
    #[serde(deserialize_with = "de::positive")]
    max_files: Option<u32>,
    #[serde(skip)]
    format: Format,
}

impl Table for FileTable {
    const KIND: &'static str = "file";

    fn build(mut self, context: &Context<'_>) -> Result<Box<dyn Target>> {
        let section = context.section;
        section.require("path", &self.path)?;
        if self.path.contains('{') {
            let problem = "a path cannot be a template; declare one sink per file, and select its \
                           events with `events` or `filter`";
            return Err(section.error("path", problem));
        }

        self.content.apply(section, &mut self.format)?;
        Ok(Box::new(self))
    }
}

#[async_trait]
impl Target for FileTable {
    fn summary(&self) -> Value {
        json!({ "to": self.path })
    }

    fn format(&self) -> Format {
        self.format.clone()
    }

    fn start(&self) -> Result<Arc<dyn DynSink>> {
        let mut file = JsonLines::new(&self.path);
        if let Some(max_size) = self.max_size {
            file = file.rotate(
                max_size,
                self.max_files.unwrap_or(DEFAULT_MAX_FILES) as usize,
            );
        }
        file.format = self.format.clone();
        Ok(Arc::new(file))
    }

    async fn check(&self, check: &Check<'_>) -> Result<Vec<Finding>> {
        let Err(error) = check_path(self.path.as_ref()) else {
            return Ok(Vec::new());
        };
        Ok(vec![Finding::error(
            IssueKind::File,
            format!("sink {}", check.sink),
            format!("cannot open {}: {error}", self.path),
            "create the directory and make it writable for the relay's user",
        )])
    }
}

/// Neither creates nor locks the file. A running relay reports those failures as health issues.
fn check_path(path: &Path) -> io::Result<()> {
    match OpenOptions::new().append(true).open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            fs::read_dir(directory(path)).map(drop)
        }
        result => result.map(drop),
    }
}
