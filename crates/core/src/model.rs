//! Data types and settings shared by all layers.

pub(crate) mod backlog_limit;
pub(crate) mod canonical;
pub(crate) mod entity_fields;
pub(crate) mod event;
pub(crate) mod extended_json;
pub(crate) mod failure;
pub(crate) mod issue;
pub(crate) mod json;
pub(crate) mod lane;
pub(crate) mod pause;
pub(crate) mod payload;
pub(crate) mod rate_limit;
pub(crate) mod raw_event;
pub(crate) mod retention;
pub(crate) mod retry;
pub(crate) mod route;
pub(crate) mod row;
pub(crate) mod sink;
pub(crate) mod stats;
pub(crate) mod transition;
