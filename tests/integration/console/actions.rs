//! Actions do what was reviewed, once, and report their true result.
