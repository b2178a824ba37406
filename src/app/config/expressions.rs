//! Compiles the CEL expressions of the configuration, or refuses them in a build without CEL.

#[cfg(feature = "cel")]
pub(super) use toa_outbox_core::routing::cel::{
    compile_condition, compile_filter, compile_payload,
};
#[cfg(not(feature = "cel"))]
pub(super) use {refuse as compile_condition, refuse as compile_filter, refuse as compile_payload};

#[cfg(not(feature = "cel"))]
pub(super) fn refuse<T>(_source: &str) -> Result<T, String> {
    Err(
        "this build does not include CEL; use a released binary, or build with `--features cel`"
            .into(),
    )
}
