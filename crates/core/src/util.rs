//! Small helpers around the standard library and the operating system.

pub mod backoff;
pub mod clock;
pub mod file_lock;
pub mod hash;
pub mod lock;
pub(crate) mod panic;
pub mod task;
pub mod text;
pub mod text_file;
pub mod variant;
