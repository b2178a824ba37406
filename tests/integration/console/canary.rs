//! Resuming a sink with a canary.
