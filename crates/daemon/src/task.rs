//! Starts tasks.

use std::pin::Pin;

use tokio::task::JoinHandle;

/// As [`tokio::spawn`]. The future is boxed, because tokio compiles its task machinery again for each type of future.
pub fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    let future: Pin<Box<dyn Future<Output = T> + Send>> = Box::pin(future);
    tokio::spawn(future)
}
