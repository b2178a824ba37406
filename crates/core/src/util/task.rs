//! Spawns background tasks.

use futures::FutureExt;
use tokio::task::JoinHandle;

/// Like [`tokio::spawn`], which compiles its task machinery again for each type of future. Boxed
/// futures share one copy.
pub fn spawn(task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    tokio::spawn(task.boxed())
}
