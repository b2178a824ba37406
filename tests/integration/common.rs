//! What the tests share beyond `test_support`, which does not depend on this crate.

mod auth_mongo;
mod collector;
mod library;
mod log;
mod mock_service;
pub mod seeded;
mod service;

pub use auth_mongo::{PASSWORD, start_auth_mongo};
pub use collector::Collector;
pub(crate) use library::with_pool;
pub use library::{DAY, Library};
pub use log::LogCapture;
pub use mock_service::{Behavior, MockSink};
pub use service::{AnyBuilder, Service};
