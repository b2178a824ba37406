//! Compiles the Rust examples of the README, of `docs/` and of `crates/` against `toa_outbox`.
//!
//! The crates cannot run their own examples: that would need `toa_outbox` as a dev-dependency, and
//! their unit tests would then wait for the whole workspace to build.

#![cfg(doctest)]
// Users copy imports from examples, and doctests allow unused ones by default.
#![doc(test(attr(allow(unused), deny(unused_imports))))]

macro_rules! pages {
    ($($page:ident: $path:literal),* $(,)?) => {
        $(#[doc = include_str!($path)] struct $page;)*
    };
}

pages! {
    Readme: "../../README.md",
    Routing: "../../docs/guides/routing.md",
    Rust: "../../docs/guides/rust.md",
    Handlers: "../../docs/sinks/files-and-handlers.md",
    Kafka: "../../docs/sinks/kafka.md",
    Nats: "../../docs/sinks/nats.md",
    Webhooks: "../../docs/sinks/webhooks.md",
    Console: "../../docs/operations/console.md",
}

include!(concat!(env!("OUT_DIR"), "/crates.rs"));
