//! Shifts a clock of a child process by preloading `clock.c`.

use std::{fs::File, os::unix::fs::FileExt, process::Command};

use rustix::time::ClockId;
use tempfile::TempDir;

use super::child_process;

/// An offset for one clock, which can be changed while the process runs.
pub struct ClockOffset {
    clock: ClockId,
    dir: TempDir,
    file: File,
}

impl ClockOffset {
    /// Compiles the preload library. The offset starts at zero.
    pub fn new(clock: ClockId) -> Self {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let status = Command::new("cc")
            .args(["-shared", "-fPIC", "-Wall", "-Werror", "-o"])
            .arg(dir.path().join("clock.so"))
            .arg(child_process::script_path("clock.c"))
            .arg("-ldl")
            .status();
        assert!(status.expect("a C compiler").success());
        let file = File::create(dir.path().join("offset")).expect("the offset file");
        let offset = Self { clock, dir, file };
        offset.set_nanos(0);
        offset
    }

    pub fn set_secs(&self, secs: i64) {
        self.set_nanos(secs * 1_000_000_000);
    }

    pub fn set_nanos(&self, nanos: i64) {
        let result = self.file.write_all_at(&nanos.to_ne_bytes(), 0);
        result.expect("a writable offset file");
    }

    /// Returns the environment variables that apply the offset to a process.
    pub fn env(&self) -> [(&'static str, String); 3] {
        let path = |name| self.dir.path().join(name).display().to_string();
        [
            ("LD_PRELOAD", path("clock.so")),
            ("CLOCK_OFFSET_FILE", path("offset")),
            ("CLOCK_OFFSET_ID", (self.clock as i32).to_string()),
        ]
    }
}
