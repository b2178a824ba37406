//! Data types and settings shared by all layers.

pub mod backlog_limit;
pub mod canonical;
pub mod entity_fields;
pub mod event;
pub mod extended_json;
pub mod failure;
pub mod issue;
pub mod json;
pub mod lane;
pub mod pause;
pub mod payload;
pub mod rate_limit;
pub mod raw_event;
pub mod retention;
pub mod retry;
pub mod route;
pub mod row;
pub mod sink;
pub mod stats;
pub mod transition;
