//! What the tests share beyond `test_support`, which does not depend on the library.

mod collector;
mod library;
mod log;
mod mock_service;
mod service;

pub use collector::Collector;
pub use library::Library;
pub(crate) use library::with_pool;
pub use log::LogCapture;
pub use mock_service::{Behavior, MockSink};
pub use service::{AnyBuilder, Service};
