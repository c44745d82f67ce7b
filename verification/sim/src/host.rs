//! The simulated [`Host`] for the production code. It forwards each call to the machine whose process is
//! running.

use std::cell::RefCell;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use election_embedded::data_dir::Directory;
use election_embedded::host::{BlockingWork, Host, Listener, MemberRuntime, Socket};
use election_embedded::testing::disk::SimulatedDisk;
use futures::future::{self, BoxFuture};
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::runtime::Handle;
use tokio::sync::SetOnce;
use tokio::time::sleep;

use crate::clock::MachineClock;
use crate::shared::Shared;

thread_local! {
    static CURRENT: RefCell<Option<Arc<ProcessContext>>> = const { RefCell::new(None) };
}

/// One simulated process: its machine's devices, and what was observed of its member.
pub(crate) struct ProcessContext {
    pub(crate) machine: usize,
    pub(crate) shared: Shared,
    pub(crate) time: Arc<MachineClock>,
    pub(crate) disk: SimulatedDisk,
    pub(crate) rng: Mutex<StdRng>,
    /// The shortest and longest duration of a disk write, in nanoseconds.
    pub(crate) disk_latency: Mutex<(u64, u64)>,
    /// If an earlier process on this disk has voted: the time, on the machine's clock, before which this process must
    /// not vote.
    pub(crate) votes_from: Option<u64>,
    pub(crate) voted: AtomicBool,
    /// Why its member has stopped, if the failure is transient, so that the supervisor would restart the member.
    pub(crate) member_stopped: SetOnce<String>,
}

impl ProcessContext {
    /// The process that is running.
    pub(crate) fn current() -> Arc<Self> {
        CURRENT.with_borrow(Clone::clone).expect("production code only runs inside a simulated process")
    }

    /// Runs `work` as this process, with its machine's clock.
    pub(crate) fn enter(self: &Arc<Self>, work: impl FnOnce()) {
        self.time.install();
        CURRENT.set(Some(self.clone()));
        work();
        CURRENT.set(None);
    }

    fn disk_delay(&self) -> Duration {
        let (shortest, longest) = *self.disk_latency.lock().unwrap_or_else(PoisonError::into_inner);
        let mut rng = self.rng.lock().unwrap_or_else(PoisonError::into_inner);
        Duration::from_nanos(rng.random_range(shortest..=longest))
    }
}

/// The threads, network and disk of a simulated process. It has one runtime and no threads: blocking work first waits
/// for the duration of a disk write, and then runs in no time.
pub(crate) struct SimulatedHost;

impl Host for SimulatedHost {
    fn runtime(&self) -> Handle {
        Handle::current()
    }

    fn member_runtime(&self, _name: &str) -> io::Result<MemberRuntime> {
        Ok(Handle::current().into())
    }

    fn run_blocking(&self, work: BlockingWork) -> BoxFuture<'static, io::Result<()>> {
        Box::pin(async move {
            run_after_disk_delay(work).await;
            Ok(())
        })
    }

    fn spawn_worker(&self, _name: &str, queue: BoxStream<'static, BlockingWork>) -> io::Result<()> {
        tokio::spawn(queue.for_each(run_after_disk_delay));
        Ok(())
    }

    fn connect(&self, address: SocketAddr) -> BoxFuture<'static, io::Result<Socket>> {
        let process = ProcessContext::current();
        process.shared.net.connect(process.machine, &address.to_string(), process.time.clone())
    }

    fn listen<'a>(&self, address: &'a str) -> BoxFuture<'a, io::Result<Listener>> {
        let process = ProcessContext::current();
        future::ready(process.shared.net.listen(process.machine, address)).boxed()
    }

    fn open_directory(&self, _path: &Path) -> io::Result<Arc<dyn Directory>> {
        Ok(Arc::new(ProcessContext::current().disk.clone()))
    }
}

async fn run_after_disk_delay(work: BlockingWork) {
    sleep(ProcessContext::current().disk_delay()).await;
    work();
}
