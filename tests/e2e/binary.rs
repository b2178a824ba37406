//! A test of the package `toa-outbox`, and not of this one. Its target is also named `e2e`, so that
//! `cargo test --test e2e` builds the binary.

use std::path::Path;

#[test]
fn tests_find_the_binary_that_cargo_builds() {
    let built = Path::new(env!("CARGO_BIN_EXE_toa-outbox"));
    let found = test_support::binary();
    assert_eq!(found.canonicalize().unwrap(), built.canonicalize().unwrap());
}
