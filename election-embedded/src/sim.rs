//! What a process takes from its machine, given by a [`Host`] in a simulation.
//!
//! Compiled only with the feature `sim`. Also in a build with it nothing is different outside of [`within`]: whoever asks for the
//! host of the process that runs on this thread finds none.

use std::cell::RefCell;
use std::future::Future;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;

use crate::host::{Listener, Socket};

/// A connection.
pub type Stream = Socket;

/// The connections that arrive where a member listens, and where each comes from.
pub type Arrivals = mpsc::UnboundedReceiver<(Stream, IpAddr)>;

/// Listens on a simulated port.
pub fn listener(mut arrivals: Arrivals) -> Listener {
    let incoming = futures::stream::poll_fn(move |context| {
        arrivals.poll_recv(context).map(|next| next.map(|(socket, from)| Ok((socket, (from, 0).into()))))
    });
    Listener { is_loopback: false, incoming: Box::pin(incoming) }
}

/// A connection that is being made.
pub type Connecting = Pin<Box<dyn Future<Output = io::Result<Stream>> + Send>>;

/// The machine under one process.
pub trait Host: Send + Sync {
    /// Connects to `host:port`.
    fn connect(&self, address: &str) -> Connecting;

    /// Listens at `host:port`.
    ///
    /// # Errors
    /// When the address is in use.
    fn listen(&self, address: &str) -> io::Result<Arrivals>;

    /// How long the next write to the disk takes.
    fn disk_delay(&self) -> Duration;
}

thread_local! {
    static HOST: RefCell<Option<Arc<dyn Host>>> = const { RefCell::new(None) };
}

/// Runs `work` as the process on that host, on this thread.
pub fn within<T>(host: Arc<dyn Host>, work: impl FnOnce() -> T) -> T {
    let before = HOST.replace(Some(host));
    let done = work();
    HOST.set(before);
    done
}

/// The host of the process that runs on this thread; `None` if it is a real one.
pub fn host() -> Option<Arc<dyn Host>> {
    HOST.with_borrow(Clone::clone)
}
