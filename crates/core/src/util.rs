//! Small helpers around the standard library and the operating system.

pub(crate) mod backoff;
pub(crate) mod clock;
pub(crate) mod file_lock;
pub(crate) mod hash;
pub(crate) mod lock;
pub(crate) mod panic;
pub(crate) mod task;
pub(crate) mod text;
pub(crate) mod text_file;
