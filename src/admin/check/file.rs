//! Checks the paths of file sinks.

use std::{
    fs::{self, OpenOptions},
    io,
    path::Path,
};

use super::Findings;
use crate::{admin::Topology, sink::file::directory};

impl Findings {
    pub(super) fn check_files(&mut self, topology: &Topology<'_>) {
        for &(sink, path) in &topology.files {
            if let Err(error) = probe(path) {
                self.error(
                    &format!("sink {sink}"),
                    format!("cannot open {}: {error}", path.display()),
                    "create the directory and make it writable for the relay's user",
                );
            }
        }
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
