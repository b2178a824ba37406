//! Builds the membership protocol and its model checker with optimisations.
//!
//! The checker is CPU-bound, and Cargo sets the optimisation level per package. This package
//! therefore compiles the same source files on their own, without the rest of the library.

#![cfg(test)]

#[path = "../../crates/core/src"]
#[allow(
    dead_code,
    unused_imports,
    reason = "the rest of the library uses these items"
)]
mod library {
    pub mod lease {
        pub mod protocol;
    }
    pub mod model {
        pub mod lane;
    }
    pub mod util {
        pub mod clock;
        pub mod text;
    }
}
use library::{model, util};
