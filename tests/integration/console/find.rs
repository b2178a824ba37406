//! The search box.
