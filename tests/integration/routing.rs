//! Which events a sink receives, and where it sends them.

mod filter;
mod library_patterns;
mod selection;
mod start;
mod topic_routing;
