//! Keeps disk I/O and long computations off the thread that answers heartbeats.

use std::io;

use tokio::sync::oneshot;

use crate::host::host;

/// Runs `work` on a thread that may block.
///
/// # Errors
/// Fails if `work` fails or panics.
pub async fn run<T, W>(work: W) -> io::Result<T>
where
    T: Send + 'static,
    W: FnOnce() -> io::Result<T> + Send + 'static,
{
    let (done, result) = oneshot::channel();
    host().run_blocking(Box::new(move || drop(done.send(work())))).await?;
    result.await.map_err(io::Error::other)?
}
