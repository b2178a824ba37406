//! The registration, discovery, declaration, absence, pausing, narrowing and removal of sinks.

mod abandonment;
mod canary;
mod embedded;
mod issues;
mod narrowing;
mod pausing;
mod removal;
mod writers;
