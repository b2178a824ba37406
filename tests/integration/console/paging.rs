//! Lists are complete while rows change.
