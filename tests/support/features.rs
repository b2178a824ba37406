//! The helpers of each feature that both `tests/e2e` and `tests/integration` use.

pub mod amqp;
pub mod auth_mongo;
pub mod clients;
pub mod delivery;
pub mod files;
pub mod health;
pub mod issues;
pub mod message_ids;
pub mod ordering;
pub mod payloads;
pub mod registry;
pub mod restore;
pub mod routing;
pub mod seeded;
pub mod setup;
pub mod sinks;
pub mod timeouts;
pub mod toa;
pub mod writes;
