//! The keys of a `[[sink]]` table with `kind = "file"`.

use std::{
    fs::{self, OpenOptions},
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use async_trait::async_trait;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{JsonLines, directory};
use crate::{
    error::Result,
    model::issue::IssueKind,
    routing::{encoding::Encoding, format::Format},
    settings::de,
    sink::{
        DynSink,
        config::{Check, Context, Finding, Headers, Table, Target},
    },
};

const DEFAULT_MAX_FILES: u32 = 5;

#[derive(Default, Deserialize)]
#[serde(default)]
pub(in crate::sink) struct FileTable {
    path: String,
    headers: Headers,
    #[serde(deserialize_with = "de::variant")]
    encoding: Option<Encoding>,
    #[serde(deserialize_with = "de::size")]
    max_size: Option<u64>,
    #[serde(deserialize_with = "de::positive")]
    max_files: Option<u32>,
}

struct File {
    path: PathBuf,
    /// Maximum file size in bytes, and the number of rotated files to keep.
    rotation: Option<(u64, usize)>,
    format: Format,
}

impl Table for FileTable {
    const KIND: &'static str = "file";

    fn build(self, context: &Context<'_>) -> Result<Box<dyn Target>> {
        let section = context.section;
        section.require("path", &self.path)?;
        if self.path.contains('{') {
            let problem = "a path cannot be a template; declare one sink per file, and select its \
                           events with `events` or `filter`";
            return Err(section.error("path", problem));
        }
        let mut format = Format::default().encoding(self.encoding.unwrap_or_default());
        format.headers = self.headers.compile(section)?;
        let max_files = self.max_files.unwrap_or(DEFAULT_MAX_FILES) as usize;
        Ok(Box::new(File {
            path: self.path.into(),
            rotation: self.max_size.map(|max_size| (max_size, max_files)),
            format,
        }))
    }
}

#[async_trait]
impl Target for File {
    fn summary(&self) -> Value {
        json!({ "to": self.path })
    }

    fn format(&self) -> Format {
        self.format.clone()
    }

    fn start(&self) -> Result<Arc<dyn DynSink>> {
        let mut file = JsonLines::new(&self.path);
        (file.rotation, file.format) = (self.rotation, self.format.clone());
        Ok(Arc::new(file))
    }

    async fn check(&self, check: &Check<'_>) -> Result<Vec<Finding>> {
        Ok(Vec::from_iter(probe(&self.path).err().map(|error| {
            Finding::error(
                IssueKind::File,
                format!("sink {}", check.sink),
                format!("cannot open {}: {error}", self.path.display()),
                "create the directory and make it writable for the relay's user",
            )
        })))
    }
}

/// Neither creates nor locks the file. A running relay reports those failures as health issues.
fn probe(path: &Path) -> io::Result<()> {
    match OpenOptions::new().append(true).open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            fs::read_dir(directory(path)).map(drop)
        }
        result => result.map(drop),
    }
}
