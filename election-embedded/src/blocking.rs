//! Keeps disk I/O and long computations off the thread that answers heartbeats.

use std::future::poll_fn;
use std::io;
use std::pin::pin;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::oneshot;
use tokio::task::block_in_place;

use crate::host::host;

/// Runs `work` on a thread that may block.
///
/// # Errors
/// If `work` fails or panics.
pub async fn run<T, W>(work: W) -> io::Result<T>
where
    T: Send + 'static,
    W: FnOnce() -> io::Result<T> + Send + 'static,
{
    let (done, result) = oneshot::channel();
    host().run_blocking(Box::new(move || drop(done.send(work())))).await?;
    result.await.map_err(io::Error::other)?
}

/// Awaits a future that is CPU-heavy to poll, such as a TLS handshake. The runtime moves this thread's other tasks to
/// another thread during each poll.
pub(crate) async fn in_place<F: Future>(work: F) -> F::Output {
    let mut work = pin!(work);
    let in_place = Handle::current().runtime_flavor() == RuntimeFlavor::MultiThread;
    poll_fn(|context| {
        let mut step = || work.as_mut().poll(context);
        if in_place { block_in_place(step) } else { step() }
    })
    .await
}
