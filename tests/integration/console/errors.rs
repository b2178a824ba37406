//! Errors, numbers and names are shown as they are.
