//! The read-only commands: `list`, `show`, `status` and `tail`.

mod show;
