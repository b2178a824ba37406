//! Copies the doc comments that have an example from the source files in `crates/`.

use std::{
    env, fs, io,
    path::{Path, PathBuf},
};

const CRATES: &str = "../../crates";

/// The modules that exist only with the feature of the same name.
const OPTIONAL_SINKS: [&str; 3] = ["aws", "kafka", "nats"];

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed={CRATES}");

    let mut modules = String::new();
    for file in list_sources(Path::new(CRATES))? {
        let source = fs::read_to_string(&file)?;
        let docs: Vec<_> = source
            .lines()
            .map(str::trim_start)
            .filter(|line| line.starts_with("///"))
            .collect();
        if !docs.iter().any(|line| line.contains("```")) {
            continue;
        }

        // A failing test is named after the file, such as `sinks_src_http`.
        let path = file.with_extension("");
        let parts: Vec<_> = path.iter().skip(3).flat_map(|part| part.to_str()).collect();
        if let Some(sink) = parts.iter().find(|part| OPTIONAL_SINKS.contains(part)) {
            modules += &format!("#[cfg(feature = {sink:?})]\n");
        }
        modules += &format!("{}\nmod {} {{}}\n", docs.join("\n"), parts.join("_"));
    }

    let folder = env::var_os("OUT_DIR").expect("Cargo sets OUT_DIR for a build script");
    fs::write(Path::new(&folder).join("crates.rs"), modules)
}

fn list_sources(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() {
            files.extend(list_sources(&path)?);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            files.push(path);
        }
    }
    Ok(files)
}
