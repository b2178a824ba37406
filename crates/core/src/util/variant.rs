//! The last arm of a `match` on one of this crate's `#[non_exhaustive]` enums.

/// Stands for the variants of a later release. Rust requires that arm in other crates, although
/// they pin this one.
///
/// Put `#[deny(clippy::wildcard_enum_match_arm)]` on the `match`, so that lint fails once the arm
/// covers a real variant.
#[cold]
#[track_caller]
pub fn unknown_variant() -> ! {
    unreachable!("every variant has an arm")
}
