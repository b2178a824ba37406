//! The sidecar as a process, next to writers that know nothing of it, with real servers.

#[path = "../support/mod.rs"]
mod support;

mod altered;
mod appear;
mod away;
mod exchanges;
mod file;
mod five;
mod follow;
mod many;
mod mixed;
mod ordered;
mod ours;
mod process;
mod ready;
mod rights;
mod road;
mod rolling;
mod routing;
mod share;
mod sinks;
mod stop;
mod toa;
mod town;
mod trouble;
